"""Load balancing: each step's examples are divided among the ranks in proportion to their speed.

A step uses the same examples as without balancing. They are concatenated, and split again by the measured speeds:

    equal speeds       | 0 1 2 3 | 4 5 6 7 | 8 9 a b |
    rank 2 is slow     | 0 1 2 3 4 | 5 6 7 8 9 | a b |

Gradients are weighted by their number of examples, so the update is unchanged up to rounding.

If the workers split their batches, all draw the batches of one worker, and the balancer only moves their shares. Local
steps then get the factor on the learning rate of `rate_factor.py`.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, get_untimed
from anabranch.data import sharding
from anabranch.data.wrapped_rows import get_epoch_rows, has_computed_order
from anabranch.errors import UsageError, flag
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.strategies.runtime.shard import StepMap
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.rate_factor import RateFactor, compute_norm
from anabranch.types import Batch
from anabranch.utils.shares import LEAST_GAIN, Parts, count_pieces, divide_by_speeds

_FIRST_COMPARISONS = (4, 8, 16)
_COMPARISON_STEPS = 32


class LoadBalancer:
    """A load balancer that sizes each rank's minibatches in proportion to its measured speed.

    Speeds are compared after 1, 2, 4, 8 … steps of an epoch. With split batches, they are compared after 4, 8 and 16
    steps of the task, and then after every 32.

    Args:
        task: This rank's task. The fraction of each rank is saved in its checkpoints.
        comm: Communicator of the workers.

    Attributes:
        rate_factor: The factor on the learning rate of local steps on split batches, and otherwise None.
    """

    def __init__(self, task: Task, comm: Communicator) -> None:
        self._share: BatchShare | None = task.shard.share
        if task.shard.ordered and not self._share:
            raise UsageError(
                f"{flag('balance')} needs random access to the data, but the dataset is a stream. Remove "
                f"{flag('balance')}."
            )
        self._task, self._comm = task, comm
        size = comm.size
        self._fractions = torch.full((size,), 1 / size, dtype=torch.float64)
        task.keep("parts", self._fractions, scope="replicated")
        self._round = torch.zeros(2, dtype=torch.float64)  # local and global examples since the last `weight` call
        task.keep("round", self._round)
        self._seconds, self._examples = 0.0, 0.0
        self._step_examples = 0  # examples in the current step, over all ranks
        self.rate_factor: float | None = None
        if self._share:
            self._factor = RateFactor()
            self._timing = torch.zeros(2, dtype=torch.float64)  # seconds and examples, as comparisons span epochs
            task.keep("rate factor of workers", self._factor.state, scope="replicated")
            task.keep("timing", self._timing)
            if self._share.unit > 1:
                parts = torch.tensor([self._share.parts.value], device="cpu")
                get_untimed(comm).allreduce(parts, "max")
                self._share.job_parts = Parts(int(parts))
            self._move_share(self._share)

    @classmethod
    def create(cls, task: Task, comm: Communicator, *, is_requested: bool) -> "LoadBalancer | None":
        """Return a balancer for several workers, if one `is_requested` or if they split their batches."""
        is_split = getattr(task.shard, "share", None)  # A user's own loop has no real shard.
        return cls(task, comm) if comm.size > 1 and (is_split or is_requested) else None

    def batches(self, own: Iterator[Batch] | None = None) -> Iterator[Batch]:
        """Yield this rank's minibatches for the current epoch, sized in proportion to its measured speed.

        With split batches, those are the task's `own`.
        """
        return self._iter_shares(own, self._share) if self._share and own else self._iter_joint_batches()

    def _iter_shares(self, batches: Iterator[Batch], share: BatchShare) -> Iterator[Batch]:
        task = self._task
        for batch in batches:
            self._step_examples = task.shard.count_examples(StepMap.for_shard(task.shard).locate(task.steps)[1])
            yield batch
            # A checkpoint after this step must have the shares of the next.
            if task.steps in _FIRST_COMPARISONS or task.steps % _COMPARISON_STEPS == 0:
                self._compare_shares(share)

    def _iter_joint_batches(self) -> Iterator[Batch]:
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
        examples: float = len(batch)
        if self._share:
            if (weights := self._task.objective.weights).is_cuda:  # The host has only queued the work.
                torch.cuda.current_stream(weights.device).synchronize()
            self._timing += self._timing.new_tensor([self._comm.clock() - began, examples])
            examples = self._share.weigh(self._step_examples)  # A rank without a part repeats another's example.
        else:
            self._seconds += self._comm.clock() - began
            self._examples += examples
        self._round += self._round.new_tensor([examples, self._step_examples])

    def average(self, update: Tensor, take_mean: Callable[[Tensor], None]) -> None:
        """Replace this rank's `update` [P] by the mean of all, in which each counts by its examples. Collective."""
        weight = self.weight()
        if not self._share:
            take_mean(update.mul_(weight))
            return
        squares = torch.tensor([weight * compute_norm(update) ** 2], dtype=torch.float64)
        self._comm.allreduce(squares, "mean")
        take_mean(update.mul_(weight))
        self._factor.add_round(float(squares), compute_norm(update) ** 2)
        self.rate_factor = self._factor.compute(self._share.fraction)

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

    def _gather_speeds(self, seconds: float, examples: float) -> Tensor | None:
        """Return each rank's fraction of the total speed, or None on a backend without a clock. Collective."""
        speed = torch.tensor([examples / seconds if seconds > 0 else 0.0], dtype=torch.float64)
        speeds = torch.empty(self._comm.size, dtype=torch.float64)
        self._comm.allgather(speed, speeds)
        return speeds / speeds.sum() if bool((speeds > 0).all()) else None

    def _rebalance(self) -> None:
        """Resize each rank's share of a batch in proportion to its speed since the previous call."""
        speeds = self._gather_speeds(self._seconds, self._examples)
        self._seconds, self._examples = 0.0, 0
        if speeds is not None:
            self._fractions.copy_(speeds)

    def _compare_shares(self, share: BatchShare) -> None:
        """Move the shares of split batches, if that would clearly shorten the longest step. Collective."""
        seconds, examples = self._timing.tolist()
        self._timing.zero_()
        if (speeds := self._gather_speeds(seconds, examples)) is None:
            return
        present, proposed = (torch.tensor(self._count(share, each)) / speeds for each in (self._fractions, speeds))
        if present.max() > LEAST_GAIN * proposed.max():
            self._fractions.copy_(speeds)
            self._move_share(share)

    def _count(self, share: BatchShare, fractions: Tensor) -> list[int]:
        pieces = count_pieces(share.batch, len(fractions), share.least)
        microbatches = share.batch // share.unit
        if share.job_parts is Parts.DIFFERENT and microbatches >= len(fractions):
            return [share.unit * count for count in divide_by_speeds(microbatches, fractions.tolist())]
        return divide_by_speeds(share.batch, fractions.tolist(), pieces)

    def _move_share(self, share: BatchShare) -> None:
        counts = self._count(share, self._fractions)
        start = sum(counts[: self._comm.rank])
        share.positions = range(start, start + counts[self._comm.rank])
        share.is_whole = all(count % share.unit == 0 for count in counts)
        self.rate_factor = self._factor.compute(share.fraction)


def split_proportionally(parts: Sequence[float], examples: int) -> list[int]:
    """Divide a number of `examples` into integer counts of at least 1, proportional to the fractions `parts`."""
    return divide_by_speeds(examples, parts)
