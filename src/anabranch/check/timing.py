"""The steps that time a whole batch, and the largest share of two and of four equal machines."""

import statistics
import time
from collections.abc import Sequence

from anabranch.check.requests import Outcome, Request, Steps, TakeStep
from anabranch.hosted.check_report import TimedShare
from anabranch.sites import REGULAR, Arrival, SiteProcesses, plan_division
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.utils.shares import Parts

MACHINES = (1, 2, 4)
_ROUNDS = range(3, 10)
_ENOUGH_SECONDS = 25.0


class Timer:
    """The times of a loop that can `take` steps on its `share`. The methods are collective over the `processes`.

    Attributes:
        rounds: The number of complete rounds, in each of which every share has had one step.
    """

    def __init__(self, take: TakeStep, share: BatchShare, processes: SiteProcesses) -> None:
        self._take = take
        self._share = share
        self._processes = processes
        self._outcomes = dict[tuple[int, ...], list[Outcome]]()  # by the counts of all machines
        self._start = 0
        self._seconds = 0.0
        self.rounds = 0

    def wants_round(self) -> bool:
        """Return whether another round is worth its time."""
        is_late = self.rounds >= _ROUNDS.start and self._processes.any(self._seconds > _ENOUGH_SECONDS)
        return self.rounds < _ROUNDS.stop and not is_late

    def take_round(self, rule: Parts) -> Steps[None]:
        """Time one step on each share. A user's own loop weights its part by the `rule`."""
        began = time.monotonic()
        outcomes = {}
        for counts in dict.fromkeys(divide_equally(self._share, machines) for machines in MACHINES):
            outcomes[counts] = yield from self._take(counts, 0, Request(self._start, rule=rule))
        if outcomes.keys() != self._outcomes.keys():  # The check has since found that microbatches must stay whole.
            self._outcomes = {counts: [] for counts in outcomes}
            self.rounds = 0
        for counts, outcome in outcomes.items():  # The loop may end within a round, which then does not count.
            self._outcomes[counts].append(outcome)
        self._start += outcome.batches
        self._seconds += time.monotonic() - began
        self.rounds += 1

    def list_shares(self) -> tuple[TimedShare, ...]:
        """Return the typical step of each number of machines, or nothing without a complete round."""
        divisions = [divide_equally(self._share, machines) for machines in MACHINES]
        if not all(counts in self._outcomes for counts in divisions):
            return ()
        whole_seconds = [each.seconds for each in self._outcomes[divisions[0]]]
        shares = []
        for machines, counts in zip(MACHINES, divisions, strict=True):
            outcomes = self._outcomes[counts]
            seconds = summarize_share([each.seconds for each in outcomes], whole_seconds, counts[0] / sum(counts))
            overlap = statistics.median(each.overlap_seconds for each in outcomes)
            shares.append(TimedShare(machines, len(counts), seconds, overlap))
        return tuple(shares)


def divide_equally(share: BatchShare, machines: int) -> tuple[int, ...]:
    """Return the counts that a job would give that many equal `machines` of the batch of `share`, the largest first."""
    arrivals = {str(number): Arrival(0, REGULAR, 1, parts=share.parts.value) for number in range(machines)}
    counts = plan_division(share.batch, arrivals, share.least, share.unit).counts.values()
    return tuple(sorted(filter(None, counts), reverse=True))


def summarize_share(seconds: Sequence[float], batch_seconds: Sequence[float], fraction: float) -> float:
    """Return the typical one of the `seconds` for that `fraction` of a batch, which took `batch_seconds` beside each.

    A machine's speed drifts, so only the times of one round compare. Noise and caches can make a share faster than its
    fraction, which is not worth a promise.

    Example:
        >>> summarize_share([1.2, 2.4, 1.5], [2.0, 4.0, 2.0], 0.5), summarize_share([0.9], [2.0], 0.5)
        (1.2, 1.0)
    """
    ratios = [share / batch for share, batch in zip(seconds, batch_seconds, strict=True)]
    return statistics.median(batch_seconds) * max(fraction, statistics.median(ratios))
