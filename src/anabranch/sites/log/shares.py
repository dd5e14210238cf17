"""The division of each batch among the sites of a job that splits its batches. All functions are pure.

Every site derives the same counts from a committed round, in which each has reported its present count n and its time
for a step. That time is c (k + n), where the fixed part of a step costs as much as k examples. A site learns k when its
count changes much. Counts follow the examples per second, which over a few rounds makes all steps equally long whatever
k is. But they change only if the longest step would become clearly shorter, and that depends on k.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from anabranch.sites.log.step_clock import TELLING_CHANGE
from anabranch.sites.log.verdicts import Arrival
from anabranch.utils.shares import LEAST_GAIN, count_pieces, divide_by_speeds

_JITTER = 0.5  # over the number of timed steps, this is the further gain that a change needs
_NO_LOSS = 1.02  # Equal counts learn best, so they may take this much longer.
_CLEAR_IMBALANCE = 1.5  # A change of speed may have spoiled k, so it cannot excuse such a difference.
_SHORT_STEP_SECONDS = 0.1  # Nearly all of such a step may be fixed, and it costs little to find out.


class StepCost(NamedTuple):
    """The time of a site's steps: `seconds` for each example, and for as many more as are `fixed`."""

    seconds: float
    fixed: float

    def predict(self, examples: float) -> float:
        """Return the seconds of a step on that many `examples`."""
        return self.seconds * (self.fixed + examples)


def fit_costs(arrivals: Mapping[str, Arrival]) -> dict[str, StepCost]:
    """Return the cost of each site that has timed its present count. One that lacks k takes that of the others."""
    mean_fixed = statistics.fmean([x.fixed_examples for x in arrivals.values() if x.fixed_examples > 0] or [0.0])
    costs = {}
    for site, arrival in arrivals.items():
        if arrival.batch >= 1 and arrival.step_seconds > 0:
            fixed = arrival.fixed_examples if arrival.fixed_examples > 0 else mean_fixed
            costs[site] = StepCost(arrival.step_seconds / (fixed + arrival.batch), fixed)
    return costs


def predict_balanced_step(batch: float, costs: Sequence[StepCost]) -> float:
    """Return the seconds of a step in which sites with these `costs` divide `batch` examples perfectly."""
    return (batch + sum(cost.fixed for cost in costs)) / sum(1 / cost.seconds for cost in costs)


def divide_equally(batch: int, sites: Sequence[str], least: int = 1) -> dict[str, int]:
    """Return the examples of each of the `sites`, whose speeds are not known. See `divide_batch`."""
    return _divide(batch, dict.fromkeys(sites, 1.0), least)


def divide_batch(batch: int, arrivals: Mapping[str, Arrival], least: int = 1) -> dict[str, int]:
    """Return the examples that each site takes in a step after a round.

    Args:
        batch: The examples of all sites together.
        arrivals: Those of the round, by site. A time of 0 is one that the site has yet to measure.
        least: The fewest examples that a site can train on. If the batch is too small, the newest sites get none.

    Example:
        >>> slow, fast = (Arrival(8, 0, 1, batch=24, step_seconds=seconds) for seconds in (2.0, 1.0))
        >>> divide_batch(48, {"east": slow, "west": fast})
        {'east': 16, 'west': 32}
    """
    counts = {site: int(arrival.batch) for site, arrival in arrivals.items()}
    costs = fit_costs(arrivals)
    seconds = {site: arrivals[site].step_seconds for site in costs}
    # A site that has not measured its present count probably got that count to be as fast as the others.
    typical = statistics.fmean(seconds.values()) if seconds else 1.0
    known = {site: count / seconds.get(site, typical) for site, count in counts.items() if count > 0}
    speeds = {site: known.get(site) or statistics.fmean(known.values() or [1.0]) for site in counts}
    proposal = _divide(batch, speeds, least)
    is_valid = sum(counts.values()) == batch and all(counts[site] >= 0 for site in counts)
    if not is_valid or any(bool(proposal[site]) != bool(counts[site]) for site in counts):
        return proposal
    if seconds.keys() != known.keys():
        return counts
    longest = max(seconds.values())
    if longest > _CLEAR_IMBALANCE * min(seconds.values()):
        costs = {site: StepCost(1 / speeds[site], 0.0) for site in costs}

    def predict(division: Mapping[str, int]) -> float:
        return max(cost.predict(division[site]) for site, cost in costs.items())

    equal = divide_equally(batch, list(counts), least)
    if equal != counts and predict(equal) <= _NO_LOSS * min(longest, predict(proposal)):
        return equal
    fewest = min(arrivals[site].timed_steps or math.inf for site in costs)
    if longest > (LEAST_GAIN + _JITTER / fewest) * predict(proposal):
        return proposal
    if longest < _SHORT_STEP_SECONDS and not any(x.fixed_examples > 0 for x in arrivals.values()):
        return _make_trial(batch, counts, least)
    return counts


def _make_trial(batch: int, counts: dict[str, int], least: int) -> dict[str, int]:
    """Return `counts` with a much smaller one for the newest site, from which it learns k, if there is such a one."""
    newest = list(counts)[-1]
    speeds = {site: max(count, 1e-9) / (3 if site == newest else 1) for site, count in counts.items()}
    trial = _divide(batch, speeds, least)
    return trial if counts[newest] >= TELLING_CHANGE * trial[newest] > 0 else counts


def locate_share(counts: Mapping[str, int], site: str) -> range:
    """Return the positions in a batch that belong to `site`, which are none if `counts` lacks it."""
    ends = dict(zip(counts, pairwise(accumulate(counts.values(), initial=0)), strict=True))
    return range(*ends.get(site, (0, 0)))


def _divide(batch: int, speeds: Mapping[str, float], least: int) -> dict[str, int]:
    pieces = count_pieces(batch, len(speeds), least)
    return dict(zip(speeds, divide_by_speeds(batch, list(speeds.values()), pieces), strict=True))
