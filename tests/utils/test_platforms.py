"""The platform helpers that the sessions of `tests/test_portability.py` do not reach. These run on every system."""

import os
import shlex
import subprocess
import sys
import threading
from contextlib import nullcontext
from pathlib import Path

import pytest

from anabranch.errors import UsageError
from anabranch.training.run_directory import RunDirectory
from anabranch.utils import platforms


@pytest.mark.parametrize("text", ['a  \'b c\' "d\\"e"', r"a\ b #c", "''"])
def test_arguments_are_split_as_by_a_posix_shell(text, monkeypatch):
    monkeypatch.setattr(platforms, "IS_WINDOWS", False)
    assert platforms.split_arguments(text) == shlex.split(text)


def test_windows_paths_keep_their_backslashes_and_get_double_quotes(monkeypatch):
    monkeypatch.setattr(platforms, "IS_WINDOWS", True)
    words = [r"C:\runs\a", r"C:\my runs\b", "1,2"]
    command = " ".join(map(platforms.quote_argument, words))
    assert command == r'C:\runs\a "C:\my runs\b" "1,2"'
    assert platforms.split_arguments(command) == words


@pytest.mark.parametrize(("refusals", "names"), [(2, ["new"]), (3, ["old"])])
def test_rename_on_windows_waits_for_a_busy_file_but_not_forever(refusals, names, tmp_path, monkeypatch):
    errors, replace = [PermissionError()] * refusals, Path.replace

    def replace_when_free(source, target):
        if errors:
            raise errors.pop()
        replace(source, target)

    monkeypatch.setattr(platforms, "IS_WINDOWS", True)
    monkeypatch.setattr(platforms, "_BUSY_FILE_PAUSES", (0, 0))
    monkeypatch.setattr(Path, "replace", replace_when_free)
    (tmp_path / "old").touch()
    with pytest.raises(PermissionError) if names == ["old"] else nullcontext():
        platforms.rename(tmp_path / "old", tmp_path / "new")
    assert [path.name for path in tmp_path.iterdir()] == names


@pytest.mark.skipif(not platforms.IS_WINDOWS, reason="only Windows protects an open file")
@pytest.mark.parametrize(("delete", "name"), [(platforms.delete_file, "run/held"), (platforms.delete_tree, "run")])
def test_deleting_waits_for_a_program_that_holds_a_file_open(delete, name, tmp_path):
    (tmp_path / "run").mkdir()
    with (tmp_path / "run" / "held").open("wb") as file:
        threading.Timer(0.1, file.close).start()
        delete(tmp_path / name)
    assert not (tmp_path / name).exists()


def test_run_lock_excludes_the_flock_of_earlier_releases(tmp_path):
    fcntl, run = pytest.importorskip("fcntl"), RunDirectory(tmp_path)
    with run.config.open("wb") as file:
        with run.lock(), pytest.raises(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with pytest.raises(UsageError, match="Another process is training"), run.lock():
            pass


def test_child_processes_are_listed_with_their_commands_until_they_exit():
    command = [sys.executable, "-S", "-c", "print(flush=True); input()", "two words"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        assert platforms.list_child_commands(os.getpid())[child.pid][-1] == "two words"
        child.communicate(b"\n")
    assert child.pid not in platforms.list_child_commands(os.getpid())
