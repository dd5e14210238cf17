"""Backups of a directory under kills, damage and outages."""

import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
from dataclasses import replace
from pathlib import Path

import fsspec
import pytest
from fsspec.implementations.local import LocalFileSystem
from site_threads import wait_until
from time_limits import scale_timeout

from anabranch.backup import Bucket, Manifest, SavedState, Uploader, check_one_job, opening_backups, restore
from anabranch.backup import uploader as backups
from anabranch.backup.manifest import DamagedBackup, read_record
from anabranch.backup.writer import BackupWriter
from anabranch.errors import CheckpointError, StorageError, UsageError
from anabranch.utils.notices import Notice


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(step, run="run", *, is_kept=False):
    paths = [Path(run, name) for name in ("log", f"checkpoint-{step}/a", f"checkpoint-{step}/b", "frozen")]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(str(step))
    return SavedState(f"step {step}.", 0.0, step, [step], is_kept, paths, shared=paths[-1:])


def back_up(*steps, run="run", **options):
    for state in (save(step, run, **options) for step in steps):
        Uploader(Bucket("bucket"), Path(run), [state].copy).finish()


def resume(run="new"):
    restore(Bucket("bucket"), Path(run), lambda: any(Path(run).glob("checkpoint-*")))
    [checkpoint] = Path(run).glob("checkpoint-*")
    [step] = {int(path.read_text()) for path in (checkpoint / "a", checkpoint / "b", Path(run, "log"))}
    return step


def list_steps():
    return [manifest.step for manifest in Bucket("bucket").list_backups().manifests]


def test_newest_two_and_the_kept_stay_and_the_last_wins_over_a_higher_step():
    back_up(1, is_kept=True)
    back_up(7, 8, 9, 2)
    assert (list_steps(), resume()) == ([2, 9, 1], 2)


def kill_everywhere(phase):
    """Kill a process before its first operation on a file, then before its second, and so on until it survives."""
    for count in itertools.count(1):
        Path(str(count)).mkdir()
        os.chdir(str(count))
        back_up(1, 2)
        if not (child := os.fork()):
            countdown = itertools.count(count - 1, -1)

            def kill(event, _, countdown=countdown):
                if event.startswith(("open", "os.")) and not next(countdown):
                    os._exit(9)

            sys.addaudithook(kill)
            back_up(3) if phase == "upload" else resume()
            os._exit(0)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert resume() in (2, 3)
        back_up(4, run="new")
        assert (resume("last"), len(list(Path("bucket").glob("[0-9]*")))) == (4, 4)
        os.chdir("..")
        if code != 9:
            return code or count < 20
    raise AssertionError


@pytest.mark.processes
@pytest.mark.parametrize("phase", ["upload", "download"])
def test_kill_at_any_point_leaves_a_backup_that_resumes(phase):
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, __file__, phase], env=environment, check=True, timeout=scale_timeout(90))


@pytest.mark.parametrize("name", ["manifest.json", "log", "checkpoint-*/b"])
@pytest.mark.parametrize("damage", [lambda x: x[: len(x) // 2], lambda x: x.replace(b"2", b"1").replace(b"3", b"0")])
def test_damaged_object_gives_way_to_the_older_backup_and_never_to_a_fresh_start(name, damage):
    back_up(2, 3)
    older, newer = sorted(Path("bucket").glob(f"*/{name}"))
    newer.write_bytes(damage(newer.read_bytes()))
    with pytest.warns(Notice, match="is damaged"):
        assert resume() == 2
    older.write_bytes(damage(older.read_bytes()))
    with pytest.raises(CheckpointError, match="No intact one"):
        resume("other")


@pytest.mark.parametrize("name", ["../x", "/x", "a/../../x", "a\\..\\x", "C:x", ".hidden", ""])
def test_manifest_cannot_name_a_path_outside_the_run(name):
    back_up(1)
    [manifest] = Bucket("bucket").list_backups().manifests
    stored = manifest.files["log"]
    for files in ({name: stored}, {"log": stored._replace(folder=name)}):
        with pytest.raises(DamagedBackup, match="outside the run"):
            Manifest.parse(manifest.folder, manifest._replace(files=files).encode())
    assert json.loads(manifest.encode())["format"] == 2


@pytest.mark.skipif(sys.platform == "win32", reason="a symbolic link needs privileges there")
@pytest.mark.parametrize("ends", [True, False])
def test_outage_is_a_notice_unless_it_lasts_until_the_end(ends, recwarn, monkeypatch):
    monkeypatch.setattr(backups, "_LOOK_SECONDS", 0.01)
    back_up(1)
    uploader = Uploader(Bucket("bucket"), Path("run"), (states := []).copy)
    Path("bucket").rename("away")
    Path("bucket").symlink_to("bucket")
    states.append(save(2))
    wait_until(lambda: any("tried again" in str(each.message) for each in recwarn))
    with pytest.raises(StorageError, match="Cannot read"):
        resume()
    if not ends:
        with pytest.raises(StorageError, match="last backup has failed"):
            uploader.finish()
    Path("bucket").unlink()
    Path("away").rename("bucket")
    if ends:
        uploader.finish()
    assert resume() == 1 + ends


def test_wait_for_a_silent_upload_ends(monkeypatch):
    monkeypatch.setattr(backups, "SILENT_SECONDS", 0)
    monkeypatch.setattr(backups, "_REPORT_SECONDS", 0)
    release = threading.Event()
    with pytest.raises(StorageError, match="has not answered"):
        Uploader(Bucket("bucket"), Path("run"), lambda: [] * release.wait()).finish()
    release.set()


def test_neither_another_run_nor_an_outdated_copy_pushes_backups_out():
    back_up(1)
    resume()
    back_up(5, run="new")
    for run, message in (("run", "a later copy"), ("other", "another run")):
        with pytest.raises(UsageError, match=message):
            back_up(2, run=run)
    assert list_steps() == [5, 1]


def check_address(site, run, url="bucket"):
    with opening_backups(url, site, Path(run), has_state=Path(run).exists()):
        pass


@pytest.mark.parametrize(("first", "second"), [("east", None), (None, "east")])
def test_job_and_a_separate_run_cannot_share_an_address(first, second):
    Uploader(Bucket("bucket").for_site(first), Path("run"), [save(1)].copy).finish()
    Path("bucket", "notes.txt").touch()
    check_address(first and "west", "new")  # another site, or the same run on an empty disk
    with pytest.warns(Notice, match="has begun backups before"):
        check_address(second, "run")  # The run itself may join a job, or leave it.
    with pytest.raises(UsageError, match="this is another run"):
        check_address(second, "new")


def test_earlier_copy_of_the_writers_own_directory_is_refused():
    states = [save(1)]
    uploader = Uploader(Bucket("bucket").for_site(None), Path("run"), states.copy)
    wait_until(lambda: uploader.saved_at is not None)
    shutil.copytree("run", "copy")
    states[:] = [save(2)]
    uploader.finish()
    check_address(None, "run")
    with pytest.raises(UsageError, match="a later copy"):
        check_address(None, "copy")


def test_earlier_machine_stops_and_says_why(recwarn, monkeypatch):
    monkeypatch.setattr(backups, "_LOOK_SECONDS", 0.01)
    states = [save(1)]
    earlier = Uploader(Bucket("bucket"), Path("run"), states.copy)
    wait_until(lambda: earlier.saved_at is not None)
    resume()
    back_up(2, run="new")
    states[:] = [save(3)]
    wait_until(lambda: any("started later has taken over" in str(each.message) for each in recwarn))
    with pytest.raises(StorageError, match=r"only run has the newest state\. A run that started later"):
        earlier.finish()
    assert list_steps() == [2, 1]


@pytest.mark.parametrize("is_admitted", [False, True])
def test_second_start_of_a_site_displaces_the_first_only_once_it_trains(is_admitted):
    back_up(1)
    resume()
    claims = Bucket("bucket").list_claims()
    second = Uploader(Bucket("bucket"), Path("new"), [save(2, "new")].copy, awaits_admission=True)
    if is_admitted:
        second.take_over()
    second.finish()
    assert list_steps() == ([2, 1] if is_admitted else [1])
    assert (Bucket("bucket").list_claims() != claims) == is_admitted


@pytest.fixture
def before_write():
    """Offer the protocol hooked://, which calls the functions in the returned list with each file that it writes."""
    hooks = []

    class Hooked(LocalFileSystem):
        protocol = "hooked"

        @classmethod
        def _strip_protocol(cls, path):
            return super()._strip_protocol(str(path).removeprefix("hooked://"))

        def _open(self, path, mode="rb", **options):
            for hook in hooks if "w" in mode else ():
                hook(self, path)
            return super()._open(path, mode, **options)

    fsspec.register_implementation("hooked", Hooked, clobber=True)
    return hooks


def test_broken_connection_is_replaced_and_its_remains_are_deleted(before_write):
    broken = []

    def fail(connection, path):
        if path.endswith("/b") and not broken:
            broken.append(connection)
        if any(connection is each for each in broken):
            raise ConnectionResetError

    before_write.append(fail)
    Uploader(Bucket("hooked://bucket"), Path("run"), [save(1)].copy).finish()
    assert (len(broken), resume(), len(Bucket("bucket").list_folders())) == (1, 1, 2)  # One has the shared file.


def test_newest_state_goes_first_and_interrupts_a_kept_one_at_the_end(before_write):
    states = [save(step, is_kept=True) for step in (1, 2, 3)]
    is_paused = threading.Event()
    has_ended = threading.Event()

    def pause(_, path):
        if path.endswith("checkpoint-2/a") and not is_paused.is_set():
            is_paused.set()
            has_ended.wait()
            wait_until(lambda: uploader._is_ending)

    before_write.append(pause)
    uploader = Uploader(Bucket("hooked://bucket"), Path("run"), states.copy)
    wait_until(is_paused.is_set)
    states.append(save(4))
    has_ended.set()
    uploader.finish()
    by_number = sorted(Bucket("bucket").list_backups().manifests)
    assert [manifest.step for manifest in by_number] == [3, 4, 2, 1]
    assert list_steps() == [4, 3, 2, 1]


def test_manifest_that_a_woken_machine_still_writes_is_not_the_newest(before_write):
    back_up(1)
    resume()
    read_record(Path("run"))._replace(number=50).write(Path("run"))  # after failed tries

    def replace_machine(_, path):
        if path.endswith("manifest.json"):
            before_write.clear()
            files = shutil.move(Path(path).parent, "aside")  # They arrive late too.
            back_up(2, run="new")
            shutil.move(files, Path(path).parent)

    before_write.append(replace_machine)
    BackupWriter(Bucket("hooked://bucket"), Path("run")).upload(save(3), is_newest=True)
    assert (list_steps(), resume("last")) == ([2, 3, 1], 2)


def test_replacement_clears_the_remains_that_have_filled_the_store(before_write):
    back_up(1)
    (remains := Path("bucket/000002-0123abcd")).mkdir()
    resume()

    def refuse_while_full(*_):
        if remains.exists():
            raise OSError("Disk quota exceeded")

    before_write.append(refuse_while_full)
    Uploader(Bucket("hooked://bucket"), Path("new"), [save(2, "new")].copy).finish()
    assert list_steps() == [2, 1]


def test_kept_state_that_follows_late_wins_over_its_step_before_a_rollback():
    back_up(10, 20, 30, is_kept=True)
    again = replace(save(20, is_kept=True), key="20 again")
    Uploader(Bucket("bucket"), Path("run"), [again, save(25)].copy).finish()
    keys = [manifest.key for manifest in Bucket("bucket").list_backups().manifests]
    assert keys[0] == "step 25."
    assert keys.index("20 again") < keys.index("step 20.")


def test_store_that_takes_no_files_can_be_restored(before_write):
    def refuse(*_):
        raise PermissionError

    before_write.append(refuse)
    with pytest.raises(StorageError, match="Cannot write"):
        check_address(None, "new", "hooked://bucket")
    Uploader(Bucket("bucket").for_site(None), Path("run"), [state := save(1)].copy).finish()
    opening = opening_backups("hooked://bucket", None, Path("new"), has_state=False)
    with pytest.warns(Notice, match="can be read"), opening as bucket:
        restore(bucket, Path("new"), Path("new/log").exists)
    assert Path("new/checkpoint-1/a").read_text() == "1"
    Uploader(bucket, Path("new"), [state].copy).finish()  # It has nothing to add.


def test_sites_of_two_jobs_neither_share_an_address_nor_are_compared():
    def upload(site, job, url="bucket"):
        Uploader(Bucket(url).for_site(site), Path(site), [replace(save(1, site), job=job)].copy).finish()

    upload("east", "1")
    upload("west", "1")
    check_one_job(Bucket("bucket").list_sites())
    with pytest.raises(StorageError, match="another job"):
        upload("north", "2")
    upload("south", "2", "other")
    shutil.move("other/south", "bucket")
    with pytest.raises(UsageError, match="different jobs"):
        check_one_job(Bucket("bucket").list_sites())


def test_repository_is_accepted_with_a_notice(monkeypatch):
    pytest.importorskip("huggingface_hub")
    monkeypatch.setattr(Bucket, "_connect", lambda _: (LocalFileSystem(auto_mkdir=True), "bucket"))  # not the hub
    check_address(None, "run", "hf://buckets/user/job")
    with pytest.warns(UserWarning, match="is a repository.*limits the commits"):
        check_address(None, "run", "hf://user/model")


if __name__ == "__main__":
    sys.exit(kill_everywhere(sys.argv[1]))
