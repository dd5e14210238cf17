"""Checkpoints: folders that appear whole, by a rename, and are checked by their sums when they are read.

checkpoints/000007/state.json            which task, its errors, what else rank 0 must know; sums of the files
                   model.safetensors     the whole model, as rank 0 has it
                   rank-0.safetensors    what each rank's task keeps: weights, momentum, chains, …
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

from torch import Tensor

from anabranch.comm.base import Communicator, Json
from anabranch.comm.costs import Account
from anabranch.errors import CheckpointError
from anabranch.models.state import ENCODED
from anabranch.strategies import TaskState
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.utils.files import make_folder, storage_error, sync_folder, write_json
from anabranch.utils.notices import notice
from anabranch.utils.tensorfile import tensors_in, write_tensors

KEPT = 2  # the newest, and the one before it in case the newest is damaged
FORMAT = 1
WITHIN_AN_EPOCH = 2  # the format with a position, which earlier versions must not take for the start of the epoch
MODEL = "model.safetensors"
TIME_LIMIT = "ended_by_time_limit"
"""Key in the summary of a task that was ended early: whether the time limit was the only cause."""


@dataclass(frozen=True)
class Progress:
    """Where a run stands, apart from tensors.

    Attributes:
        running: the running task's summary so far: task (its name), epochs, error, examples, seconds; and "ended" where
            a monitor has ended it, "position" within an epoch.
        errors: of the running task's epochs.
        steps: rank 0's updates in it.
        finished: summaries of the tasks before it, in order.
        recorded_bytes: length of `steps.jsonl`.
        recorded_sha256: of these bytes.
        world: of a simulated cluster: each rank's `Account`.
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
    """A checkpoint as it was read: progress, the model's tensors, and this rank's part of the task."""

    number: int
    progress: Progress
    model: dict[str, Tensor]
    state: TaskState


class CheckpointManager:
    """One rank's access to the checkpoints of a run: it loads the newest, decides when one is due, and writes it.

    Args:
        folder: The run's folder. With None, nothing is loaded or due.
        rank: The rank whose part of the task state is loaded.
        get_model: Returns the tensors of the full model.
        interval: Minimum seconds between two checkpoints.
        may_change: Whether training may create or resize the model's tensor of a given name.

    Attributes:
        restored: The checkpoint from which the run resumes, if there is one.

    Raises:
        CheckpointError: The newest checkpoint is damaged, or belongs to another model.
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
        if self.restored and folder:
            _check_same_model(self.restored.model, get_model(), folder.path, may_change)
        self._number = self.restored.number if self.restored else 0
        self._saved_at = time.monotonic()

    def is_due(self) -> bool:
        """Return whether the interval has passed since the last checkpoint."""
        return self.folder is not None and time.monotonic() - self._saved_at >= self._interval

    def continue_after_newest(self) -> None:
        """Number the next checkpoint after the newest on disk, which a failed rank may have written alone."""
        if self.folder:
            self._number = newest(self.folder.checkpoints)

    def save(self, progress: Progress, state: TaskState, comm: Communicator, *, warn_if_slow: bool = False) -> None:
        """Write a checkpoint and delete outdated ones. If writing fails, the earlier ones are untouched. Collective."""
        assert self.folder is not None
        began, model = time.monotonic(), self._get_model()
        self._number += 1
        final = self.folder.checkpoints / f"{self._number:06d}"
        partial = final.with_name(f".{final.name}.partial")
        make_folder(partial)
        sums: dict[str, Json] = {}
        name = f"rank-{comm.rank}.safetensors"
        sums[name] = _write(partial / name, state.tensors)
        if comm.rank == 0:
            sums[MODEL] = _write(partial / MODEL, model)
        gathered = comm.gather(sums)
        if gathered is not None:
            files = {key: value for part in gathered if isinstance(part, dict) for key, value in part.items()}
            number = WITHIN_AN_EPOCH if state.position else FORMAT
            content = {"format": number, "ranks": comm.size, "files": files, "progress": asdict(progress)}
            write_json(partial / "state.json", content)
            _publish(partial, final)
        comm.barrier()
        self._saved_at = time.monotonic()
        if warn_if_slow and state.position and self._saved_at - began > max(1.0, self._interval / 4):
            notice("checkpoints take more than a fifth of the time: raise the option checkpoint-seconds.")


@dataclass(frozen=True)
class MemoryCheckpoints:
    """One rank's task states, kept in memory between two calls of an estimator's `partial_fit`.

    Attributes:
        restored: The states from which tasks resume, by task name.
        saved: The last state of each task that has saved one. Under an asynchronous strategy, only rank 0 does.
    """

    restored: dict[str, TaskState] = field(default_factory=dict)
    saved: dict[str, TaskState] = field(default_factory=dict)

    def save(self, task: str, state: TaskState) -> None:
        """Keep a copy of `state`, because a strategy may still average its replicas after the last epoch."""
        tensors = {name: tensor.to("cpu", copy=True) for name, tensor in state.tensors.items()}
        self.saved[task] = replace(state, tensors=tensors)


def _publish(partial: Path, final: Path) -> None:
    try:
        shutil.rmtree(final, ignore_errors=True)
        partial.rename(final)
        sync_folder(final.parent)
        outdated = list_checkpoints(final.parent)[:-KEPT]
        # A run that gets more time continues from the first task that the time limit ended.
        cut = next((path for path in outdated if _read_progress(path)["running"].get(TIME_LIMIT)), None)
        for old in outdated:
            if old != cut:
                shutil.rmtree(old, ignore_errors=True)  # NFS keeps open files: they go with the next one
    except OSError as error:
        raise storage_error(final, error) from error


def _check_same_model(
    saved: dict[str, Tensor], model: dict[str, Tensor], folder: Path, may_change: Callable[[str], bool]
) -> None:
    then, now = ({name: (t.shape, t.dtype) for name, t in tensors.items()} for tensors in (saved, model))
    # An entry of extra state is stored under one of two names, depending on whether it is a tensor.
    replaced = {name.removesuffix(ENCODED) for name in then if may_change(name)}
    names = (name for name in then.keys() | now.keys() if name.removesuffix(ENCODED) not in replaced)
    differing = sorted(name for name in names if then.get(name) != now.get(name))
    if differing:
        raise CheckpointError(
            f"the checkpoints in {folder} are of another model ({differing[0]} differs): "
            "put the model's code back as it was, or start the run anew."
        )


def load_newest(folder: Path, rank: int) -> Checkpoint | None:
    """The newest checkpoint in `folder` as `rank` needs it, or None where there is none yet."""
    found = list_checkpoints(folder)
    if not found:
        return None
    newest = found[-1]
    content = _state(newest)
    progress = Progress(**content["progress"])
    model = _read(newest, MODEL, content)
    mine = f"rank-{rank}.safetensors"
    # A task that runs on fewer ranks (fine-tuning on one) leaves nothing for the others.
    tensors = _read(newest, mine, content) if rank < content["ranks"] else {}
    ended = progress.running.pop("ended", False)
    state = TaskState(tuple(progress.errors), progress.steps, tensors, ended, progress.running.pop("position", 0))
    return Checkpoint(int(newest.name), progress, model, state)


def find_time_limit_cut(folder: Path, limit: float) -> Path | None:
    """Return the oldest intact checkpoint at which the time limit of `limit` seconds ended a task, or None."""
    for checkpoint in list_checkpoints(folder):
        progress = _read_progress(checkpoint)
        task = progress["running"]
        if task.get("ended"):
            # Older checkpoints do not record the cause. Repeat the limit's test: the next epoch would not have fitted.
            share = limit / (len(progress["finished"]) + 1)
            over = task["seconds"] * (task["epochs"] + 1) > share * task["epochs"]
            if task.get(TIME_LIMIT, over) and not _damage(checkpoint):
                return checkpoint
    return None


def reopen_checkpoint(checkpoint: Path) -> None:
    """Make `checkpoint` the newest one and let its ended task continue."""
    for later in reversed(list_checkpoints(checkpoint.parent)):
        if int(later.name) > int(checkpoint.name):
            try:
                shutil.rmtree(later)
            except OSError as error:
                raise storage_error(later, error) from error
    content = _state(checkpoint)
    task = content["progress"]["running"]
    del task["ended"]
    task.pop(TIME_LIMIT, None)
    write_json(checkpoint / "state.json", content)


def _read_progress(checkpoint: Path) -> dict[str, Any]:
    try:
        return dict(_state(checkpoint)["progress"])
    except CheckpointError:
        return {"running": {}}


def set_aside_damaged(folder: Path) -> None:
    """Rename a damaged newest checkpoint if the one before it is sound, and say so. Before any rank reads one."""
    found = list_checkpoints(folder)[-KEPT:]
    if len(found) == KEPT and (damage := _damage(found[-1])) and not _damage(found[0]):
        aside = found[-1].with_suffix(".damaged")
        try:
            shutil.rmtree(aside, ignore_errors=True)
            found[-1].rename(aside)
        except OSError as error:
            raise storage_error(aside, error) from error
        notice(f"checkpoint {found[-1]} is damaged ({damage}): going on from {found[0].name}.")


def _damage(checkpoint: Path) -> str:
    try:
        content = _state(checkpoint)
        for name in content["files"]:
            _verify(checkpoint, name, content)
    except _Damaged as error:
        return error.what
    return ""


def load_world(folder: Path) -> list[Account]:
    """Where each rank of a simulated cluster stood at the newest checkpoint in `folder`; empty where there is none."""
    found = list_checkpoints(folder)
    world = _state(found[-1])["progress"].get("world") if found else None
    return [Account(*account) for account in world or []]


def newest(folder: Path) -> int:
    """The number of the newest complete checkpoint in `folder`; 0 where there is none."""
    return max((int(path.name) for path in list_checkpoints(folder)), default=0)


def _write(path: Path, tensors: dict[str, Tensor]) -> str:
    write_tensors(path, tensors)
    return _sum(path)


def _sum(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _state(folder: Path) -> dict[str, Any]:
    path = folder / "state.json"
    try:
        content: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        if content["format"] not in (FORMAT, WITHIN_AN_EPOCH):
            raise CheckpointError(
                f"checkpoint {folder} has format {content['format']}, but this version reads formats 1 and 2: "
                "go on with the version that wrote it."
            )
        Progress(**content["progress"])
        dict(content["files"]), int(content["ranks"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise _Damaged(folder, "state.json cannot be read") from error
    return content


def _read(folder: Path, name: str, content: dict[str, Any]) -> dict[str, Tensor]:
    _verify(folder, name, content)
    return tensors_in(folder / name)


def _verify(folder: Path, name: str, content: dict[str, Any]) -> None:
    try:
        found = _sum(folder / name)
    except OSError as error:
        raise _Damaged(folder, f"{name} cannot be read") from error
    if found != content["files"].get(name):
        raise _Damaged(folder, f"{name} does not match its checksum")


class _Damaged(CheckpointError):
    def __init__(self, folder: Path, what: str) -> None:
        super().__init__(
            f"checkpoint {folder} is damaged ({what}): delete that folder to go on from the checkpoint before it."
        )
        self.what = what
