"""The worker's interface to a parameter server, and the statistics of its pushes and fetches."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import Field, dataclass, field
from typing import Any, ClassVar, Protocol, Self

import torch
from torch import Tensor

from anabranch.comm.base import Request
from anabranch.objectives.factors import SufficientFactors

FINISHED, SIGNALLED = 1, 128  # stop codes; the signal number is added to SIGNALLED


class NumericRecord:
    """A mixin that converts a dataclass of int and float fields to and from a float64 tensor, for sending."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]

    def to_list(self) -> list[float]:
        """Return the field values as floats, in field order."""
        return [float(getattr(self, name)) for name in self.__dataclass_fields__]

    @classmethod
    def from_list(cls, values: Iterable[float]) -> Self:
        """Build an instance from its field values, in field order."""
        kinds = [field.type for field in cls.__dataclass_fields__.values()]
        return cls(*(value if kind is float else int(value) for kind, value in zip(kinds, values, strict=True)))

    def to_tensor(self) -> Tensor:
        """Return the field values as a one-dimensional float64 tensor."""
        return torch.tensor(self.to_list(), dtype=torch.float64)

    @classmethod
    def new_buffer(cls) -> Tensor:
        """Return a zeroed float64 receive buffer with one element per dataclass field."""
        return torch.zeros(len(cls.__dataclass_fields__), dtype=torch.float64)

    @classmethod
    def from_tensor(cls, x: Tensor) -> Self:
        """Build an instance from a tensor of its field values."""
        return cls.from_list(x.tolist())


@dataclass(frozen=True)
class PushInfo:
    """The metadata sent with a push: the worker's progress since its previous push.

    Attributes:
        examples: Number of examples whose gradients are in the push.
        loss: Loss summed over these examples.
        waiting: Seconds for which the worker was blocked on fetches and pushes.
        step_scale: Change of a weight per unit of the pushed tensor, such as the learning rate of SGD.
    """

    examples: int = 0
    loss: float = 0.0
    waiting: float = 0.0
    step_scale: float = 1.0


@dataclass(frozen=True)
class TaskStatus:
    """The global progress of asynchronous training, as last reported to a worker.

    Attributes:
        examples: Number of examples that all workers have processed since the start of the task.
        stop: Stop code: 0 to continue, `FINISHED`, or `SIGNALLED` plus a signal number.
        deaths: Number of failed workers.
        epoch: Number of completed epochs. Only used when a quorum ends the epochs.
    """

    examples: int = 0
    stop: int = 0
    deaths: int = 0
    epoch: int = 0


class Fetch(Request, Protocol):
    """A pending fetch of the parameters into a destination tensor."""

    versions: Sequence[int]
    """A lower bound on each fetched shard's version (its number of applied pushes). Valid after completion."""


class Transport(Protocol):
    """A worker's interface for fetching sharded parameters and pushing updates to them.

    The parameters form one flat vector of shape [P].

    Attributes:
        status: Last known progress of the task.
        staleness: Staleness histogram of this worker's pushes. Empty if the servers measure staleness.
        fetched_bytes: Total size of the parameters fetched so far.
        pushed_bytes: Total size of the updates pushed so far.
    """

    status: TaskStatus
    staleness: Counter[int]
    fetched_bytes: int
    pushed_bytes: int

    def start_fetch(self, out: Tensor, taken: int) -> Fetch:
        """Start fetching the global parameters into `out`.

        `taken` counts the examples that this worker has drawn. `out` has shape [P].
        """
        ...

    def start_push(
        self, x: Tensor, versions: Sequence[int], info: PushInfo, factors: Sequence[SufficientFactors] = ()
    ) -> Request:
        """Start pushing the update `x` to the parameter server.

        `versions` are the versions of the parameter shards from which it was computed. `x` has shape [P].

        `x` may be overwritten. Its sufficient `factors` may be sent in place of the corresponding slices.
        """
        ...

    def request_stop(self, stop_code: int) -> None:
        """Ask all workers to stop training, with `stop_code` as the reason."""
        ...


@dataclass
class WorkerTotals(NumericRecord):
    """One worker's totals of examples, fetches, pushes, bytes and time in a training phase.

    Attributes:
        computed: Number of examples whose gradients were computed.
        pushed: Number of examples whose gradients were pushed.
        fetches: Number of fetches of the full parameter vector.
        pushes: Number of pushes of a full gradient or weight delta.
        fetched_bytes: Total size of the fetches.
        pushed_bytes: Total size of the pushes.
        seconds: Time from the first fetch to the end of the last push, by the backend's clock.
        waiting: Part of `seconds` for which the worker was blocked on a fetch or a push.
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
    """The example counts and communication statistics of all workers in a training phase.

    Attributes:
        computed: Number of examples whose gradients were computed. For a failed worker, the last reported number of
            examples that it had drawn.
        pushed: Number of examples whose gradients were sent.
        applied: Number of examples whose gradients were applied to the parameters.
        lost: Number of examples that failed workers had drawn but not pushed.
        dead: Zero-based indices of the failed workers.
        staleness: Number of shard pushes with each staleness.
        totals: Sum of the statistics, including the times, of the workers that finished.
        left_out: Number of examples that these workers skipped because a quorum ended the epoch. None without a quorum.
        dead_servers: Ranks of the failed servers. None if the task cannot survive a server failure.
    """

    computed: int = 0
    pushed: int = 0
    applied: int = 0
    lost: int = 0
    dead: list[int] = field(default_factory=list)
    staleness: Counter[int] = field(default_factory=Counter)
    totals: WorkerTotals = field(default_factory=WorkerTotals)
    left_out: int | None = None
    dead_servers: list[int] | None = None

    def as_json(self, workers: int) -> dict[str, Any]:
        """Return the totals, rates and staleness histogram in the format of the run summary."""
        totals, alive = self.totals, workers - len(self.dead)
        seconds = totals.seconds / alive if alive else 0.0
        examples = {"computed": self.computed, "pushed": self.pushed, "applied": self.applied, "lost": self.lost}
        return {
            "examples": examples | ({} if self.left_out is None else {"left_out": self.left_out}),
            "dead_workers": self.dead,
            **({} if self.dead_servers is None else {"dead_servers": self.dead_servers}),
            "fetches": totals.fetches,
            "pushes": totals.pushes,
            "fetches_per_second": _rate(totals.fetches, seconds),
            "pushes_per_second": _rate(totals.pushes, seconds),
            "bytes_per_second": _rate(totals.fetched_bytes + totals.pushed_bytes, seconds),
            "waiting": round(totals.waiting / totals.seconds, 6) if totals.seconds else None,
            "staleness": {str(age): self.staleness[age] for age in sorted(self.staleness)},
            "mean_staleness": histogram_mean(self.staleness),
        }


def combine_traffic(worker_totals: Iterable[WorkerTotals], staleness: Iterable[Counter[int]]) -> Traffic:
    """Combine per-worker statistics and staleness histograms, assuming that no worker failed and no push was lost."""
    traffic = Traffic(totals=sum_worker_totals(worker_totals))
    for histogram in staleness:
        traffic.staleness.update(histogram)
    traffic.computed, traffic.pushed = traffic.totals.computed, traffic.totals.pushed
    traffic.applied = traffic.totals.pushed
    return traffic


def sum_worker_totals(worker_totals: Iterable[WorkerTotals]) -> WorkerTotals:
    """Return the field-by-field sum of the workers' statistics."""
    columns = zip(*(totals.to_list() for totals in worker_totals), strict=True)
    sums = [sum(column) for column in columns]
    return WorkerTotals.from_list(sums) if sums else WorkerTotals()


def histogram_mean(histogram: Counter[int]) -> float | None:
    """Return the mean of a histogram that maps values to counts, or None if it is empty."""
    pushes = histogram.total()
    return round(sum(age * count for age, count in histogram.items()) / pushes, 6) if pushes else None


def _rate(amount: float, seconds: float) -> float | None:
    return round(amount / seconds, 3) if seconds else None
