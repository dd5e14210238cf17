"""The division of each batch among the sites of a job that splits its batches. All functions are pure.

Every site derives the same counts from a committed round, in which each has reported its present count n and its time
for a step. That time is c (k + n), where the fixed part of a step costs as much as k examples. A site learns k when its
count changes much. Counts follow the examples per second, which over a few rounds makes all steps equally long whatever
k is. But they change only if the longest step would become clearly shorter, and that depends on k.

If a step accumulates several microbatches, the counts are multiples of those, which is right for any loss. They are
finer only if that clearly shortens the step, and a site has found that the parts of a microbatch add up. If exact steps
cannot be divided in any way that is sure to be right, one site takes the whole batch.
"""

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import NamedTuple

from anabranch.sites.log.step_clock import TELLING_CHANGE
from anabranch.sites.log.verdicts import Arrival
from anabranch.utils.shares import LEAST_GAIN, Parts, count_pieces, divide_by_speeds

_JITTER = 0.5  # over the number of timed steps, this is the further gain that a change needs
_NO_LOSS = 1.02  # Equal counts learn best, so they may take this much longer.
_CLEAR_IMBALANCE = 1.5  # A change of speed may have spoiled k, so it cannot excuse such a difference.
_WHOLE_COST = 1.1  # Whole microbatches may take this much longer than finer shares.
_ROUNDING = 1e-9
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


class Division(NamedTuple):
    """The examples that each site takes, and what the sites know of the parts of a microbatch.

    Attributes:
        counts: The examples, by site.
        parts: The highest value that any site has found.
        wants_parts: Whether the sites should find out, because a site needs that or finer shares would save time.
        is_undivided: Whether one site takes all examples, because their parts may not add up.
    """

    counts: dict[str, int]
    parts: Parts = Parts.UNKNOWN
    wants_parts: bool = False
    is_undivided: bool = False


def plan_division(batch: int, arrivals: Mapping[str, Arrival], least: int = 1, microbatch: int = 1) -> Division:
    """Return the division of a `batch` that consists of microbatches of that size. See `divide_batch`.

    Example:
        >>> arrivals = {site: Arrival(0, 0, 1) for site in ("east", "west")}
        >>> plan_division(12, arrivals, microbatch=4).counts
        {'east': 8, 'west': 4}
        >>> plan_division(12, arrivals | {"east": Arrival(0, 0, 1, parts=Parts.EVEN.value)}, microbatch=4).counts
        {'east': 6, 'west': 6}
    """
    if not (batch and arrivals):
        return Division({})
    known = [next((x for x in Parts if x.value == each.parts), Parts.DIFFERENT) for each in arrivals.values()]
    parts = max(known)
    unit = microbatch if microbatch < batch and batch % microbatch == 0 else 1
    has_no_pieces = parts in (Parts.WANTED, Parts.UNDIVIDED) or (parts is Parts.DIFFERENT and unit < microbatch)
    able = [site for site, x in arrivals.items() if x.is_gradient and not 0 < x.max_share < 1]
    if has_no_pieces and able:
        taker = min(able, key=lambda site: arrivals[site].parts == Parts.WANTED.value)
        return Division({site: batch if site == taker else 0 for site in arrivals}, parts, Parts.WANTED in known, True)
    is_finer_faster = unit > least and _is_finer_faster(batch, arrivals, least, unit)
    unit = 1 if is_finer_faster and parts.may_be_apart else unit
    counts = _limit_counts(divide_batch(batch, arrivals, least, unit), arrivals, least, unit)
    return Division(counts, parts, is_finer_faster or Parts.WANTED in known)


def _limit_counts(counts: dict[str, int], arrivals: Mapping[str, Arrival], least: int, unit: int) -> dict[str, int]:
    """Return `counts` within each site's `max_share`. The others take the rest by their speeds, as far as they can."""
    batch = sum(counts.values())
    fewest = unit * math.ceil(least / unit)
    fractions = {site: x.max_share if 0 < x.max_share < 1 else 1.0 for site, x in arrivals.items()}
    limits = {site: max(fewest, unit * int(x * batch / unit + _ROUNDING)) for site, x in fractions.items()}
    full = dict[str, int]()
    while exceeding := [site for site, count in counts.items() if count > limits[site]]:
        full |= {site: limits[site] for site in exceeding}
        speeds = {site: float(max(1, count)) for site, count in counts.items() if site not in full}
        rest = _divide(batch - sum(full.values()), speeds, least, unit) if speeds else {}
        counts = {site: (full | rest)[site] for site in counts}
    return counts


def _is_finer_faster(batch: int, arrivals: Mapping[str, Arrival], least: int, unit: int) -> bool:
    """Return whether shares that are not multiples of `unit` would clearly shorten the longest step."""
    costs = fit_costs(arrivals)
    is_finer = any(arrival.batch % unit for arrival in arrivals.values())
    speeds = _estimate_speeds(arrivals, costs)
    if costs.keys() != speeds.keys():
        if is_finer:
            return True
        costs = {site: StepCost(1 / speed, 0.0) for site, speed in speeds.items()}
    coarse, finer = (_predict_longest(costs, _divide(batch, speeds, least, x)) for x in (unit, 1))
    fewest = min(arrival.timed_steps or math.inf for arrival in arrivals.values())
    return coarse > (LEAST_GAIN if is_finer else _WHOLE_COST + _JITTER / fewest) * finer


def _estimate_speeds(arrivals: Mapping[str, Arrival], timed: Collection[str]) -> dict[str, float]:
    """Return the examples per second of all sites, of which only some have `timed` their present count."""
    seconds = {site: arrivals[site].step_seconds for site in timed}
    # A site that has not measured its present count probably got that count to be as fast as the others.
    typical = statistics.fmean(seconds.values()) if seconds else 1.0
    known = {site: int(x.batch) / seconds.get(site, typical) for site, x in arrivals.items() if x.batch >= 1}
    return {site: known.get(site) or statistics.fmean(known.values() or [1.0]) for site in arrivals}


def _predict_longest(costs: Mapping[str, StepCost], counts: Mapping[str, int]) -> float:
    return max(cost.predict(counts[site]) for site, cost in costs.items())


def divide_equally(batch: int, sites: Sequence[str], least: int = 1, unit: int = 1) -> dict[str, int]:
    """Return the examples of each of the `sites`, whose speeds are not known. See `divide_batch`."""
    return _divide(batch, dict.fromkeys(sites, 1.0), least, unit)


def divide_batch(batch: int, arrivals: Mapping[str, Arrival], least: int = 1, unit: int = 1) -> dict[str, int]:
    """Return the examples that each site takes in a step after a round.

    Args:
        batch: The examples of all sites together.
        arrivals: Those of the round, by site. A time of 0 is one that the site has yet to measure.
        least: The fewest examples that a site can train on. If the batch is too small, the newest sites get none.
        unit: A divisor of `batch`, of which each count is a multiple.

    Example:
        >>> slow, fast = (Arrival(8, 0, 1, batch=24, step_seconds=seconds) for seconds in (2.0, 1.0))
        >>> divide_batch(48, {"east": slow, "west": fast})
        {'east': 16, 'west': 32}
    """
    counts = {site: int(arrival.batch) for site, arrival in arrivals.items()}
    costs = fit_costs(arrivals)
    seconds = {site: arrivals[site].step_seconds for site in costs}
    speeds = _estimate_speeds(arrivals, costs)
    proposal = _divide(batch, speeds, least, unit)
    is_valid = sum(counts.values()) == batch and all(count >= 0 and count % unit == 0 for count in counts.values())
    if not is_valid or any(bool(proposal[site]) != bool(counts[site]) for site in counts):
        return proposal
    if any(count and site not in seconds for site, count in counts.items()):
        return counts
    longest = max(seconds.values())
    if longest > _CLEAR_IMBALANCE * min(seconds.values()):
        costs = {site: StepCost(1 / speeds[site], 0.0) for site in costs}
    predict = partial(_predict_longest, costs)
    equal = divide_equally(batch, list(counts), least, unit)
    if equal != counts and predict(equal) <= _NO_LOSS * min(longest, predict(proposal)):
        return equal
    fewest = min(arrivals[site].timed_steps or math.inf for site in costs)
    if longest > (LEAST_GAIN + _JITTER / fewest) * predict(proposal):
        return proposal
    if longest < _SHORT_STEP_SECONDS and not any(x.fixed_examples > 0 for x in arrivals.values()):
        return _make_trial(batch, counts, least, unit)
    return counts


def _make_trial(batch: int, counts: dict[str, int], least: int, unit: int) -> dict[str, int]:
    """Return `counts` with a much smaller one for the newest site, from which it learns k, if there is such a one."""
    newest = list(counts)[-1]
    speeds = {site: max(count, 1e-9) / (3 if site == newest else 1) for site, count in counts.items()}
    trial = _divide(batch, speeds, least, unit)
    return trial if counts[newest] >= TELLING_CHANGE * trial[newest] > 0 else counts


def locate_share(counts: Mapping[str, int], site: str) -> range:
    """Return the positions in a batch that belong to `site`, which are none if `counts` lacks it."""
    ends = dict(zip(counts, pairwise(accumulate(counts.values(), initial=0)), strict=True))
    return range(*ends.get(site, (0, 0)))


def _divide(batch: int, speeds: Mapping[str, float], least: int, unit: int) -> dict[str, int]:
    units = batch // unit
    counts = divide_by_speeds(units, list(speeds.values()), count_pieces(units, len(speeds), math.ceil(least / unit)))
    return {site: unit * count for site, count in zip(speeds, counts, strict=True)}
