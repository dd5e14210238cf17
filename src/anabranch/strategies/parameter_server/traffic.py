"""What asynchronous work came to: whose gradients were used, how old they were, what was moved, who waited."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from anabranch.strategies.parameter_server.transport import Numbers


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
