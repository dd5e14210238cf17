"""The quorum that ends an epoch: a part of the workers, each of which goes over its own examples once.

Chilimbi, Suzue, Apacible & Kalyanaraman 2014, "Project Adam: building an efficient and scalable deep learning training
system": an epoch ends for all when 75 % of the model replicas have finished theirs. What is left out does no harm
there, for it is chosen by chance: every epoch has an order of its own.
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
from anabranch.strategies.shard import Shard
from anabranch.strategies.task import Task
from anabranch.types import Batch
from anabranch.utils.fields import option

LEFT_OUT = "examples left out"
"""The name of an epoch's figure."""
_ROUNDING = 1e-9  # 0.55 of 100 workers are 55, and not the 56 that binary fractions make of it


def quorum_option(default: float | None = None) -> Any:
    """The field `quorum` of a strategy whose workers go at their own pace."""
    return option(
        default,
        "the part of the workers that ends an epoch for all when each of it has gone over its own examples; with "
        "server ranks. Without it an epoch is as many examples as there are, whoever uses them",
        usual="none" if default is None else f"{default:g}",
        metavar="PART",
        above=0,
        most=1,
    )


def check_quorum(part: float | None, hosting: Hosting) -> None:
    """Refuse a quorum where nobody can wait for it."""
    if part is not None and hosting.kind != "ranks":
        raise UsageError(
            f"{flag('quorum')} {part:g} needs a rank that tells workers when an epoch ends, which {flag('server')} "
            f"{hosting} has not: use {flag('server')} ranks:1."
        )


class Quorum:
    """Which workers have finished their pass, whether that ends the epoch, and what is left out of it.

    Args:
        part: of the living workers that ends an epoch, rounded up.
        workers: those that live.
        lengths: how many examples the pass of each worker has, by its number, when those of these numbers live.
    """

    def __init__(
        self, part: float, workers: Iterable[Worker], lengths: Callable[[Collection[int]], Mapping[int, int]]
    ) -> None:
        self._part, self._lengths = part, lengths
        self._living = {worker.number: worker for worker in workers}
        self._finished = set[int]()
        self._begin()

    @property
    def needed(self) -> int:
        """How many workers must have finished."""
        return max(1, math.ceil(self._part * len(self._living) - _ROUNDING))

    @property
    def reached(self) -> bool:
        """Whether so many have."""
        return len(self._finished) >= self.needed

    def finished(self, number: int) -> None:
        """The worker of this number has pushed all of its pass."""
        self._finished.add(number)

    def died(self, number: int) -> None:
        """It is neither counted nor waited for any more."""
        self._living.pop(number, None)
        self._finished.discard(number)

    def end(self) -> int:
        """End the epoch; how many examples the living had not pushed by now."""
        left = 0
        for number in self._living.keys() - self._finished:
            pushed = self._living[number].applied - self._before[number]
            left += max(self._due[number] - pushed, 0)
        self._finished.clear()
        self._begin()
        return left

    def account(self) -> list[tuple[int, int]]:
        """What each living worker had pushed when the epoch began, by its number."""
        return [(number, self._before[number]) for number in self._living]

    def succeed(self, account: Iterable[tuple[int, int]]) -> None:
        """Go on from there; whoever waits will say so again."""
        before = dict(account)
        for number in self._living.keys() - before.keys():
            self.died(number)
        self._begin()
        self._before = before

    def _begin(self) -> None:
        self._due = self._lengths(self._living)
        self._before = {number: worker.applied for number, worker in self._living.items()}


def pass_lengths(total: int, size: int, alive: Collection[int], *, reassign: bool) -> dict[int, int]:
    """How many of `total` examples each worker has of those `alive`, out of `size`.

    With `reassign` they have those of the dead, too, shared out as `Shard.adopting` does.
    """
    found = {number: shard_length(total, number, size) for number in sorted(alive)}
    for dead in set(range(size)) - found.keys() if reassign else ():
        for place, number in enumerate(found):
            found[number] += len(range(place, shard_length(total, dead, size), len(found)))
    return found


def quorum_of(part: float | None, workers: Iterable[Worker], shard: Shard, *, reassign: bool) -> Quorum | None:
    """That of the `workers` who share the examples of which a `shard` tells; None where no quorum ends epochs."""
    if part is None:
        return None
    return Quorum(part, workers, partial(pass_lengths, shard.total, shard.size, reassign=reassign))


class Passes:
    """One worker's passes.

    Args:
        task: of this rank.
        way: hears when an epoch has ended.
        stand_still: called with the number of an epoch whose pass is finished; returns when the epoch has ended.

    Attributes:
        left_out: examples of its passes that this worker has not used, for the epochs had ended.
        at_end: whether the batch at hand is the last of its pass, after which the worker stands still.
    """

    def __init__(self, task: Task, way: Transport, stand_still: Callable[[int], None]) -> None:
        self._task, self._way, self._stand_still = task, way, stand_still
        self.left_out, self.at_end = 0, False

    def batches(self, alone: int) -> Iterator[tuple[int, Batch]]:
        """Numbered batches until the task ends; the numbers begin with 0 again after each time of standing still.

        Before the first pass come as many as it takes until `alone` examples are used.
        """
        if alone:
            for number, batch in enumerate(self._task.passes()):
                yield number, batch
                if self._way.status.stop or self._way.status.examples >= alone:
                    break
        number, epoch = 0, self._task.epoch
        while not self._way.status.stop:
            left = len(self._task.shard)
            for batch in self._task.one_pass(epoch):
                left -= len(batch)
                self.at_end = left == 0
                yield number, batch
                number += 1
                if self._has_ended(epoch):
                    break
            else:
                self._stand_still(epoch)
                number = 0
            if (now := self._way.status.epoch) > epoch:
                self.left_out += left + (now - epoch - 1) * len(self._task.shard)
                epoch = now

    def _has_ended(self, epoch: int) -> bool:
        status = self._way.status
        return status.epoch > epoch or bool(status.stop)
