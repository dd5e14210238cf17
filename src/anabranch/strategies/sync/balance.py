"""Load balancing: each step's examples are divided among the ranks in proportion to their speed.

A step uses the same examples as without balancing. They are concatenated, and split again by the measured speeds:

    equal speeds       | 0 1 2 3 | 4 5 6 7 | 8 9 a b |
    rank 2 is slow     | 0 1 2 3 4 | 5 6 7 8 9 | a b |

Gradients are weighted by their number of examples, so the update is unchanged up to rounding.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.data import sharding
from anabranch.data.wrapped_rows import get_epoch_rows, has_computed_order
from anabranch.errors import UsageError, flag
from anabranch.strategies.runtime.task import Task
from anabranch.types import Batch


class LoadBalancer:
    """A load balancer that sizes each rank's minibatches in proportion to its measured speed.

    Speeds are compared after 1, 2, 4, 8 … steps of an epoch.

    Args:
        task: This rank's task. The fraction of each rank is saved in its checkpoints.
        comm: Communicator of the workers.
    """

    def __init__(self, task: Task, comm: Communicator) -> None:
        if task.shard.ordered:
            raise UsageError(
                f"{flag('balance')} needs random access to the data, but the dataset is a stream. Remove "
                f"{flag('balance')}."
            )
        self._task, self._comm = task, comm
        self._fractions = torch.full((comm.size,), 1 / comm.size, dtype=torch.float64)
        task.keep("parts", self._fractions, scope="replicated")
        self._round = torch.zeros(2, dtype=torch.float64)  # local and global examples since the last `weight` call
        task.keep("round", self._round)
        self._seconds, self._examples = 0.0, 0
        self._step_examples = 0  # examples in the current step, over all ranks

    def batches(self) -> Iterator[Batch]:
        """Yield this rank's minibatches for the current epoch, sized in proportion to its measured speed."""
        task, shard = self._task, self._task.shard
        source = get_epoch_rows(task.epoch, shard.whole or shard.source)
        rows = sharding.iter_joint_batches(
            shard.total, task.epoch, shard.size, shard.seed, shard.batch_size, computed=has_computed_order(source)
        )
        compared = 0
        for number, step in enumerate(rows):
            if number and number & (number - 1) == 0:
                self._rebalance()
                compared = number
            self._step_examples = len(step)
            yield next(shard.read_batches(source, [self._select_local(step)]))
        if sharding.steps_per_epoch(shard.total, shard.size, shard.batch_size) > compared:
            self._rebalance()

    @contextmanager
    def measure_compute(self, batch: Batch) -> Iterator[None]:
        """Time the computation of `batch` inside the context, to measure this rank's speed."""
        began = self._comm.clock()
        yield
        self._seconds += self._comm.clock() - began
        self._examples += len(batch)
        self._round += torch.tensor([len(batch), self._step_examples])

    def weight(self) -> float:
        """Return the coefficient of this rank's update in an average that is weighted by example count.

        It is this rank's example count divided by the mean over all ranks.

        Examples are counted since the previous call.
        """
        local, total = self._round.tolist()
        self._round.zero_()
        return local * self._comm.size / total if total else 1.0

    def _select_local(self, rows: Tensor) -> Tensor:
        """Return this rank's share of `rows`, the example indices of a global batch."""
        return torch.split(rows, split_proportionally(self._fractions.tolist(), len(rows)))[self._comm.rank]

    def _rebalance(self) -> None:
        """Resize each rank's share of a batch in proportion to its speed since the previous call."""
        speed = torch.tensor([self._examples / self._seconds if self._seconds > 0 else 0.0], dtype=torch.float64)
        speeds = torch.empty(self._comm.size, dtype=torch.float64)
        self._comm.allgather(speed, speeds)
        self._seconds, self._examples = 0.0, 0
        if bool((speeds > 0).all()):  # a backend without a clock reports no speeds
            self._fractions.copy_(speeds / speeds.sum())


def split_proportionally(parts: Sequence[float], examples: int) -> list[int]:
    """Divide a number of `examples` into integer counts of at least 1, proportional to the fractions `parts`.

    The remainder goes to the largest fractions.
    """
    counts = [max(1, int(part * examples)) for part in parts]
    while sum(counts) > examples:
        counts[counts.index(max(counts))] -= 1
    fastest = sorted(range(len(parts)), key=lambda rank: -parts[rank])
    for rank in fastest[: examples - sum(counts)]:
        counts[rank] += 1
    return counts
