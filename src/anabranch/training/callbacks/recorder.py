"""The record of a run: `steps.jsonl`, one JSON object a line, made as the run goes; reports are drawn from it alone.

{"kind": "step",  "task": …, "epoch": 0, "step": 0, "loss": 27.1, "examples": 125}              rank 0's updates
{"kind": "epoch", "task": …, "epoch": 0, "error": 19.7, "loss": …, "examples": 60000, …, "seconds": 4.1}
{"kind": "traffic", "task": …, "examples": {"computed": …}, "staleness": {"0": 17, …}, "pushes_per_second": …}

The updates of a server are the pushes that it has applied; a line of traffic ends a task whose workers went at their
own pace. The lines of epochs have a run's "virtual_clock" on a simulated cluster, in seconds; "test_error",
"test_loss" and "metrics", where they were watched; "figures" of the strategy's own, where it has some; and the share of
the ranks' time in which they were "waiting", where that was.
"""

import dataclasses
import hashlib
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch.errors import CheckpointError
from anabranch.training.callbacks.base import Callback, Epoch
from anabranch.types import Step
from anabranch.utils.files import storage_error

TOLD = 32  # of those that wait, at most, where another rank is told of them after every step
WAITING = 1000  # steps that wait in memory, at most an epoch's: a line at a time would cost many times as much
_PIECE = 1 << 20
_ALWAYS_RECORDED = ("error", "loss", "examples", "steps", "learning_rate", "last", "quantity")
_RECORDED_IF_MEASURED = ("virtual_clock", "staleness", "test_error", "test_loss", "log_likelihood")


@dataclass(frozen=True)
class Extent:
    """How much of a record a checkpoint vouches for: its length in bytes, and their SHA-256."""

    length: int
    sha256: str


class Recorder(Callback):
    """Appends to `steps.jsonl`. What lies beyond `kept`, from a run that broke off, is cut away.

    The file is open only while lines are written, so that a run may end by any exception and leave nothing open.
    """

    def __init__(self, path: Path, kept: Extent | None = None) -> None:
        self._path, self._length = path, kept.length if kept else 0
        self._waiting: list[tuple[str, Step]] = []
        self._digest = _checked(path, kept) if kept else hashlib.sha256()
        try:
            with path.open("ab") as file:
                file.truncate(self._length)
        except OSError as error:
            raise storage_error(path, error) from error

    def on_step(self, task: str, step: Step) -> None:
        self._waiting.append((task, step))
        if len(self._waiting) >= WAITING:
            self._write(to_disk=False)

    def on_epoch(self, epoch: Epoch) -> None:
        self._write(_encoded(epoch_line(epoch)), to_disk=False)

    def on_train_end(self) -> None:
        self.flush()

    def on_traffic(self, task: str, traffic: dict[str, Any]) -> None:
        self._write(_encoded({"kind": "traffic", "task": task} | traffic), to_disk=False)

    @classmethod
    def from_state(cls, path: Path, state: list[Any]) -> "Recorder":
        """Continue from the last `state` of a failed rank's recorder. Anything that it wrote later is cut off."""
        length, digest, pending = state
        recorder = cls(path, Extent(length, digest))
        recorder._waiting = [(task, Step(*step)) for task, *step in pending]
        return recorder

    def state(self) -> list[Any]:
        """Return the length and checksum of the file, and the steps that are not written yet."""
        if len(self._waiting) >= TOLD:
            self._write(to_disk=False)
        waiting = [[task, *dataclasses.astuple(step)] for task, step in self._waiting]
        return [self._length, self._digest.hexdigest(), waiting]

    def flush(self) -> Extent:
        """Bring everything to the disk; return how much that is."""
        self._write(to_disk=True)
        return Extent(self._length, self._digest.hexdigest())

    def _write(self, end: bytes = b"", *, to_disk: bool) -> None:
        """The steps that wait, then `end`."""
        content = b"".join(_encoded(_step_line(task, step)) for task, step in self._waiting) + end
        self._waiting = []
        try:
            with self._path.open("ab") as file:
                file.write(content)
                file.flush()
                if to_disk:
                    os.fsync(file.fileno())
        except OSError as error:
            raise storage_error(self._path, error) from error
        self._length += len(content)
        self._digest.update(content)


def epoch_line(epoch: Epoch) -> dict[str, Any]:
    """Return the line of `steps.jsonl` for an epoch. Values that were not measured are omitted."""
    line: dict[str, Any] = {"kind": "epoch", "task": epoch.task, "epoch": epoch.number - 1}
    line |= {name: getattr(epoch, name) for name in _ALWAYS_RECORDED}
    if epoch.figures:
        line["figures"] = dict(epoch.figures)
    line |= {name: value for name in _RECORDED_IF_MEASURED if (value := getattr(epoch, name)) is not None}
    if epoch.metrics:
        line["metrics"] = dict(epoch.metrics)
    times = [(rank.working, rank.waiting) for rank in epoch.workers if rank.waiting is not None]
    if total := sum(working + waiting for working, waiting in times):
        line["waiting"] = round(sum(waiting for _, waiting in times) / total, 6)
    return line | {"seconds": round(epoch.seconds, 4)}


def _step_line(task: str, step: Step) -> dict[str, Any]:
    line = {"kind": "step", "task": task, "epoch": step.epoch, "step": step.index, "loss": step.loss}
    return line | {"examples": step.examples}


def _encoded(line: dict[str, Any]) -> bytes:
    return json.dumps(line).encode() + b"\n"


def _checked(path: Path, kept: Extent) -> "hashlib._Hash":
    digest, left = hashlib.sha256(), kept.length
    try:
        with path.open("rb") as file:
            while left and (piece := file.read(min(left, _PIECE))):
                digest.update(piece)
                left -= len(piece)
    except OSError as error:
        raise _changed(path, error.strerror or "it cannot be read") from error
    if left:
        raise _changed(path, f"it is {left} bytes shorter")
    if digest.hexdigest() != kept.sha256:
        raise _changed(path, "its content differs")
    return digest


def _changed(path: Path, how: str) -> CheckpointError:
    return CheckpointError(
        f"{path} was changed since the checkpoint was written ({how}): put it back as it was, or start the run anew."
    )
