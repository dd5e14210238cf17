"""The files of a checkpoint, which is published atomically by a rename and verified by checksums when it is read.

    checkpoints/000007/state.json            progress, checksums, and where each tensor is
                       model.safetensors     the model on rank 0, without the frozen parameters that have not changed;
                                             its metadata has the record of `training/module_probe.py`
                       rank-0.safetensors    each rank's task state: weights, momentum, Markov chains, …
                       rank-1.safetensors

`state.json` has these entries:

    format     1: between epochs. 2: within an epoch. 3 adds "omitted". 4 adds "replicated" and "sharding".
               5 adds "plan", "generation" and the tensor `DATA_ORDER`.
               6 adds the tensors "unfinished …" of a round or an evaluation.
               7 adds the tensors "… zeros" of `utils/zeros.py`.
    ranks      Number of workers that saved their state.
    files      SHA-256 of each file.
    progress   See `Progress`.
    omitted    Hashes of the frozen parameters that the model file leaves out, by name.
    replicated For each rank's file, the tensors that it leaves out because worker 0 has stored the same values.
    sharding   Only if FSDP shards the workers: the number of "parts" of a worker and, for each trained parameter, its
               "shape" and the "offsets" of the parts' rows. Part p of worker w writes the file of rank w * parts + p.
               The model file then has no parameters.
    kept       True if `keep_every` has asked for it, so that newer checkpoints do not replace it.
    plan       The settings under which it was written, if the run's have changed since (`training/changes.py`).
    generation The least generation with which a site continues from it, if the run has returned to it.
    job        Only for a site: the job's "definition", which has a format of its own, and the "base", a hash of the
               trained model from which the job began. "rollbacks" is the history of `sites/log/rollbacks.py`.
"""

import errno
import hashlib
import json
import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch.errors import CheckpointError, StorageError, UsageError, flag
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.utils.files import storage_error, write_json
from anabranch.utils.formatting import format_name_list
from anabranch.utils.platforms import delete_tree, rename, sync_folder

CHECKPOINTS_KEPT = 2  # Keep the newest checkpoint, and the previous one in case the newest is damaged.
FORMAT = 7
DATA_ORDER = "data order"
"""The tensor [1, N, 3] in a task's state that lists the changes of its batch size and order, if it has any."""
DAMAGED_SUFFIX = ".damaged"
_LISTED_STEPS = 8
MODEL_FILE = "model.safetensors"
TIME_LIMIT = "ended_by_time_limit"
"""Key in the summary of a task that ended early. Its value is whether the time limit was the only cause."""


@dataclass(frozen=True)
class Progress:
    """The progress of a run, as stored in a checkpoint's `state.json`.

    Attributes:
        running: Summary of the current task: "task" (its name), "epochs", "error", "examples" and "seconds". It also
            has "ended" if a monitor stopped the task, and "position" for a mid-epoch checkpoint.
        errors: Monitored error after each epoch of the current task.
        steps: Number of updates that rank 0 has made in the current task.
        finished: Summaries of the finished tasks, in order.
        recorded_bytes: Length of `steps.jsonl` in bytes.
        recorded_sha256: SHA-256 of those bytes.
        world: Each rank's virtual time breakdown (`Account`) on a simulated cluster, otherwise None.
    """

    running: dict[str, Any]
    errors: list[float]
    steps: int
    finished: list[dict[str, Any]]
    recorded_bytes: int
    recorded_sha256: str
    world: list[list[float]] | None = None


def get_rank_file(rank: int) -> str:
    """Return the name of the file that holds the task state of `rank`."""
    return f"rank-{rank}.safetensors"


def publish(partial: Path, final: Path, content: dict[str, Any]) -> None:
    """Complete the directory `partial` with the `content` of `state.json`, and rename it.

    Older checkpoints are deleted unless they are marked as kept, and so are those that were set aside as damaged.
    """
    write_json(partial / "state.json", content)
    try:
        delete_tree(final, ignore_errors=True)
        rename(partial, final)
        sync_folder(final.parent)
        outdated = list_checkpoints(final.parent)[:-CHECKPOINTS_KEPT]
        # A run that is resumed with a higher time limit continues from the first task that the limit ended.
        time_limited = next((path for path in outdated if _read_progress(path)["running"].get(TIME_LIMIT)), None)
        for old in outdated:
            if old != time_limited and not is_kept(old):
                delete_tree(old, ignore_errors=True)  # NFS keeps open files; the next save tries again.
        for damaged in final.parent.glob(f"*{DAMAGED_SUFFIX}"):
            if damaged.stem.isdecimal():
                delete_tree(damaged, ignore_errors=True)
    except OSError as error:
        raise storage_error(final, error) from error


def check_checkpoints_can_be_written(directory: RunDirectory) -> None:
    """Raise `StorageError` if the file system lacks an operation that `publish` or the logs need.

    Many mounts of a bucket can create files, but cannot append to one or rename a directory. The run would fail only at
    its first checkpoint, and lose its work until then.
    """
    # These names count as those of unpublished checkpoints, so a later run removes what a kill leaves behind.
    first, second = (directory.checkpoints / f".{time.time_ns()}{number}.partial" for number in range(2))
    draft, file = first / ".state.json.partial", first / "state.json"
    is_new = not directory.checkpoints.exists()
    operation = "creating a directory"
    try:
        first.mkdir(parents=True)
        operation = "writing a file"
        file.write_bytes(b"old")
        draft.write_bytes(b"new")
        operation = "replacing a file"
        rename(draft, file)
        operation = "changing a file"
        with file.open("ab") as log:
            log.truncate(1)
            log.write(b"ext")
            log.flush()
            os.fsync(log.fileno())
        operation = "renaming a directory"
        rename(first, second)
        sync_folder(directory.checkpoints)
        is_new = False  # The run is about to use it, and a reader may already be listing it.
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise storage_error(directory.checkpoints, error) from error
        raise StorageError(
            f"Cannot write checkpoints to {directory.path}, because {operation} fails there ({error.strerror}). Use a "
            "writable directory on a local disk or a network file system, and not the mount of a bucket."
        ) from error
    finally:
        for folder in (first, second):
            delete_tree(folder, ignore_errors=True)  # NFS may refuse that for a while, which does no harm.
        if is_new:
            with suppress(OSError):
                directory.checkpoints.rmdir()


def find_time_limited_checkpoint(folder: Path, limit: float) -> Path | None:
    """Find the checkpoint at which the run's time limit first stopped training, or return None.

    Damaged checkpoints are skipped. `limit` is the run's time limit in seconds.
    """
    for checkpoint in list_checkpoints(folder):
        progress = _read_progress(checkpoint)
        task = progress["running"]
        if task.get("ended"):
            # Older checkpoints do not record the cause, so check again whether another epoch would exceed the limit.
            task_limit = limit / (len(progress["finished"]) + 1)
            exceeds_limit = task["seconds"] * (task["epochs"] + 1) > task_limit * task["epochs"]
            if task.get(TIME_LIMIT, exceeds_limit) and not find_damage(checkpoint):
                return checkpoint
    return None


def reopen_checkpoint(checkpoint: Path) -> None:
    """Roll a run back to `checkpoint`, so that resuming continues training from there.

    This deletes all later checkpoints and clears the "ended" flag of the checkpoint's task.
    """
    for later in reversed(list_checkpoints(checkpoint.parent)):
        if int(later.name) > int(checkpoint.name):
            delete_checkpoint(later)
    content = read_state(checkpoint)
    task = content["progress"]["running"]
    del task["ended"]
    task.pop(TIME_LIMIT, None)
    write_json(checkpoint / "state.json", content)


def delete_checkpoint(checkpoint: Path) -> None:
    """Delete `checkpoint`. It is renamed first, so that a kill leaves no incomplete one in the list."""
    hidden = checkpoint.with_name(f".{checkpoint.name}.partial")
    try:
        delete_tree(hidden, ignore_errors=True)
        rename(checkpoint, hidden)
    except OSError as error:
        raise storage_error(checkpoint, error) from error
    delete_tree(hidden, ignore_errors=True)  # A reader on NFS keeps its files. The next save tries again.


def annotate(checkpoint: Path, **entries: object) -> None:
    """Add the `entries` "plan", "generation" or "job" to the `state.json` of `checkpoint`."""
    content = {"replicated": {}} | read_state(checkpoint) | entries
    write_json(checkpoint / "state.json", content | {"format": FORMAT})


def is_kept(checkpoint: Path) -> bool:
    """Return whether `keep_every` has asked for `checkpoint`."""
    with suppress(CheckpointError):
        return bool(read_state(checkpoint).get("kept"))
    return False


def list_steps(run: RunDirectory) -> dict[int, Path]:
    """Return the checkpoints of `run` by their steps, in the order of these. Of two at one step, the newer counts."""
    steps = {_read_progress(path).get("steps", -1): path for path in list_checkpoints(run.checkpoints)}
    return {step: steps[step] for step in sorted(steps) if step >= 0}


def find_checkpoint(run: RunDirectory, step: int) -> Path:
    """Return the checkpoint of `run` at `step`, or raise a `UsageError` that lists the steps that it has."""
    if step in (steps := list_steps(run)):
        return steps[step]
    nearest = sorted(sorted(steps, key=lambda each: abs(each - step))[:_LISTED_STEPS])
    choices = f"Its nearest steps are {format_name_list([*map(str, nearest)])}" if steps else "It has none"
    raise UsageError(
        f"The run in {run.path} has no checkpoint at step {step}. {choices}. To keep more than the last "
        f"{CHECKPOINTS_KEPT}, train with {flag('keep_every')}."
    )


def _read_progress(checkpoint: Path) -> dict[str, Any]:
    try:
        return dict(read_state(checkpoint)["progress"])
    except CheckpointError:
        return {"running": {}}


def find_damage(checkpoint: Path, should_check: Callable[[str], bool] = lambda _: True) -> str:
    """Return what is wrong with `checkpoint`, or "". `should_check` selects the files to hash by their names."""
    try:
        content = read_state(checkpoint)
        for name in filter(should_check, content["files"]):
            verify(checkpoint, name, content)
    except _DamagedCheckpointError as error:
        return error.reason
    return ""


def get_newest_number(folder: Path) -> int:
    """Return the number of the newest complete checkpoint in `folder`, or 0 if there is none."""
    return max((int(path.name) for path in list_checkpoints(folder)), default=0)


def compute_checksum(path: Path) -> str:
    """Return the SHA-256 hash of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def read_state(folder: Path) -> dict[str, Any]:
    """Return the content of the `state.json` of the checkpoint in `folder`."""
    path = folder / "state.json"
    try:
        content: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        if content["format"] not in range(1, FORMAT + 1):
            raise CheckpointError(
                f"Checkpoint {folder} has format {content['format']}, but this version reads only formats 1 to "
                f"{FORMAT}. Resume with the version of Anabranch that wrote it."
            )
        Progress(**content["progress"])
        dict(content["files"]), int(content["ranks"]), dict(content.get("omitted", {}))
        if content["format"] >= 4:
            dict(content["replicated"])
        if sharding := content.get("sharding"):
            for parameter in dict(sharding["parameters"]).values():
                list(parameter["shape"]), int(parameter["offsets"][sharding["parts"]])
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise _DamagedCheckpointError(folder, "state.json cannot be read") from error
    return content


def verify(folder: Path, name: str, content: dict[str, Any]) -> None:
    """Raise `CheckpointError` unless the file `name` has the checksum in the `content` of `state.json`."""
    try:
        checksum = compute_checksum(folder / name)
    except OSError as error:
        raise _DamagedCheckpointError(folder, f"{name} cannot be read") from error
    if checksum != content["files"].get(name):
        raise _DamagedCheckpointError(folder, f"{name} does not match its checksum")


class _DamagedCheckpointError(CheckpointError):
    def __init__(self, folder: Path, reason: str) -> None:
        super().__init__(f"Checkpoint {folder} is damaged ({reason}). Restore it from a backup.")
        self.reason = reason
