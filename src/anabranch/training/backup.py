"""`--backup`: which files of a run are backed up, and when a run resumes from them."""

import json
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path

from anabranch.backup import (
    DOWNLOAD_LOCK,
    Bucket,
    Manifest,
    SavedState,
    Uploader,
    check_address,
    find_backups,
    finishing,
    format_job,
    iter_copies,
    locking_downloads,
    make_absolute,
    make_conflict_error,
    opening_backups,
    restore,
)
from anabranch.comm.base import Communicator, Feature
from anabranch.errors import CheckpointError, DataError, Interrupted, StorageError, UsageError, flag
from anabranch.sites import Lobby, find_coordinator, get_last_rollback, hash_text
from anabranch.training.changes import read_position
from anabranch.training.checkpoint.format import list_steps, read_state
from anabranch.training.config.schema import Config
from anabranch.training.joining.adopting import make_refusal
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.training.world import resolve_site, run_and_sync_errors
from anabranch.utils.files import is_url
from anabranch.utils.launch_info import get_launcher_rank
from anabranch.utils.notices import notice
from anabranch.utils.signals import StopFlag
from anabranch.utils.status import printing_status


def choose_run_path(config: Config) -> Path:
    """Return a directory for a run with a backup, which is the same whenever its command is repeated."""
    check_address(url := str(config.run.backup))
    names = [url.rstrip("/").rpartition("/")[2], resolve_site(config).parallel.site]
    return Path("runs", re.sub(r"[^\w-]", "-", "-".join(filter(None, names))))


def locate_backups(config: Config, folder: RunDirectory) -> str:
    """Return the address of the backups of the run in `folder`, in a form that is right in any working directory."""
    url = str(config.run.backup)
    if is_url(url) or url == make_absolute(url) or not folder.config.is_file():
        return make_absolute(url)
    return find_backups(url, resolve_site(config).parallel.site, folder.path)


@contextmanager
def restoring_run(
    config: Config, folder: RunDirectory, step: int | None = None, *, overwrite: bool = False, is_joining: bool = False
) -> Iterator[None]:
    """Check the backup of `config`, and download it if `folder` has no state, or none at `step`.

    The block starts the run. If it refuses a download, that is removed, so that the same directory works with another
    address. `is_joining` tells that the run wants to join the job at its coordinator, whichever that is.
    """

    def has_state() -> bool:
        return bool(list_checkpoints(folder.checkpoints)) or _is_cleaned(folder)

    def check(manifest: Manifest) -> None:
        if is_joining and manifest.job and folder.summary.name in manifest.files:
            _check_not_earlier_job(resolve_site(config), manifest.job)

    url = str(config.run.backup)
    had_state = has_state()
    site = resolve_site(config).parallel.site
    with opening_backups(url, site, folder.path, has_state=had_state and not overwrite) as bucket:
        if overwrite and bucket.read_last_upload():
            raise make_conflict_error(bucket, folder.path)
        if not overwrite:
            _check_usable(folder)
            # Whichever process comes first downloads, and must say so even if it is otherwise silent.
            with printing_status(partial(print, file=sys.stderr)) if get_launcher_rank() else nullcontext():
                restore(bucket, folder.path, has_state, check=check)
                if step is not None:
                    restore(bucket, folder.path, lambda: step in list_steps(folder), step)
    download = None if had_state or not has_state() else _identify_content(folder)
    try:
        yield
    except (UsageError, DataError) as error:
        if download == _identify_content(folder):
            with suppress(UsageError, OSError), locking_downloads(folder.path):
                folder.clear()
                error.args = (
                    f"{error.marked} That run came from {bucket.url}, and {folder.path} is empty again. For another "
                    f"run or job, only {flag('backup')} must change.",
                )
        raise


def _identify_content(folder: RunDirectory) -> tuple[list[Path], bool]:
    """Return a value that changes once the run in `folder` has a state that it did not have before."""
    return list_checkpoints(folder.checkpoints), folder.summary.exists()


def _check_usable(folder: RunDirectory) -> None:
    try:
        folder.check_free()
    except UsageError:
        if not (folder.is_run() or (folder.path / DOWNLOAD_LOCK).exists()):
            raise


def _check_not_earlier_job(config: Config, finished_job: str) -> None:
    """Raise a `UsageError` if the coordinator of `config` has another job than the finished one in the backup."""
    if config.parallel.join is None:
        return
    coordinator = find_coordinator(config.parallel.join, token_file=config.parallel.token_file)
    with closing(Lobby(coordinator, str(config.parallel.site), may_define=False)) as lobby:
        job = lobby.look()
    if job and format_job(job.position.job_id) != finished_job:
        raise make_refusal(config, f"{config.run.backup} has the results of another job. Pass a new {flag('backup')}")


def _is_cleaned(folder: RunDirectory) -> bool:
    """Return whether the run has finished and has no checkpoints, other than because its download was cut short."""
    return folder.summary.exists() and not any(folder.path.glob(".download-*"))


def _open_bucket(config: Config) -> Bucket:
    return Bucket(str(config.run.backup)).for_site(resolve_site(config).parallel.site)


@contextmanager
def backing_up(run: ResolvedRun, folder: RunDirectory | None, comm: Communicator | None) -> Iterator[ResolvedRun]:
    """Back up `folder` during the block and after it, if `run` asks for that. Yield the run to train. Collective."""
    if run.config.run.backup is None or folder is None:
        yield run
        return

    is_finished = folder.summary.exists()
    awaits_admission = run.config.parallel.join is not None and not is_finished

    def start() -> Uploader:
        bucket = _open_bucket(run.config)
        uploader = Uploader(bucket, folder.path, lambda: _find_states(folder), awaits_admission=awaits_admission)
        if not (is_finished or awaits_admission):
            uploader.take_over()
        return uploader

    def begin() -> Uploader:
        if not is_finished:
            _store_address(folder, str(run.config.run.backup))
        return start()

    def finish() -> None:
        # A launcher ends all ranks once one has exited, so they wait for the upload. Ranks that may fail cannot.
        with StopFlag().listening(announce=False):
            if comm is None or Feature.FAILURES in comm.provides:
                failed = comm.failed() if comm else ()
                if comm and comm.rank and all(rank in failed for rank in range(comm.rank)):
                    stack.enter_context(finishing(start()))
                stack.close()
            else:
                run_and_sync_errors(comm, stack.close, StorageError)

    with ExitStack() as stack:
        if uploader := run_and_sync_errors(comm, lambda: None if comm.rank else begin()) if comm else begin():
            stack.enter_context(finishing(uploader))
        try:
            yield replace(run, uploader=uploader)
        except Interrupted:
            finish()
            raise
        if uploader and awaits_admission:  # A site may have reached the end of its job without a step of its own.
            uploader.take_over()
        finish()


def _store_address(folder: RunDirectory, url: str) -> None:
    """Let `--resume` use `url` from now on, since the stored address may be that of a disk on another machine."""
    stored = folder.read_config()
    if (earlier := stored.run.backup) is None:
        return
    copies = list(iter_copies(earlier, stored.parallel.site, folder.path))
    if earlier == url:
        if others := [address for address in copies if address != url]:
            notice(
                f"The backups of this run go to {url}, although {others[0]} has a copy of them. If the run was copied "
                f"together with that, pass {flag('backup', others[0])}."
            )
        return
    if copies[:1] == [url] and earlier == make_absolute(earlier):
        notice(f"{earlier} no longer has the backups of this run. They are at {url}, where the next ones go too.")
    with folder.lock():
        folder.write_config(stored.with_options(backup=url))


def _find_states(folder: RunDirectory) -> list[SavedState]:
    """Return the kept checkpoints of the run in `folder`, and then its newest state."""
    states = []
    for checkpoint in list_checkpoints(folder.checkpoints):
        with suppress(CheckpointError):
            states.append(_describe_checkpoint(checkpoint, (checkpoint / "state.json").stat().st_mtime))
    summary = folder.read_summary()
    if summary and not states:
        states = [SavedState("", 0.0, 0, [0, 0, 0], True, [])]
    if not states:
        return []
    *older, newest = states
    newest = replace(newest, key=f"{newest.key} after {len(folder.read_changes())} changes")
    if summary:
        results = [folder.model, folder.summary, *filter(Path.is_file, [folder.evaluation, folder.images])]
        newest = replace(
            newest,
            key=f"{newest.key} finished",
            time=folder.summary.stat().st_mtime,
            step=summary["tasks"][-1].get("steps", newest.step),
            order=[*newest.order, 1],
            is_kept=True,
            paths=[*newest.paths, *results],
        )
    common = [*folder.list_common_files(), *filter(Path.is_file, [folder.trackers])]
    complete = []
    for state in (*(each for each in older if each.is_kept), newest):
        # The model file of an end takes the place of the frozen parameters.
        needs_frozen = state.shared and folder.model not in state.paths
        shared = [folder.frozen if folder.frozen.exists() else folder.model] if needs_frozen else []
        complete.append(replace(state, paths=[*state.paths, *common, *shared], shared=set(shared) - {folder.model}))
    return complete


@lru_cache(maxsize=1024)
def _describe_checkpoint(checkpoint: Path, time: float) -> SavedState:
    content = read_state(checkpoint)
    step = content["progress"]["steps"]
    position = read_position(checkpoint)
    rollback = get_last_rollback(content.get("job", {}).get("rollbacks", ""))
    checksums = {checkpoint / name: checksum for name, checksum in content["files"].items()}
    has_frozen = "omitted" in content and "sharding" not in content
    return SavedState(
        key=hash_text(json.dumps([checkpoint.name, content["files"]])),
        time=time,
        step=step,
        order=[rollback.time, max(rollback.generation, position.generation if position else 0), step],
        is_kept=bool(content.get("kept")),
        paths=[checkpoint / "state.json", *checksums],
        checksums=checksums,
        shared=[RunDirectory(checkpoint.parents[1]).frozen] if has_frozen else [],
        job=format_job(position.job_id) if position and position.round else "",
    )
