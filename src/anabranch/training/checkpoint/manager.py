"""When checkpoints are written, and what each rank contributes to them.

The ranks first agree on what each one stores. Each then writes its own file, usually in the background while training
continues. The modules beside this one have the details: `format`, `writer`, `selection`, `loading` and `shards`.
"""

import json
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from anabranch.comm.base import Communicator, get_untimed
from anabranch.comm.tensors import broadcast_text
from anabranch.errors import StorageError
from anabranch.models.frozen import compute_digest
from anabranch.strategies import TaskState
from anabranch.strategies.runtime.roles import may_have_placeholders
from anabranch.training.checkpoint.format import (
    CHECKPOINTS_KEPT,
    FORMAT,
    MODEL_FILE,
    TIME_LIMIT,
    Progress,
    get_newest_number,
    get_rank_file,
)
from anabranch.training.checkpoint.loading import complete_model, load_newest, select_unchanged
from anabranch.training.checkpoint.selection import load_virtual_times
from anabranch.training.checkpoint.shards import Sharding
from anabranch.training.checkpoint.writer import Write, remove_partial_checkpoints, wait_for_writes
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.files import get_free_bytes
from anabranch.utils.formatting import format_bytes
from anabranch.utils.notices import notice
from anabranch.utils.status import logger
from anabranch.utils.tensorfile import write_tensors
from anabranch.utils.zeros import trim_zeros

__all__ = [
    "TIME_LIMIT",
    "CheckpointManager",
    "MemoryCheckpoints",
    "Progress",
    "Sharding",
    "load_newest",
    "load_virtual_times",
]

LARGE_CHECKPOINT_BYTES = 10**9  # From this size on, a run says how much disk space it takes.


@dataclass(frozen=True)
class _Writers:
    """The processes that write a checkpoint: the `team` across workers and, with FSDP, the `parts` of each worker."""

    team: Communicator
    parts: Communicator | None

    @property
    def parts_per_worker(self) -> int:
        return self.parts.size if self.parts else 1

    @property
    def rank(self) -> int:
        return self.team.rank * self.parts_per_worker + (self.parts.rank if self.parts else 0)

    def decide(self, record: Any, decide: Callable[[list[Any]], Any]) -> Any:
        """Call `decide` on rank 0 with the `record` of each rank, and return its result on all ranks. Collective."""
        records: Any = self.team.gather(record)
        if self.parts and records is not None and (by_part := self.parts.gather(records)):
            records = [each for worker in zip(*by_part, strict=True) for each in worker]
        text = json.dumps(decide(records)) if self.rank == 0 else ""
        if self.parts and self.team.rank == 0:
            text = broadcast_text(self.parts, text)
        return json.loads(broadcast_text(self.team, text) if self.team.size > 1 else text)


class CheckpointManager:
    """The manager that loads, schedules and writes checkpoints for one rank.

    Args:
        folder: Run directory. If None, nothing is loaded and no checkpoint is ever due.
        rank: Worker whose task state is loaded.
        get_model: Function that returns the tensors of the full model, as `state_tensors` does. Frozen parameters are
            stored once for all checkpoints, as long as they keep their initial values. With `sharding`, it returns no
            parameters: the trained ones are in the task state.
        interval: Minimum number of seconds between two checkpoints.
        may_change: Function that returns whether training may create or resize the model tensor with a given name.
        sharding: How FSDP shards this worker. All of its parts must create their managers together.
        verified: Checkpoint that `select_checkpoint` has returned. Default: the newest, which is then verified here.
        keep_every: The steps between the checkpoints that newer ones do not replace, or None.
        describe_model: Function that returns the metadata of the model file.

    Attributes:
        restored: Checkpoint from which the run resumes, or None for a new run. Its model has what `get_model` returns.
        describe_job: Function that returns the entry "job" of `state.json`, if the run is a site.
    """

    def __init__(
        self,
        folder: RunDirectory | None,
        rank: int,
        get_model: Callable[[], dict[str, Tensor]],
        interval: float,
        may_change: Callable[[str], bool] = lambda _: False,
        sharding: Sharding | None = None,
        verified: Path | None = None,
        keep_every: int | None = None,
        describe_model: Callable[[], dict[str, str]] = dict,
    ) -> None:
        self._keep_every = keep_every
        self._describe_model = describe_model
        self.describe_job: Callable[[], dict[str, Any]] | None = None
        self.folder, self._get_model, self._interval = folder, get_model, interval
        self._sharding = sharding = sharding and replace(sharding, comm=get_untimed(sharding.comm))
        is_leader = rank == 0 and not (sharding and sharding.comm.rank)
        self.restored = load_newest(folder.checkpoints, rank, sharding, verified) if folder else None
        self._omitted: dict[str, str] = {}
        if self.restored and folder:
            self.restored = complete_model(self.restored, get_model(), folder, may_change, sharding, is_leader)
            self._omitted = self.restored.omitted
        if folder and is_leader and not self.restored:
            self._omitted = {name: compute_digest(x) for name, x in get_model().items() if isinstance(x, nn.Parameter)}
        self._number = self.restored.number if self.restored else 0
        self._saved_at, self._has_reported_size = time.monotonic(), False
        self._in_flight: tuple[Write, _Writers] | None = None
        self._published_at = verified.stat().st_mtime if verified else None

    @property
    def saved_at(self) -> float | None:
        """The time since 1970 of the last state that this rank has written. Any thread may read it."""
        in_flight = self._in_flight
        return in_flight[0].began_at if in_flight and in_flight[0].has_succeeded() else self._published_at

    def is_due(self) -> bool:
        """Return whether the checkpoint interval has passed since the last checkpoint.

        Unless the interval is 0, a checkpoint that is still being written postpones the next, which would wait for it.
        """
        if self.folder is None or (self._interval and self._in_flight and self._in_flight[0].is_running()):
            return False
        return time.monotonic() - self._saved_at >= self._interval

    def keeps_step(self, steps: int) -> bool:
        """Return whether a checkpoint is to be written and kept after that many `steps`."""
        return bool(self.folder and self._keep_every and steps and steps % self._keep_every == 0)

    def has_failed(self) -> bool:
        """Return whether the checkpoint in flight is known to have failed. `save` and `finish` then raise the error."""
        return not self._is_site and self._in_flight is not None and self._in_flight[0].has_failed()

    @property
    def _is_site(self) -> bool:
        return self.describe_job is not None

    def continue_after_newest(self) -> None:
        """Make the numbering of new checkpoints continue from the newest checkpoint on disk.

        A failed leader may have written a checkpoint that the other ranks do not know of.
        """
        if self.folder:
            self.wait_locally()
            self._number = get_newest_number(self.folder.checkpoints)

    def save(
        self, progress: Progress, state: TaskState, comm: Communicator, *, wait: bool = True, is_last: bool = True
    ) -> None:
        """Write a checkpoint and delete outdated ones. All ranks must call this method, with FSDP all of their parts.

        If no rank sets `wait`, a copy of `state` is written in the background. A failed write leaves earlier
        checkpoints intact. A site only warns of it and trains on, unless it `is_last`.

        Raises:
            StorageError: A rank could not write this checkpoint or the previous one.
        """
        assert self.folder is not None
        start, in_background = time.monotonic(), self._in_flight[0].seconds if self._in_flight else 0.0
        self.finish(may_fail=self._is_site)
        writers = _Writers(comm, self._sharding.comm if self._sharding else None)
        tensors = trim_zeros(state.tensors, filter(may_have_placeholders, state.tensors))
        state = replace(state, tensors=tensors)
        # A label cannot know of user code that writes to its weights, so a copy is dropped only if it is equal.
        labeled = [name for name in state.tensors if state.scopes.get(name) == "replicated"] if comm.size > 1 else []
        record = {
            "wait": wait,
            "is_last": is_last,
            "digests": {name: compute_digest(state.tensors[name]) for name in labeled},
        }
        plan = writers.decide(record, lambda records: self._plan(records, writers.parts_per_worker))
        self._number, file = plan["number"], get_rank_file(writers.rank)
        replicated = set(plan["replicated"].get(file, ()))
        files = {file: {name: tensor for name, tensor in state.tensors.items() if name not in replicated}}
        final = self.folder.checkpoints / f"{self._number:06d}"
        write = Write(final, writers.rank, comm.size * writers.parts_per_worker)
        if writers.rank == 0:
            write.metadata[MODEL_FILE] = self._describe_model()
            with write.recording_failure():
                files[MODEL_FILE] = self._select_model_tensors(self.folder)
            write.content = self._describe(progress, comm.size, plan["replicated"])
            if self.keeps_step(state.steps):
                write.content["kept"] = True
        self._in_flight = write, writers
        if plan["wait"]:
            write.run(files)
            self.finish(may_fail=self._is_site and not plan["is_last"])
        else:
            write.start(files)
        self._saved_at = time.monotonic()
        duration = self._saved_at - start + in_background  # Writing in the background still takes a core and the disk.
        if state.position and self._interval and duration > max(1.0, self._interval / 4):
            self._interval = 10 * duration
            if writers.rank == 0:
                logger.info(f"A checkpoint takes {duration:.0f} s, so one is now written every {self._interval:.0f} s.")

    def finish(self, *, may_fail: bool = False) -> None:
        """Wait until the checkpoint in flight, if any, is published. All ranks that saved it must call this method.

        Raises:
            StorageError: A rank could not write it. If it `may_fail`, that is only a notice.
        """
        if self._in_flight is None:
            return
        (write, writers), self._in_flight = self._in_flight, None
        if problem := writers.decide(write.wait(), write.conclude):
            if not may_fail:
                raise StorageError(problem)
            if writers.rank == 0:
                notice(f"A checkpoint was not saved. {problem} This site trains on, and tries again later.")
            return
        self._published_at = write.began_at
        if writers.rank == 0:
            self._has_reported_size = self._has_reported_size or _report_large_size(write.final)

    def wait_locally(self) -> None:
        """Wait until all ranks in this process have written their files, without communicating."""
        if self.folder:
            wait_for_writes(self.folder.checkpoints)

    def close(self) -> None:
        """Let a write in flight end after training has failed, and warn of a new problem. This does not communicate."""
        if self._in_flight:
            (write, writers), self._in_flight = self._in_flight, None
            outcome = write.wait()
            if outcome["is_cause"] and writers.rank == 0 and not isinstance(sys.exception(), StorageError):
                notice(f"The last checkpoint was not saved. {outcome['problem']}")

    def _plan(self, records: list[dict[str, Any]], parts: int) -> dict[str, Any]:
        """Prepare the next checkpoint on rank 0, and return what all ranks need to know about it."""
        assert self.folder is not None
        remove_partial_checkpoints(self.folder.checkpoints)
        replicated = {}
        for rank, record in enumerate(records[parts:], parts):
            first = records[rank % parts]["digests"]
            if names := [name for name, digest in record["digests"].items() if first.get(name) == digest]:
                replicated[get_rank_file(rank)] = names
        flags = {name: any(each[name] for each in records) for name in ("wait", "is_last")}
        return {"number": self._number + 1, "replicated": replicated, **flags}

    def _select_model_tensors(self, folder: RunDirectory) -> dict[str, Tensor]:
        """Return what the model file stores. The unchanged frozen parameters are written once, without a copy."""
        model = self._get_model()
        self._omitted = select_unchanged(self._omitted, model)
        if self._omitted and not folder.frozen.exists():
            write_tensors(folder.frozen, {name: model[name] for name in self._omitted})
        return {name: tensor for name, tensor in model.items() if name not in self._omitted}

    def _describe(self, progress: Progress, workers: int, replicated: dict[str, list[str]]) -> dict[str, Any]:
        """Return the content of `state.json`, without the checksums."""
        content = {"format": FORMAT, "ranks": workers, "progress": asdict(progress), "replicated": replicated}
        if omitted := dict(self._sharding.frozen) if self._sharding else self._omitted:
            content["omitted"] = omitted
        if self._sharding:
            content["sharding"] = self._sharding.offsets.to_json()
        if self.describe_job:
            content["job"] = self.describe_job()
        return content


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


def _report_large_size(checkpoint: Path) -> bool:
    """Log how much disk space the run's checkpoints take if `checkpoint` is large, and return whether it is."""
    size = sum(file.stat().st_size for file in checkpoint.iterdir())
    if size >= LARGE_CHECKPOINT_BYTES:
        peak = format_bytes((CHECKPOINTS_KEPT + 1) * size)
        free = format_bytes(get_free_bytes(checkpoint))
        logger.info(
            f"A checkpoint takes {format_bytes(size)}. The last {CHECKPOINTS_KEPT} are kept while the next is "
            f"written, so they need up to {peak} ({free} free). "
            "After the run, `anabranch runs --clean` frees the space."
        )
    return size >= LARGE_CHECKPOINT_BYTES
