"""Checkpoints: folders that appear whole, by a rename, and are checked by their sums when they are read.

checkpoints/000007/state.json            which task, its errors, what else rank 0 must know; sums of the files
                   model.safetensors     the whole model, as rank 0 has it
                   rank-0.safetensors    what each rank's task keeps: weights, momentum, chains, …
                   rank-1.safetensors
"""

import hashlib
import json
import shutil
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from anabranch.comm.base import Communicator, Json
from anabranch.comm.ledger import Account
from anabranch.errors import CheckpointError
from anabranch.strategies import TaskState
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


class Checkpoints:
    """The checkpoints in one folder."""

    def __init__(self, folder: Path, number: int = 0) -> None:
        self._folder, self._number = folder, number

    def save(self, progress: Progress, model: dict[str, Tensor], state: TaskState, comm: Communicator) -> None:
        """Write one more, all ranks of `comm` together, and drop the oldest.

        Raises:
            StorageError: a file cannot be written; the checkpoints before are untouched.
        """
        self._number += 1
        final = self._folder / f"{self._number:06d}"
        partial = self._folder / f".{final.name}.partial"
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
            self._publish(partial, final)
        comm.barrier()

    def _publish(self, partial: Path, final: Path) -> None:
        try:
            shutil.rmtree(final, ignore_errors=True)
            partial.rename(final)
            sync_folder(self._folder)
            outdated = numbered(self._folder)[:-KEPT]
            # A run that gets more time continues from the first task that the time limit ended.
            cut = next((path for path in outdated if _read_progress(path)["running"].get(TIME_LIMIT)), None)
            for old in outdated:
                if old != cut:
                    shutil.rmtree(old, ignore_errors=True)  # NFS keeps open files: they go with the next one
        except OSError as error:
            raise storage_error(final, error) from error


def load_newest(folder: Path, rank: int) -> Checkpoint | None:
    """The newest checkpoint in `folder` as `rank` needs it, or None where there is none yet.

    Raises:
        CheckpointError: it is damaged.
    """
    found = numbered(folder)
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
    for checkpoint in numbered(folder):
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
    """Make `checkpoint` the newest one and let its ended task continue.

    Raises:
        StorageError: a later checkpoint cannot be deleted, or the state cannot be written.
    """
    for later in reversed(numbered(checkpoint.parent)):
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
    """Rename a damaged newest checkpoint if the one before it is sound, and say so. Before any rank reads one.

    Raises:
        StorageError: it cannot be renamed.
    """
    found = numbered(folder)[-KEPT:]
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
    """Where each rank of a simulated cluster stood at the newest checkpoint in `folder`; empty where there is none.

    Raises:
        CheckpointError: it is damaged.
    """
    found = numbered(folder)
    world = _state(found[-1])["progress"].get("world") if found else None
    return [Account(*account) for account in world or []]


def newest(folder: Path) -> int:
    """The number of the newest complete checkpoint in `folder`; 0 where there is none."""
    return max((int(path.name) for path in numbered(folder)), default=0)


def numbered(folder: Path) -> list[Path]:
    """The complete checkpoints in `folder`, oldest first."""
    found = folder.glob("[0-9]*") if folder.is_dir() else []  # somebody's copy, such as "000007 old", is none of ours
    return sorted(path for path in found if path.name.isdecimal() and path.is_dir())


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
