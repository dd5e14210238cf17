"""Ranking of strategies, with confidence intervals and paired tests."""

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from typing import TypeVar

import numpy as np
from scipy import special

from anabranch.experiments.comparison.curves import LearningCurve
from anabranch.experiments.comparison.terms import ALONE, Contender
from anabranch.training.measure import ERROR, Measure

CONFIDENCE = 0.95

Name = TypeVar("Name", bound=Hashable)


@dataclass(frozen=True)
class Interval:
    """A mean and the bounds of its confidence interval (Student's t, 95 %); no bounds from one value, or of infinity.

    Attributes:
        chance: how likely a mean so far from 0 is where the true one is 0.
    """

    mean: float
    low: float | None
    high: float | None
    chance: float = field(default=1.0, compare=False)

    @property
    def half(self) -> float | None:
        """Of the interval's length."""
        return None if self.low is None or self.high is None else (self.high - self.low) / 2

    def times(self, factor: float) -> "Interval":
        """In another unit."""
        low, high = (None if value is None else factor * value for value in (self.low, self.high))
        if factor < 0:
            low, high = high, low
        return Interval(factor * self.mean, low, high, self.chance)

    @property
    def excludes_zero(self) -> bool:
        """Whether the value is beyond the noise. From one run nobody can tell."""
        return self.low is not None and self.high is not None and (self.low > 0 or self.high < 0)


def interval(values: Sequence[float], grain: float = 0.0) -> Interval:
    """Of the mean of `values`.

    Args:
        values: at least one.
        grain: the least standard deviation that they are taken to have, for equal values of a coarse measure are no
            proof.
    """
    if not values:
        raise ValueError("no values have no mean")
    mean = math.fsum(values) / len(values)
    if len(values) == 1 or math.isinf(mean):
        return Interval(mean, None, None)
    error = max(float(np.std(values, ddof=1)), grain) / math.sqrt(len(values))
    half = float(special.stdtrit(len(values) - 1, (1 + CONFIDENCE) / 2)) * error
    chance = 2 * float(special.stdtr(len(values) - 1, -abs(mean) / error)) if error else float(mean == 0)
    return Interval(mean, mean - half, mean + half, chance)


def paired(one: Sequence[float], other: Sequence[float], grain: float = 0.0) -> Interval:
    """Of the differences `one` - `other`, run by run: what the runs of a seed share falls out. `grain` is theirs.

    Equal differences are those of a coarse measure, such as an error that is one example or two: they have at least the
    spread of a value that is known to a step, which is the least between two values here.
    """
    differences = [a - b for a, b in zip(one, other, strict=True)]
    steps = np.diff(np.unique(np.round([*one, *other], 12)))
    if len(steps) and np.allclose(differences, differences[0], rtol=1e-9, atol=0):
        grain = max(grain, float(steps.min()) / math.sqrt(12))
    return interval(differences, grain)


def paired_ratio(one: Sequence[float], other: Sequence[float], grain: float = 0.0) -> Interval:
    """Of the logarithms of the ratios `one` / `other`, run by run; positive values. `grain` is the logarithms'."""
    return interval([math.log(a / b) for a, b in zip(one, other, strict=True)], grain)


def beyond_chance(found: Mapping[Name, Interval]) -> set[Name]:
    """Which of several means are not 0, with 5 % of chance that any of them is there wrongly: Holm's correction."""
    certain = set[Name]()
    for name, value in sorted(found.items(), key=lambda item: item[1].chance):
        if value.chance > (1 - CONFIDENCE) / (len(found) - len(certain)):
            break
        certain.add(name)
    return certain


@dataclass(frozen=True)
class Result:
    """All runs of one contender, in the order of the seeds, at the learning rate that it was found to do best with."""

    contender: Contender
    rate: float
    runs: tuple[LearningCurve, ...]
    measure: Measure = ERROR

    @property
    def in_doubt(self) -> bool:
        """Whether a run ends in an estimate that may not be quoted."""
        return any(run.in_doubt for run in self.runs)

    def times_to(self, target: float) -> tuple[float, ...] | None:
        """Seconds to the target error, if every run has reached it."""
        found = [run.seconds_to(target) for run in self.runs]
        return None if None in found else tuple(value for value in found if value is not None)

    def grain(self, target: float) -> float:
        """How coarse those times are, relative to themselves: they come in whole epochs. A standard deviation.

        A time that is known to an epoch of length q is uniformly distributed over it: q / sqrt(12).
        """
        parts = [run.epoch_before(target) / at for run in self.runs if (at := run.seconds_to(target))]
        return math.fsum(parts) / len(parts) / math.sqrt(12) if parts else 0.0

    def error_grain(self, errors: Sequence[float]) -> float:
        """How well the examples tell an error such as these: the standard deviation of a proportion."""
        mean, examples = math.fsum(errors) / len(errors), self.runs[0].examples
        return math.sqrt(mean * (1 - mean) / examples) if examples and self.measure.proportion else 0.0

    @property
    def cost(self) -> float:
        """Of a run: seconds, times the workers; infinite where one diverged."""
        whole = [math.inf if run.diverged else run.whole for run in self.runs]
        return self.contender.workers * sum(whole) / len(whole)

    @property
    def errors(self) -> tuple[float, ...]:
        """At the end."""
        return tuple(run.final for run in self.runs)

    def errors_at(self, seconds: float) -> tuple[float, ...] | None:
        """After so many seconds, if every run had ended an epoch by then."""
        found = [run.error_at(seconds) for run in self.runs]
        return None if None in found else tuple(value for value in found if value is not None)


@dataclass(frozen=True)
class Place:
    """A contender's place; contenders between whom the runs cannot tell share one.

    Attributes:
        number: 1 for all whom nobody beats.
        result: the contender's.
        seconds: to the target error; None where a run did not reach it.
        error: at the end.
        beats: the names of those that are worse beyond the noise.
    """

    number: int
    result: Result
    seconds: Interval | None
    error: Interval
    beats: frozenset[str] = frozenset()

    @property
    def name(self) -> str:
        """The contender's."""
        return self.result.contender.name


def default_target(alone: Result, *, former: bool = False) -> float:
    """An error that one process reaches with every seed: the measure's slack above its worst one's last.

    A comparison that began before steps were suited keeps the one that it had: a tenth above their mean.
    """
    error = interval(alone.errors).mean if former else max(alone.errors)
    return (1 + math.copysign(alone.measure.slack, error)) * error


def ranking(results: Sequence[Result], target: float) -> list[Place]:
    """Places: by the time to the target error; those that do not always reach it come after, by their last error.

    Under a measure that is not raced, all go by their last error.

    Who shares a place cannot be told apart, and is in order of what a run costs. The chance that places differ among
    equal contenders is 5 %, however many there are.
    """
    ordered = {one.contender.name: one for one in sorted(results, key=lambda one: _key(one, target))}
    leads = {(one, other): _lead(ordered[one], ordered[other], target) for one, other in combinations(ordered, 2)}
    beaten, places, levels = _beaten(leads), list[Place](), dict[str, int]()
    for name in ordered:
        levels[name] = 1 + max((levels[better] for better, worse in beaten if worse == name), default=-1)
    for name, result in ordered.items():
        number = 1 + sum(level < levels[name] for level in levels.values())
        times = result.times_to(target)
        seconds = None if times is None else interval(times)
        beats = frozenset(worse for better, worse in beaten if better == name)
        places.append(Place(number, result, seconds, interval(result.errors), beats))
    return sorted(places, key=lambda place: (place.number, place.result.cost))


def _beaten(leads: Mapping[tuple[str, str], Interval]) -> set[tuple[str, str]]:
    """The pairs of which the first is better than the second, beyond the noise of all comparisons together."""
    return {pair for pair in beyond_chance(leads) if leads[pair].mean > 0}


def distinct(one: Result, other: Result, target: float) -> bool:
    """Whether the runs can tell the two apart, were they compared alone."""
    return _lead(one, other, target).excludes_zero


def _lead(one: Result, other: Result, target: float) -> Interval:
    """Of `one` before `other`: by the times to the target if both reach it, else by the last errors."""
    times, others = one.times_to(target), other.times_to(target)
    if one.measure.raced and times is not None and others is not None:
        return paired_ratio(others, times, grain=math.hypot(one.grain(target), other.grain(target)))
    return _less_wrong(one, one.errors, other, other.errors)


def _less_wrong(one: Result, errors: Sequence[float], other: Result, others: Sequence[float]) -> Interval:
    if math.inf in (*errors, *others):  # who never diverges beats who does
        lead = max(others) - max(errors)
        return Interval(0.0, None, None) if math.isnan(lead) else Interval(lead, lead, lead, chance=0.0)
    return paired(others, errors, grain=math.hypot(one.error_grain(errors), other.error_grain(others)))


def speed_up(one: Result, other: Result, target: float) -> float | None:
    """How many times as fast `one` reaches the target as `other`; geometric mean over the seeds."""
    times, others = one.times_to(target), other.times_to(target)
    return None if times is None or others is None else math.exp(paired_ratio(others, times).mean)


def verdict(places: Sequence[Place], target: float) -> str:
    """The answer, in a sentence or two."""
    first = [place for place in places if place.number == 1]
    arrived = [place for place in first if place.seconds is not None]
    alone = next(place for place in places if place.name == ALONE)
    if not alone.result.measure.raced:
        return _by_the_end(first, alone, target) + _doubts(places)
    goal = alone.result.measure.text(target)
    if not arrived:
        return f"Nobody reaches {goal} with every seed: give a higher --target-error, or more --epochs."
    if len(alone.result.runs) == 1:
        leader = min(arrived, key=lambda place: _key(place.result, target))
        return (
            f"{leader.name} was the first at {goal}, with one seed: whether that is more than chance, nobody can tell."
        )
    if alone in first:
        return _undecided(first, alone, goal)
    faster = [place for place in places if ALONE in place.beats]
    if any(place not in faster for place in first):
        return _in_one_place(first, faster, alone, target)
    names, times = [place.name for place in arrived], speed_up(arrived[0].result, alone.result, target)
    fast = f"{times:.2g} times as fast as one process" if times else "where one process does not always arrive"
    late = _beside([place for place in first if place not in arrived])
    if len(names) == 1:
        return f"{names[0]} reaches {goal} first, {fast}{late}."
    return f"{', '.join(names)}: all reach {goal} first, and cannot be told apart; {names[0]} is {fast}{late}."


def _by_the_end(first: Sequence[Place], alone: Place, target: float) -> str:
    """Who ends best; and who of the first gains most time."""
    best, measure = min(first, key=lambda place: place.error.mean), alone.result.measure
    bound = "at least " if any(run.estimate and run.estimate.bound for run in best.result.runs) else ""
    said = f"{best.name} ends in the best test {measure.name}, {bound}{measure.text(best.error.mean)}"
    if len(alone.result.runs) == 1:
        return f"{said}, with one seed: whether that is more than chance, nobody can tell."
    said += f"{_beside([place for place in first if place is not best])}."
    gain, name = max((speed_up(place.result, alone.result, target) or 0.0, place.name) for place in first)
    return (
        f"{said} {name} reaches {measure.text(target)} {gain:.2f} times as fast as one process." if gain > 1 else said
    )


def _doubts(places: Sequence[Place]) -> str:
    names = ", ".join(place.name for place in places if place.result.in_doubt)
    return f" Do not quote this ranking: the estimates of {names} are in doubt." if names else ""


def _undecided(first: Sequence[Place], alone: Place, goal: str) -> str:
    """Nobody beats one process."""
    beside = _beside([place for place in first if place is not alone])
    if alone.seconds is not None:
        return f"Do not distribute: nobody reaches {goal} sooner than one process beyond the noise{beside}."
    return (
        f"Nobody can tell: one process does not reach {goal} with every seed, but nobody ends in a lower error beyond "
        f"the noise{beside}. Give a higher --target-error, or more --epochs."
    )


def _beside(places: Sequence[Place]) -> str:
    return f"; {', '.join(place.name for place in places)} cannot be told from it" if places else ""


def _in_one_place(first: Sequence[Place], faster: Sequence[Place], alone: Place, target: float) -> str:
    """Some of the first differ so much from run to run that they cannot be told from one process, which others beat."""
    said = []
    for place in faster:
        times = speed_up(place.result, alone.result, target)
        said.append(f"{place.name} ({times:.2g} times)" if times else place.name)
    like = ", ".join(place.name for place in first if place not in faster)
    found = f"Faster than one process to {100 * target:.2f} %, beyond the noise: {', '.join(said)}"
    return f"{found}. In the first place, but not to be told from one process: {like}."


def answer(places: Sequence[Place], target: float, seconds: float) -> str:
    """The verdict; where it favours one process, also who is better at `seconds`, of those that have less time."""
    said = verdict(places, target)
    if not places[0].result.measure.raced:
        return said
    haste = in_haste([place.result for place in places], seconds)
    first = [place.name for place in places if place.number == 1]
    late = all(place.seconds is None for place in places)
    return f"{said} {haste}" if haste and (ALONE in first or late) else said


def in_haste(results: Sequence[Result], seconds: float) -> str | None:
    """Who has the least error at `seconds`, if that is not one process, and beyond the noise."""
    known = {one.contender.name: (one, errors) for one in results if (errors := one.errors_at(seconds))}
    means = {name: interval(errors).mean for name, (_, errors) in known.items()}
    best, *others = sorted(known, key=means.__getitem__) or [ALONE]
    beaten = _beaten({pair: _less_wrong(*known[pair[0]], *known[pair[1]]) for pair in combinations([best, *others], 2)})
    if (best, ALONE) not in beaten:
        return None
    measure = results[0].measure
    here, there = f"{measure.shown(means[best]):.2f} {measure.amount}", measure.text(means[ALONE])
    like = [name for name in known if name in others and (best, name) not in beaten]
    beside = f"; {', '.join(like)} cannot be told from it" if like else ""
    return f"With {seconds:.3g} s and no more it is {best}: {here}, where one process is at {there}{beside}."


def _key(result: Result, target: float) -> tuple[bool, float, str]:
    times = result.times_to(target) if result.measure.raced else None
    mean = interval(result.errors if times is None else [math.log(time) for time in times]).mean
    return times is None, mean, result.contender.name
