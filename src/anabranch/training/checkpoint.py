"""Checkpoint directories, which are published atomically by a rename and verified by checksums when they are read.

checkpoints/000007/state.json            current task, its error history, other progress, and checksums
                   model.safetensors     the model on rank 0, without the frozen parameters that have not changed
                   rank-0.safetensors    each rank's task state: weights, momentum, Markov chains, …
                   rank-1.safetensors
"""

import hashlib
import json
import shutil
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from anabranch.comm.base import Communicator, Json
from anabranch.comm.costs import Account
from anabranch.errors import CheckpointError
from anabranch.models.frozen import compute_digest
from anabranch.models.state import ENCODED
from anabranch.strategies import TaskState
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.utils.files import get_free_bytes, make_folder, storage_error, write_json
from anabranch.utils.formatting import format_memory_size
from anabranch.utils.notices import notice
from anabranch.utils.platforms import rename, sync_folder
from anabranch.utils.status import logger
from anabranch.utils.tensorfile import read_tensor_file, write_tensors

CHECKPOINTS_KEPT = 2  # Keep the newest checkpoint, and the previous one in case the newest is damaged.
FORMAT = 1
MID_EPOCH_FORMAT = 2  # A separate format, so that older releases do not mistake it for the start of an epoch.
PARTIAL_MODEL_FORMAT = 3  # Frozen parameters are left out, and `state.json` has their hashes. May be mid-epoch.
LARGE_CHECKPOINT_BYTES = 10**9  # From this size on, a run says how much disk space it takes.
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


@dataclass(frozen=True)
class Checkpoint:
    """A loaded checkpoint: the run's progress, the model's tensors, and this rank's training state.

    `omitted` has the hashes of the frozen parameters that the checkpoint does not store, by name.
    """

    number: int
    progress: Progress
    model: dict[str, Tensor]
    state: TaskState
    omitted: dict[str, str] = field(default_factory=dict)


class CheckpointManager:
    """The manager that loads, schedules and writes checkpoints for one rank.

    Args:
        folder: Run directory. If None, nothing is loaded and no checkpoint is ever due.
        rank: Rank whose task state is loaded.
        get_model: Function that returns the tensors of the full model, as `state_tensors` does. Frozen parameters are
            stored once for all checkpoints, as long as they keep their initial values.
        interval: Minimum number of seconds between two checkpoints.
        may_change: Function that returns whether training may create or resize the model tensor with a given name.

    Attributes:
        restored: Checkpoint from which the run resumes, or None for a new run. Its model is complete.
    """

    def __init__(
        self,
        folder: RunDirectory | None,
        rank: int,
        get_model: Callable[[], dict[str, Tensor]],
        interval: float,
        may_change: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self.folder, self._get_model, self._interval = folder, get_model, interval
        self.restored = load_newest(folder.checkpoints, rank) if folder else None
        self._omitted: dict[str, str] = {}
        if self.restored and folder:
            model, self._omitted = get_model(), self.restored.omitted
            self.restored.model.update({name: model[name] for name in self._omitted if name in model})
            _check_same_model(self.restored.model, model, folder.path, may_change)
            self.restored.model.update(recovered := _recover_frozen(self._omitted, model, folder))
            if recovered and rank == 0:
                logger.info(f"Restoring the run's frozen parameters, because the model's differ ({min(recovered)}).")
        elif folder and rank == 0:
            self._omitted = {name: compute_digest(x) for name, x in get_model().items() if isinstance(x, nn.Parameter)}
        self._number = self.restored.number if self.restored else 0
        self._saved_at, self._has_reported_size = time.monotonic(), False

    def is_due(self) -> bool:
        """Return whether the checkpoint interval has passed since the last checkpoint."""
        return self.folder is not None and time.monotonic() - self._saved_at >= self._interval

    def continue_after_newest(self) -> None:
        """Make the numbering of new checkpoints continue from the newest checkpoint on disk.

        A failed leader may have written a checkpoint that the other ranks do not know of.
        """
        if self.folder:
            self._number = get_newest_number(self.folder.checkpoints)

    def save(self, progress: Progress, state: TaskState, comm: Communicator) -> None:
        """Write a checkpoint and delete outdated ones. All ranks must call this method.

        A failed write leaves earlier checkpoints intact.
        """
        assert self.folder is not None
        start, model = time.monotonic(), self._get_model()
        self._number += 1
        final = self.folder.checkpoints / f"{self._number:06d}"
        partial = final.with_name(f".{final.name}.partial")
        make_folder(partial)
        checksums: dict[str, Json] = {}
        name = f"rank-{comm.rank}.safetensors"
        checksums[name] = _write_with_checksum(partial / name, state.tensors)
        if comm.rank == 0:
            self._omitted = _select_unchanged(self._omitted, model)
            if self._omitted and not self.folder.frozen.exists():
                write_tensors(self.folder.frozen, {name: model[name] for name in self._omitted})
            stored = {name: tensor for name, tensor in model.items() if name not in self._omitted}
            checksums[MODEL_FILE] = _write_with_checksum(partial / MODEL_FILE, stored)
        gathered = comm.gather(checksums)
        if gathered is not None:
            files = {
                key: value
                for rank_checksums in gathered
                if isinstance(rank_checksums, dict)
                for key, value in rank_checksums.items()
            }
            format_version = MID_EPOCH_FORMAT if state.position else FORMAT
            content = {"format": format_version, "ranks": comm.size, "files": files, "progress": asdict(progress)}
            if self._omitted:
                content |= {"format": PARTIAL_MODEL_FORMAT, "omitted": self._omitted}
            write_json(partial / "state.json", content)
            _publish(partial, final)
            self._has_reported_size = self._has_reported_size or _report_large_size(final)
        comm.barrier()
        self._saved_at = time.monotonic()
        duration = self._saved_at - start
        if state.position and self._interval and duration > max(1.0, self._interval / 4):
            self._interval = 10 * duration
            if comm.rank == 0:
                logger.info(f"A checkpoint takes {duration:.0f} s, so one is now written every {self._interval:.0f} s.")


@dataclass(frozen=True)
class MemoryCheckpoints:
    """An in-memory checkpoint store that keeps a rank's training state between `partial_fit` calls.

    Attributes:
        restored: States from which tasks resume, by task name.
        saved: Last saved state of each task, by task name. With an asynchronous strategy, only rank 0 saves.
    """

    restored: dict[str, TaskState] = field(default_factory=dict)
    saved: dict[str, TaskState] = field(default_factory=dict)

    def save(self, task: str, state: TaskState) -> None:
        """Store a CPU copy of the training `state` under the name `task`.

        A copy is needed because a strategy may still average its replicas after the last epoch.
        """
        tensors = {name: tensor.to("cpu", copy=True) for name, tensor in state.tensors.items()}
        self.saved[task] = replace(state, tensors=tensors)


def _publish(partial: Path, final: Path) -> None:
    try:
        shutil.rmtree(final, ignore_errors=True)
        rename(partial, final)
        sync_folder(final.parent)
        outdated = list_checkpoints(final.parent)[:-CHECKPOINTS_KEPT]
        # A run that is resumed with a higher time limit continues from the first task that the limit ended.
        time_limited = next((path for path in outdated if _read_progress(path)["running"].get(TIME_LIMIT)), None)
        for old in outdated:
            if old != time_limited:
                shutil.rmtree(old, ignore_errors=True)  # NFS keeps open files; the next save tries again.
    except OSError as error:
        raise storage_error(final, error) from error


def _report_large_size(checkpoint: Path) -> bool:
    """Log how much disk space the run's checkpoints take if `checkpoint` is large, and return whether it is."""
    size = sum(file.stat().st_size for file in checkpoint.iterdir())
    if size >= LARGE_CHECKPOINT_BYTES:
        free = format_memory_size(get_free_bytes(checkpoint))
        logger.info(
            f"A checkpoint takes {format_memory_size(size)}, and the last {CHECKPOINTS_KEPT} are kept ({free} free). "
            "After the run, `anabranch runs --clean` frees the space."
        )
    return size >= LARGE_CHECKPOINT_BYTES


def _check_same_model(
    saved: dict[str, Tensor], model: dict[str, Tensor], folder: Path, may_change: Callable[[str], bool]
) -> None:
    saved_layout, current_layout = (
        {name: (t.shape, t.dtype) for name, t in tensors.items()} for tensors in (saved, model)
    )
    # An entry of extra state is stored under one of two names, depending on whether it is a tensor.
    replaced = {name.removesuffix(ENCODED) for name in saved_layout if may_change(name)}
    names = (name for name in saved_layout.keys() | current_layout.keys() if name.removesuffix(ENCODED) not in replaced)
    differing = sorted(name for name in names if saved_layout.get(name) != current_layout.get(name))
    if differing:
        raise CheckpointError(
            f"The checkpoints in {folder} belong to a different model (tensor {differing[0]} differs). "
            "Restore the original model code, or start a new run."
        )


def _select_unchanged(digests: dict[str, str], model: dict[str, Tensor]) -> dict[str, str]:
    return {name: digest for name, digest in digests.items() if name in model and compute_digest(model[name]) == digest}


def _recover_frozen(digests: dict[str, str], model: dict[str, Tensor], folder: RunDirectory) -> dict[str, Tensor]:
    """Return the run's values of the frozen parameters that differ in `model`, as unseeded random layers do."""
    changed = {name: digests[name] for name in sorted(digests.keys() - _select_unchanged(digests, model).keys())}
    if not changed:
        return {}
    source = next((path for path in (folder.frozen, folder.model) if path.is_file()), None)
    stored = read_tensor_file(source) if source else {}
    if source == folder.model:
        stored = {name.partition(".")[2]: tensor for name, tensor in stored.items()}
    if lost := sorted(changed.keys() - _select_unchanged(changed, stored).keys()):
        raise CheckpointError(
            f"The run in {folder.path} was started with different frozen parameters ({lost[0]} differs), and "
            f"{folder.frozen.name} is missing or damaged. Load the same base model, or start a new run."
        )
    return {name: stored[name] for name in changed}


def load_newest(folder: Path, rank: int) -> Checkpoint | None:
    """Load the newest checkpoint in `folder` with the training state of `rank`, or return None if there is none."""
    checkpoints = list_checkpoints(folder)
    if not checkpoints:
        return None
    newest = checkpoints[-1]
    content = _read_state(newest)
    progress = Progress(**content["progress"])
    model = _read_verified(newest, MODEL_FILE, content)
    rank_file = f"rank-{rank}.safetensors"
    # A task that runs on fewer ranks, such as fine-tuning on one, saves no state for the other ranks.
    tensors = _read_verified(newest, rank_file, content) if rank < content["ranks"] else {}
    ended = progress.running.pop("ended", False)
    state = TaskState(tuple(progress.errors), progress.steps, tensors, ended, progress.running.pop("position", 0))
    return Checkpoint(int(newest.name), progress, model, state, content.get("omitted", {}))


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
            if task.get(TIME_LIMIT, exceeds_limit) and not _find_damage(checkpoint):
                return checkpoint
    return None


def reopen_checkpoint(checkpoint: Path) -> None:
    """Roll a run back to `checkpoint`, so that resuming continues training from there.

    This deletes all later checkpoints and clears the "ended" flag of the checkpoint's task.
    """
    for later in reversed(list_checkpoints(checkpoint.parent)):
        if int(later.name) > int(checkpoint.name):
            try:
                shutil.rmtree(later)
            except OSError as error:
                raise storage_error(later, error) from error
    content = _read_state(checkpoint)
    task = content["progress"]["running"]
    del task["ended"]
    task.pop(TIME_LIMIT, None)
    write_json(checkpoint / "state.json", content)


def _read_progress(checkpoint: Path) -> dict[str, Any]:
    try:
        return dict(_read_state(checkpoint)["progress"])
    except CheckpointError:
        return {"running": {}}


def set_aside_damaged(folder: Path) -> None:
    """Rename a damaged newest checkpoint to `*.damaged`, so that the run resumes from the previous one.

    This logs a warning. Nothing is renamed unless the previous checkpoint is intact. Call this before any rank loads a
    checkpoint.
    """
    checkpoints = list_checkpoints(folder)[-CHECKPOINTS_KEPT:]
    if (
        len(checkpoints) == CHECKPOINTS_KEPT
        and (damage := _find_damage(checkpoints[-1]))
        and not _find_damage(checkpoints[0])
    ):
        renamed = checkpoints[-1].with_suffix(".damaged")
        try:
            shutil.rmtree(renamed, ignore_errors=True)
            rename(checkpoints[-1], renamed)
        except OSError as error:
            raise storage_error(renamed, error) from error
        notice(f"Checkpoint {checkpoints[-1]} is damaged ({damage}). Resuming from checkpoint {checkpoints[0].name}.")


def _find_damage(checkpoint: Path) -> str:
    try:
        content = _read_state(checkpoint)
        for name in content["files"]:
            _verify(checkpoint, name, content)
    except _DamagedCheckpointError as error:
        return error.reason
    return ""


def load_virtual_times(folder: Path) -> list[Account]:
    """Load each simulated rank's breakdown of elapsed time from the newest checkpoint in `folder`.

    Return [] if there is no checkpoint, or if it has no simulated times.
    """
    checkpoints = list_checkpoints(folder)
    accounts = _read_state(checkpoints[-1])["progress"].get("world") if checkpoints else None
    return [Account(*account) for account in accounts or []]


def get_newest_number(folder: Path) -> int:
    """Return the number of the newest complete checkpoint in `folder`, or 0 if there is none."""
    return max((int(path.name) for path in list_checkpoints(folder)), default=0)


def _write_with_checksum(path: Path, tensors: dict[str, Tensor]) -> str:
    write_tensors(path, tensors)
    return _compute_checksum(path)


def _compute_checksum(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _read_state(folder: Path) -> dict[str, Any]:
    path = folder / "state.json"
    try:
        content: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        if content["format"] not in (FORMAT, MID_EPOCH_FORMAT, PARTIAL_MODEL_FORMAT):
            raise CheckpointError(
                f"Checkpoint {folder} has format {content['format']}, but this version reads only formats 1 to 3. "
                "Resume with the version of Anabranch that wrote it."
            )
        Progress(**content["progress"])
        dict(content["files"]), int(content["ranks"]), dict(content.get("omitted", {}))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise _DamagedCheckpointError(folder, "state.json cannot be read") from error
    return content


def _read_verified(folder: Path, name: str, content: dict[str, Any]) -> dict[str, Tensor]:
    _verify(folder, name, content)
    return read_tensor_file(folder / name)


def _verify(folder: Path, name: str, content: dict[str, Any]) -> None:
    try:
        checksum = _compute_checksum(folder / name)
    except OSError as error:
        raise _DamagedCheckpointError(folder, f"{name} cannot be read") from error
    if checksum != content["files"].get(name):
        raise _DamagedCheckpointError(folder, f"{name} does not match its checksum")


class _DamagedCheckpointError(CheckpointError):
    def __init__(self, folder: Path, reason: str) -> None:
        super().__init__(
            f"Checkpoint {folder} is damaged ({reason}). Delete that directory to resume from the previous checkpoint."
        )
        self.reason = reason
