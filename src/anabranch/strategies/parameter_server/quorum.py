"""Quorum-based epochs: an epoch ends once a given fraction of the workers has made one pass over its data.

This follows Chilimbi, Suzue, Apacible & Kalyanaraman 2014, "Project Adam: building an efficient and scalable deep
learning training system", where an epoch ends when 75% of the model replicas have finished. Skipping the stragglers'
remaining examples is harmless because the data is reshuffled in every epoch, so the skipped examples are random.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from anabranch.data.sharding import shard_length
from anabranch.errors import UsageError, flag
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.parameter_server.shard_server import Worker
from anabranch.strategies.parameter_server.transport import Transport
from anabranch.strategies.runtime.shard import Shard
from anabranch.strategies.runtime.task import Task
from anabranch.types import Batch
from anabranch.utils.fields import option

LEFT_OUT = "examples left out"
"""The key of the per-epoch metric that counts the examples skipped by stragglers."""
_ROUNDING = 1e-9  # without it, floating-point error makes ceil(0.55 * 100) equal 56


def quorum_option(default: float | None = None) -> Any:
    """Return the dataclass field for the `quorum` option of an asynchronous strategy."""
    return option(
        default,
        "end an epoch when this fraction of the workers has made one pass over its data; requires server ranks. "
        "Without it, an epoch ends when all workers together have processed as many examples as the training set has",
        default_text="none" if default is None else f"{default:g}",
        metavar="FRACTION",
        above=0,
        most=1,
    )


def check_quorum(fraction: float | None, hosting: Hosting) -> None:
    """Raise `UsageError` if a quorum is requested without server ranks."""
    if fraction is not None and hosting.kind != "ranks":
        raise UsageError(
            f"{flag('quorum')} {fraction:g} requires a server rank to announce the end of each epoch, but "
            f"{flag('server')} {hosting} has none. Use {flag('server')} ranks:1."
        )


class Quorum:
    """A tracker that ends an epoch once enough workers have finished their data.

    Args:
        fraction: Fraction of the surviving workers that must finish. The resulting count is rounded up.
        workers: Surviving workers.
        lengths: Function that maps the indices of the surviving workers to each one's number of examples per epoch.
    """

    def __init__(
        self, fraction: float, workers: Iterable[Worker], lengths: Callable[[Collection[int]], Mapping[int, int]]
    ) -> None:
        self._fraction, self._lengths = fraction, lengths
        self._survivors = {worker.number: worker for worker in workers}
        self._finished = set[int]()
        self._start_epoch()

    @property
    def needed(self) -> int:
        """The number of workers that must finish to end the epoch."""
        return max(1, math.ceil(self._fraction * len(self._survivors) - _ROUNDING))

    @property
    def reached(self) -> bool:
        """Whether enough workers have finished to end the epoch."""
        return len(self._finished) >= self.needed

    def record_pass_end(self, number: int) -> None:
        """Record that the worker with index `number` has pushed all its examples for this epoch."""
        self._finished.add(number)

    def record_failure(self, number: int) -> None:
        """Remove the failed worker with index `number` from the quorum."""
        self._survivors.pop(number, None)
        self._finished.discard(number)

    def end_epoch(self) -> int:
        """Start the next epoch, and return how many examples slow workers skipped in the one that ended.

        These are the examples that surviving workers had not pushed.
        """
        skipped = 0
        for number in self._survivors.keys() - self._finished:
            pushed = self._survivors[number].applied - self._applied_at_start[number]
            skipped += max(self._expected[number] - pushed, 0)
        self._finished.clear()
        self._start_epoch()
        return skipped

    def state_dict(self) -> list[tuple[int, int]]:
        """Return the state that another server needs to take over this quorum tracker.

        It is a pair (worker index, examples applied before this epoch) for each surviving worker.
        """
        return [(number, self._applied_at_start[number]) for number in self._survivors]

    def load_state_dict(self, state: Iterable[tuple[int, int]]) -> None:
        """Restore this quorum tracker from another server's `state_dict`.

        Waiting workers report again that they have finished.
        """
        before = dict(state)
        for number in self._survivors.keys() - before.keys():
            self.record_failure(number)
        self._start_epoch()
        self._applied_at_start = before

    def _start_epoch(self) -> None:
        self._expected = self._lengths(self._survivors)
        self._applied_at_start = {number: worker.applied for number, worker in self._survivors.items()}


def compute_pass_lengths(total: int, size: int, alive: Collection[int], *, reassign: bool) -> dict[int, int]:
    """Return how many examples each surviving worker processes per epoch.

    The `total` examples were originally divided among `size` workers.

    With `reassign`, the examples of failed workers are divided among the survivors in the same way as in `Shard`.
    """
    lengths = {number: shard_length(total, number, size) for number in sorted(alive)}
    for dead in set(range(size)) - lengths.keys() if reassign else ():
        for position, number in enumerate(lengths):
            lengths[number] += len(range(position, shard_length(total, dead, size), len(lengths)))
    return lengths


def build_quorum(fraction: float | None, workers: Iterable[Worker], shard: Shard, *, reassign: bool) -> Quorum | None:
    """Build the tracker that ends an epoch once a `fraction` of the `workers` have finished their data.

    The result is None if `fraction` is None.

    `shard` supplies the size of the dataset and the number of workers.
    """
    if fraction is None:
        return None
    return Quorum(fraction, workers, partial(compute_pass_lengths, shard.total, shard.size, reassign=reassign))


class QuorumBatches:
    """A worker's batch source that makes at most one pass over its data per epoch, then waits for other workers.

    It is used when a quorum of workers ends the epochs.

    Args:
        task: This rank's task.
        transport: Connection to the servers, whose status reports the end of an epoch.
        wait_for_epoch_end: Callback that blocks until the given epoch has ended. Called after a complete pass.

    Attributes:
        left_out: Number of examples that this worker skipped because the epoch ended first.
        at_end: Whether the current batch is the last of its pass, after which the worker blocks.
    """

    def __init__(self, task: Task, transport: Transport, wait_for_epoch_end: Callable[[int], None]) -> None:
        self._task, self._transport, self._wait_for_epoch_end = task, transport, wait_for_epoch_end
        self.left_out, self.at_end = 0, False

    def batches(self, warm_start: int) -> Iterator[tuple[int, Batch]]:
        """Yield (index, batch) pairs until training stops.

        The index restarts at 0 after each wait for the end of an epoch.

        Warm-start batches come before the first pass, until `warm_start` examples have been processed.
        """
        if warm_start:
            for number, batch in enumerate(self._task.passes()):
                yield number, batch
                if self._transport.status.stop or self._transport.status.examples >= warm_start:
                    break
        number, epoch = 0, self._task.epoch
        while not self._transport.status.stop:
            remaining = len(self._task.shard)
            for batch in self._task.iter_pass(epoch):
                remaining -= len(batch)
                self.at_end = remaining == 0
                yield number, batch
                number += 1
                if self._has_ended(epoch):
                    break
            else:
                self._wait_for_epoch_end(epoch)
                number = 0
            if (current_epoch := self._transport.status.epoch) > epoch:
                self.left_out += remaining + (current_epoch - epoch - 1) * len(self._task.shard)
                epoch = current_epoch

    def _has_ended(self, epoch: int) -> bool:
        status = self._transport.status
        return status.epoch > epoch or bool(status.stop)
