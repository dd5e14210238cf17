"""The step log `steps.jsonl`: one JSON object per line, appended during training. Reports read their curves from it.

{"kind": "step",  "task": …, "epoch": 0, "step": 0, "loss": 27.1, "examples": 125}              rank 0's updates
{"kind": "epoch", "task": …, "epoch": 0, "error": 19.7, "loss": …, "examples": 60000, …, "seconds": 4.1}
{"kind": "traffic", "task": …, "examples": {"computed": …}, "staleness": {"0": 17, …}, "pushes_per_second": …}

On a parameter server, a step is an applied push. A step line has "gradient_norm" if that was measured and is finite.
A "traffic" line ends an asynchronous task. An epoch line may also have
"virtual_clock" (seconds on a simulated cluster), "test_error", "test_loss" and "metrics" (if they were measured),
"figures" (statistics from the strategy), and "waiting" (the fraction of their time that the ranks spent waiting).
With `eval_every`, there is an "epoch" line for each evaluation instead, which "evaluation" numbers from 1.

If a resumed run finds that lines are missing, {"kind": "gap", "until": 5120} takes their place. It gives the position
in bytes at which they ended, so that the positions in all checkpoints stay valid.
"""

import dataclasses
import hashlib
import json
import math
import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch.errors import CheckpointError
from anabranch.training.callbacks.base import Callback, Epoch
from anabranch.training.run_directory import GAP_PREFIX
from anabranch.types import Step
from anabranch.utils.files import storage_error
from anabranch.utils.notices import notice

MAX_FAILOVER_STEPS = 32  # limit on buffered steps when they are sent to a standby rank after every step
MAX_BUFFERED_STEPS = (
    1000  # Steps are buffered up to this limit or the end of the epoch, because single writes are much slower.
)
MAX_BUFFERED_SECONDS = 5.0  # Slow steps are written sooner, so that the log can be followed.
_ALWAYS_RECORDED = ("error", "loss", "examples", "steps", "learning_rate", "last", "quantity")
_RECORDED_IF_MEASURED = ("virtual_clock", "staleness", "test_error", "test_loss", "log_likelihood", "evaluation")


@dataclass(frozen=True)
class LogPrefix:
    """The length and SHA-256 hash of the training log `steps.jsonl` when a checkpoint was saved.

    The length is in bytes, and includes the lines that a gap stands for.
    """

    length: int
    sha256: str


class Recorder(Callback):
    """A callback that appends steps and epochs to `steps.jsonl`.

    When a run is resumed, the file is verified and truncated to the `prefix` that the checkpoint covers. The file is
    open only during writes, so no exception can leave it open.
    """

    def __init__(self, path: Path, prefix: LogPrefix | None = None) -> None:
        self._path, self._length = path, prefix.length if prefix else 0
        self._buffered: list[tuple[str, Step]] = []
        self._written_at = time.monotonic()
        try:
            self._digest = _cut_log(path, prefix or LogPrefix(0, hashlib.sha256().hexdigest()))
        except OSError as error:
            raise storage_error(path, error) from error

    def on_step(self, task: str, step: Step) -> None:
        self._buffered.append((task, step))
        if len(self._buffered) >= MAX_BUFFERED_STEPS or time.monotonic() - self._written_at >= MAX_BUFFERED_SECONDS:
            self._write(to_disk=False)

    def on_epoch(self, epoch: Epoch) -> None:
        self._write(_encode_line(make_epoch_line(epoch)), to_disk=False)

    def on_train_end(self) -> None:
        self.flush()

    def on_traffic(self, task: str, traffic: dict[str, Any]) -> None:
        self._write(_encode_line({"kind": "traffic", "task": task} | traffic), to_disk=False)

    @classmethod
    def from_state(cls, path: Path, state: list[Any]) -> "Recorder":
        """Recreate a failed rank's recorder from its saved `state`, and drop log lines written after that state."""
        length, digest, pending = state
        recorder = cls(path, LogPrefix(length, digest))
        recorder._buffered = [(task, Step(*step)) for task, *step in pending]
        return recorder

    def state(self) -> list[Any]:
        """Return the state that another rank needs to continue `steps.jsonl` if this rank fails.

        The state consists of the file's length, its checksum, and the buffered steps.
        """
        if len(self._buffered) >= MAX_FAILOVER_STEPS:
            self._write(to_disk=False)
        pending = [[task, *dataclasses.astuple(step)] for task, step in self._buffered]
        return [self._length, self._digest.hexdigest(), pending]

    def flush(self) -> LogPrefix:
        """Write the buffered steps, sync the file to disk, and return its length and checksum."""
        self._write(to_disk=True)
        return LogPrefix(self._length, self._digest.hexdigest())

    def _write(self, end: bytes = b"", *, to_disk: bool) -> None:
        """Append the buffered steps and then the bytes `end` to the log file. If `to_disk` is true, also fsync it."""
        content = b"".join(_encode_line(make_step_line(task, step)) for task, step in self._buffered) + end
        self._buffered, self._written_at = [], time.monotonic()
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


def make_epoch_line(epoch: Epoch) -> dict[str, Any]:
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


def make_step_line(task: str, step: Step) -> dict[str, Any]:
    """Return the line of `steps.jsonl` for a step."""
    line = {"kind": "step", "task": task, "epoch": step.epoch, "step": step.index, "loss": step.loss}
    line["examples"] = step.examples
    if step.gradient_norm is not None and math.isfinite(step.gradient_norm):
        line["gradient_norm"] = step.gradient_norm
    return line


def _encode_line(line: dict[str, Any]) -> bytes:
    return json.dumps(line).encode() + b"\n"


def _cut_log(path: Path, prefix: LogPrefix) -> "hashlib._Hash":
    """Remove the lines after `prefix` from the log, and return the hash of the rest. A gap replaces missing lines."""
    digest, position, size, ends_with_gap, is_misaligned = hashlib.sha256(), 0, 0, False, False
    with path.open("ab+") as file:
        file.seek(0)
        for line in file:
            is_gap = line.startswith(GAP_PREFIX.encode())
            end = _read_gap_end(line) if is_gap else position + len(line)
            if position == prefix.length or end is None or not line.endswith(b"\n"):
                break
            if end > prefix.length:
                is_misaligned = not is_gap  # A checkpoint may lie inside a gap, but never inside a line.
                break
            digest.update(line)
            position, size, ends_with_gap = end, size + len(line), is_gap
        is_short = position < prefix.length
        can_verify = prefix.length and not (is_short or ends_with_gap)
        if is_misaligned or (can_verify and digest.hexdigest() != prefix.sha256):
            raise CheckpointError(
                f"{path} has changed since the checkpoint was written (its content differs). Restore the file, or "
                "delete it to resume without the earlier curves."
            )
        file.truncate(size)
        if is_short:
            gap = _encode_line({"kind": "gap", "until": prefix.length})
            file.write(gap)
            digest.update(gap)
            notice(f"{path} ends before the checkpoint. Training is not affected, but the run's curves have a gap.")
    return digest


def _read_gap_end(line: bytes) -> int | None:
    """Return the position at which the lines of a gap ended, or None if its `line` is damaged."""
    try:
        return int(json.loads(line)["until"])
    except (ValueError, KeyError, TypeError):
        return None
