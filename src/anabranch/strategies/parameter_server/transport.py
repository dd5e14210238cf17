"""The worker's interface to a parameter server, and the statistics of its pushes and fetches."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import Field, dataclass, field
from typing import Any, ClassVar, Protocol, Self

import torch
from torch import Tensor

from anabranch.comm.base import Request
from anabranch.objectives.factors import SufficientFactors

FINISHED, SIGNALLED = 1, 128  # why work stops: the second with a signal's number added to it


class Numbers:
    """For dataclasses whose fields are of the types int and float."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]

    def numbers(self) -> list[float]:
        """In the order of the fields."""
        return [float(getattr(self, name)) for name in self.__dataclass_fields__]

    @classmethod
    def of(cls, numbers: Iterable[float]) -> Self:
        """What `numbers()` gave."""
        kinds = [field.type for field in cls.__dataclass_fields__.values()]
        return cls(*(value if kind is float else int(value) for kind, value in zip(kinds, numbers, strict=True)))

    def tensor(self) -> Tensor:
        """[fields] float64."""
        return torch.tensor(self.numbers(), dtype=torch.float64)

    @classmethod
    def room(cls) -> Tensor:
        """Memory for one."""
        return torch.zeros(len(cls.__dataclass_fields__), dtype=torch.float64)

    @classmethod
    def read(cls, x: Tensor) -> Self:
        """What `tensor()` gave."""
        return cls.of(x.tolist())


@dataclass(frozen=True)
class PushInfo:
    """What a worker has done since its last note: it rides on a push.

    Attributes:
        examples: whose gradients are in the push.
        loss: summed over them.
        waiting: seconds in which the worker has stood still for fetches and pushes.
        worth: how long a step what is pushed is for each 1 in it.
    """

    examples: int = 0
    loss: float = 0.0
    waiting: float = 0.0
    worth: float = 1.0


@dataclass(frozen=True)
class TaskStatus:
    """What a worker was last told.

    Attributes:
        examples: that all workers have used since the task began.
        stop: 0: go on; FINISHED; or SIGNALLED and the number of a signal. Not 0 means to stop.
        deaths: how many workers have died.
        epoch: how many epochs have ended, where a quorum ends them.
    """

    examples: int = 0
    stop: int = 0
    deaths: int = 0
    epoch: int = 0


class Fetch(Request, Protocol):
    """Parameters on their way into the tensor that was given."""

    versions: Sequence[int]
    """Of each shard, once it is done: how many pushes it had seen, at least."""


class Transport(Protocol):
    """The way to the shards of one task's parameters [P].

    Attributes:
        status: of the task, as it was last told.
        staleness: of this worker's pushes, where only the worker can know it.
        fetched_bytes: of parameters, so far.
        pushed_bytes: of what was pushed.
    """

    status: TaskStatus
    staleness: Counter[int]
    fetched_bytes: int
    pushed_bytes: int

    def start_fetch(self, out: Tensor, taken: int) -> Fetch:
        """Get the parameters into `out` [P]; `taken` are the examples that this worker has begun so far."""
        ...

    def start_push(
        self, x: Tensor, versions: Sequence[int], note: PushInfo, factors: Sequence[SufficientFactors] = ()
    ) -> Request:
        """Push `x` [P], computed from shards of these `versions`. The contents of `x` are used up.

        Its `factors` may travel in place of a part of it.
        """
        ...

    def wish(self, why: int) -> None:
        """Ask that all stop, for the reason `why`."""
        ...


# What asynchronous work came to: whose gradients were used, how old they were, what was moved, who waited.


@dataclass
class WorkerTotals(Numbers):
    """What one worker did in a task, in its own words.

    Attributes:
        computed: examples through the gradient.
        pushed: examples whose gradients were pushed.
        fetches: of all the parameters.
        pushes: of a gradient or difference of all the parameters.
        fetched_bytes: taken.
        pushed_bytes: given.
        seconds: from its first fetch to the end of its last push, by the world's clock.
        waiting: seconds of these in which it stood still for a fetch or a push.
    """

    computed: int = 0
    pushed: int = 0
    fetches: int = 0
    pushes: int = 0
    fetched_bytes: int = 0
    pushed_bytes: int = 0
    seconds: float = 0.0
    waiting: float = 0.0


@dataclass
class Traffic:
    """All that the workers of a task did.

    Attributes:
        computed: examples through the gradient; of a dead worker those that it had begun, as far as it was heard.
        pushed: examples whose gradients were sent.
        applied: examples whose gradients have reached the parameters.
        lost: examples that a worker had begun when it died.
        dead: workers that died, counted from 0.
        staleness: how many pushes of a shard came so many versions after the one that they were computed from.
        labour: of those workers that came to the end, added up; `seconds` and `waiting` too.
        left_out: examples that those workers have not used, for a quorum had ended the epochs; None without one.
        dead_servers: that the task went on without, by their ranks; None where it could not have.
    """

    computed: int = 0
    pushed: int = 0
    applied: int = 0
    lost: int = 0
    dead: list[int] = field(default_factory=list)
    staleness: Counter[int] = field(default_factory=Counter)
    labour: WorkerTotals = field(default_factory=WorkerTotals)
    left_out: int | None = None
    dead_servers: list[int] | None = None

    def as_json(self, workers: int) -> dict[str, Any]:
        """For the record: sums, rates and the histogram."""
        work, alive = self.labour, workers - len(self.dead)
        seconds = work.seconds / alive if alive else 0.0
        examples = {"computed": self.computed, "pushed": self.pushed, "applied": self.applied, "lost": self.lost}
        return {
            "examples": examples | ({} if self.left_out is None else {"left_out": self.left_out}),
            "dead_workers": self.dead,
            **({} if self.dead_servers is None else {"dead_servers": self.dead_servers}),
            "fetches": work.fetches,
            "pushes": work.pushes,
            "fetches_per_second": _rate(work.fetches, seconds),
            "pushes_per_second": _rate(work.pushes, seconds),
            "bytes_per_second": _rate(work.fetched_bytes + work.pushed_bytes, seconds),
            "waiting": round(work.waiting / work.seconds, 6) if work.seconds else None,
            "staleness": {str(age): self.staleness[age] for age in sorted(self.staleness)},
            "mean_staleness": mean(self.staleness),
        }


def gathered(labours: Iterable[WorkerTotals], staleness: Iterable[Counter[int]]) -> Traffic:
    """What workers did of whom none died and nothing was lost."""
    total = Traffic(labour=added(labours))
    for histogram in staleness:
        total.staleness.update(histogram)
    total.computed, total.pushed = total.labour.computed, total.labour.pushed
    total.applied = total.labour.pushed
    return total


def added(labours: Iterable[WorkerTotals]) -> WorkerTotals:
    """The sums, field by field."""
    columns = zip(*(labour.numbers() for labour in labours), strict=True)
    sums = [sum(column) for column in columns]
    return WorkerTotals.of(sums) if sums else WorkerTotals()


def mean(histogram: Counter[int]) -> float | None:
    """Of what the histogram counts; None where it is empty."""
    pushes = histogram.total()
    return round(sum(age * times for age, times in histogram.items()) / pushes, 6) if pushes else None


def _rate(amount: float, seconds: float) -> float | None:
    return round(amount / seconds, 3) if seconds else None
