"""The baseline of a comparison that counts steps: one process that trains on the minibatches of several workers.

Stored comparisons name the strategy by its import path, so that path must keep working.
"""

from collections.abc import Iterator
from dataclasses import dataclass, fields
from itertools import islice

from anabranch.comm.base import Communicator
from anabranch.data import sharding
from anabranch.data.wrapped_rows import get_epoch_rows, has_computed_order, iter_row_batches
from anabranch.errors import UsageError, flag
from anabranch.strategies.averaging import Averaging
from anabranch.strategies.runtime.shard import Shard
from anabranch.strategies.runtime.task import Task
from anabranch.types import Batch, Step
from anabranch.utils.fields import option


@dataclass(frozen=True)
class OneProcess(Averaging):
    """Serial training in which each batch consists of the batches that `as_workers` workers draw in the same step.

    If it accumulates `as_workers` minibatches per update, it makes the updates of allreduce, up to rounding.
    """

    as_workers: int = option(1, "number of workers whose minibatches the process trains on", least=1)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train on the merged batches of all workers."""
        if comm.size > 1:
            raise UsageError(
                f"OneProcess trains in a single process, but there are {comm.size} workers. Use {flag('workers', 1)}, "
                "or the strategy allreduce."
            )
        if task.shard.batch_size % self.as_workers:
            raise UsageError(
                f"A batch of {task.shard.batch_size} examples cannot be divided among {self.as_workers} workers. "
                f"Use {flag('accumulate', self.as_workers)}."
            )
        if not task.shard.ordered:  # Workers take turns at a stream, so together they already read it in order.
            settings = {field.name: getattr(task.shard, field.name) for field in fields(Shard)}
            task.shard = _MergedShards(**settings, workers=self.as_workers)
        return super().run(task, comm)


@dataclass(frozen=True)
class _MergedShards(Shard):
    """All examples, served in the order in which `workers` workers draw them from their shards."""

    workers: int = 1

    def batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        size, computed = self.workers, has_computed_order(self.source)
        merged = sharding.iter_joint_batches(
            self.total, epoch, size, self.seed, self.batch_size // size, start, computed=computed
        )
        while block := list(islice(merged, sharding.BLOCK_STEPS)):
            yield from iter_row_batches(get_epoch_rows(epoch, self.source), block, self.dtype)
