"""Examples dealt out by speed: in every step each rank gets as many as it can compute while the others do.

The examples of a step are those that all ranks would have without this, in one row. They are cut anew where ranks are
found to be faster or slower:

    as they are        | 0 1 2 3 | 4 5 6 7 | 8 9 a b |
    rank 2 is slow     | 0 1 2 3 4 | 5 6 7 8 9 | a b |

So with gradients weighted by their examples, a step is the one that it would have been, but for roundings.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.data import sharding
from anabranch.errors import UsageError, flag
from anabranch.strategies.shard import rows_in, taken_each
from anabranch.strategies.task import Task
from anabranch.types import Batch


class Dealer:
    """Cuts the minibatches of all ranks for this one.

    Speeds are compared after 1, 2, 4, 8 … steps of an epoch.

    Args:
        task: of this rank. What each rank's part is belongs to its checkpoints.
        comm: who takes part.
    """

    def __init__(self, task: Task, comm: Communicator) -> None:
        if task.shard.ordered:
            raise UsageError(
                f"{flag('balance')} deals out any example to any worker, and a stream shows each its own part: leave "
                "it out."
            )
        self._task, self._comm = task, comm
        self._parts = torch.full((comm.size,), 1 / comm.size, dtype=torch.float64)
        task.keep("parts", self._parts)
        self._round = torch.zeros(2, dtype=torch.float64)  # this rank's examples since the last `weight`, and all
        task.keep("round", self._round)
        self._seconds, self._examples = 0.0, 0
        self._whole = 0  # examples of the step, on all ranks

    def batches(self) -> Iterator[Batch]:
        """This rank's minibatches of the task's epoch."""
        task, shard = self._task, self._task.shard
        rows, source = _rows(task), rows_in(task.epoch, shard.whole or shard.source)
        compared = 0
        for number, step in enumerate(rows):
            if number and number & (number - 1) == 0:
                self._compare()
                compared = number
            self._whole = len(step)
            yield next(iter(taken_each(source, [self._cut(step)], shard.dtype)))
        if len(rows) > compared:
            self._compare()

    @contextmanager
    def computing(self, batch: Batch) -> Iterator[None]:
        """While it lasts this rank computes `batch`, and its speed is taken."""
        began = self._comm.clock()
        yield
        self._seconds += self._comm.clock() - began
        self._examples += len(batch)
        self._round += torch.tensor([len(batch), self._whole])

    def weight(self) -> float:
        """What this rank's work since the last call counts for, in a mean over ranks."""
        own, whole = self._round.tolist()
        self._round.zero_()
        return own * self._comm.size / whole if whole else 1.0

    def _cut(self, rows: Tensor) -> Tensor:
        """This rank's part of a step's examples."""
        return torch.split(rows, shares(self._parts.tolist(), len(rows)))[self._comm.rank]

    def _compare(self) -> None:
        """Make parts of all ranks' speeds since the last time."""
        speed = torch.tensor([self._examples / self._seconds if self._seconds > 0 else 0.0], dtype=torch.float64)
        speeds = torch.empty(self._comm.size, dtype=torch.float64)
        self._comm.allgather(speed, speeds)
        self._seconds, self._examples = 0.0, 0
        if bool((speeds > 0).all()):  # a world without time has none to compare
            self._parts.copy_(speeds / speeds.sum())


def shares(parts: Sequence[float], examples: int) -> list[int]:
    """So many `examples` in these proportions, at least one each; what is left over goes to the fastest."""
    found = [max(1, int(part * examples)) for part in parts]
    while sum(found) > examples:
        found[found.index(max(found))] -= 1
    fastest = sorted(range(len(parts)), key=lambda rank: -parts[rank])
    for rank in fastest[: examples - sum(found)]:
        found[rank] += 1
    return found


def _rows(task: Task) -> list[Tensor]:
    """The examples of each step of the epoch, those of all ranks one after the other."""
    shard = task.shard
    size, seed, epoch = shard.size, shard.seed, task.epoch
    each = [
        [
            sharding.shard(shard.total, rank, size, seed)[positions]
            for positions in sharding.epoch_batches(shard.total, epoch, rank, size, seed, shard.batch_size)
        ]
        for rank in range(size)
    ]
    return [torch.cat(step) for step in zip(*each, strict=True)]
