"""Ranking of strategies, with confidence intervals and paired tests."""

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from typing import TypeVar

import numpy as np
from scipy import special

from anabranch.experiments.comparison.curves import LearningCurve
from anabranch.experiments.comparison.terms import BASELINE_NAME, Candidate
from anabranch.training.measure import ERROR, Measure

CONFIDENCE = 0.95
_SINGLE_SEED = "Significance cannot be tested with a single seed."

Name = TypeVar("Name", bound=Hashable)


@dataclass(frozen=True)
class Interval:
    """A mean with its 95% confidence interval (Student's t).

    The bounds are None for a single value or an infinite mean.

    Attributes:
        p_value: Two-sided p-value for the null hypothesis that the true mean is 0.
    """

    mean: float
    low: float | None
    high: float | None
    p_value: float = field(default=1.0, compare=False)

    @property
    def half_width(self) -> float | None:
        """Half the width of the interval, or None if it has no bounds."""
        return None if self.low is None or self.high is None else (self.high - self.low) / 2

    def scale(self, factor: float) -> "Interval":
        """Return the interval multiplied by `factor`."""
        low, high = (None if value is None else factor * value for value in (self.low, self.high))
        if factor < 0:
            low, high = high, low
        return Interval(factor * self.mean, low, high, self.p_value)

    @property
    def excludes_zero(self) -> bool:
        """Whether the confidence interval excludes 0, so that the mean is significant.

        It is False if the interval has no bounds.
        """
        return self.low is not None and self.high is not None and (self.low > 0 or self.high < 0)


def confidence_interval(values: Sequence[float], min_std: float = 0.0) -> Interval:
    """Return the mean of `values` with its confidence interval.

    `min_std` is a lower limit on the standard deviation, because identical values of a coarse metric do not prove that
    there is no variance.
    """
    if not values:
        raise ValueError("Cannot compute the mean of an empty sequence. Pass at least one value.")
    mean = math.fsum(values) / len(values)
    if len(values) == 1 or math.isinf(mean):
        return Interval(mean, None, None)
    error = max(float(np.std(values, ddof=1)), min_std) / math.sqrt(len(values))
    half = float(special.stdtrit(len(values) - 1, (1 + CONFIDENCE) / 2)) * error
    p_value = 2 * float(special.stdtr(len(values) - 1, -abs(mean) / error)) if error else float(mean == 0)
    return Interval(mean, mean - half, mean + half, p_value)


def paired_difference(first: Sequence[float], second: Sequence[float], min_std: float = 0.0) -> Interval:
    """Return the confidence interval of the paired differences `first - second`.

    Pairing by seed cancels the variation that both runs share. `min_std` is a lower limit on the standard deviation of
    the differences. If all differences are equal, the metric is coarse, such as an error of one or two examples. The
    limit is then at least the quantization noise of the smallest step between two values.
    """
    differences = [a - b for a, b in zip(first, second, strict=True)]
    steps = np.diff(np.unique(np.round([*first, *second], 12)))
    if len(steps) and np.allclose(differences, differences[0], rtol=1e-9, atol=0):
        min_std = max(min_std, float(steps.min()) / math.sqrt(12))
    return confidence_interval(differences, min_std)


def paired_ratio(first: Sequence[float], second: Sequence[float], min_std: float = 0.0) -> Interval:
    """Return the confidence interval of the paired log-ratios `log(first / second)` of positive values.

    `min_std` is a lower limit on the standard deviation of the log-ratios.
    """
    return confidence_interval([math.log(a / b) for a, b in zip(first, second, strict=True)], min_std)


def find_significant(intervals: Mapping[Name, Interval]) -> set[Name]:
    """Return the keys whose means differ significantly from 0, at a family-wise error rate of 5% (Holm's method)."""
    significant = set[Name]()
    for name, value in sorted(intervals.items(), key=lambda item: item[1].p_value):
        if value.p_value > (1 - CONFIDENCE) / (len(intervals) - len(significant)):
            break
        significant.add(name)
    return significant


@dataclass(frozen=True)
class Result:
    """The results of one strategy in a comparison: one training run per seed, at its best learning rate."""

    candidate: Candidate
    rate: float
    runs: tuple[LearningCurve, ...]
    measure: Measure = ERROR

    @property
    def is_unreliable(self) -> bool:
        """Whether the final log-likelihood estimate of any run is unreliable."""
        return any(run.is_unreliable for run in self.runs)

    def times_to(self, target: float) -> tuple[float, ...] | None:
        """Return each run's time to reach the `target` error in seconds, or None if any run did not reach it."""
        times = [run.seconds_to(target) for run in self.runs]
        return None if None in times else tuple(value for value in times if value is not None)

    def time_resolution_std(self, target: float) -> float:
        """Return the relative standard deviation of the time to reach the `target` error due to coarse evaluation.

        The error is evaluated only once per epoch.

        A time that is known only to within an epoch of length q is uniformly distributed, with deviation q / sqrt(12).
        """
        fractions = [
            run.time_resolution_at(target) / seconds for run in self.runs if (seconds := run.seconds_to(target))
        ]
        return math.fsum(fractions) / len(fractions) / math.sqrt(12) if fractions else 0.0

    def error_sampling_std(self, errors: Sequence[float]) -> float:
        """Return the uncertainty (standard error) of the mean test error caused by the finite test set.

        It is the binomial standard error, or 0 if the metric is not an error rate or the test set size is unknown.
        """
        mean, examples = math.fsum(errors) / len(errors), self.runs[0].examples
        return math.sqrt(mean * (1 - mean) / examples) if examples and self.measure.proportion else 0.0

    @property
    def cost(self) -> float:
        """The mean cost of a run in worker-seconds, or infinity if a run diverged."""
        durations = [math.inf if run.diverged else run.total_seconds for run in self.runs]
        return self.candidate.workers * sum(durations) / len(durations)

    @property
    def errors(self) -> tuple[float, ...]:
        """The final error of each run."""
        return tuple(run.final for run in self.runs)

    def errors_at(self, seconds: float) -> tuple[float, ...] | None:
        """Return each run's error after `seconds`, or None if any run had not finished an epoch by then."""
        errors = [run.error_at(seconds) for run in self.runs]
        return None if None in errors else tuple(value for value in errors if value is not None)


@dataclass(frozen=True)
class Place:
    """A strategy's position in the ranking. Strategies that do not differ significantly share a position.

    Attributes:
        number: Position, which is 1 for every candidate that no other beats significantly.
        result: Runs of the candidate.
        seconds: Time to reach the target error, or None if any run did not reach it.
        error: Final error.
        beats: Names of the candidates that are significantly worse.
    """

    number: int
    result: Result
    seconds: Interval | None
    error: Interval
    beats: frozenset[str] = frozenset()

    @property
    def name(self) -> str:
        """The name of the ranked strategy."""
        return self.result.candidate.name


def default_target(baseline: Result, *, legacy: bool = False) -> float:
    """Choose the test error that all strategies must reach, if the user did not set one.

    It is slightly above the worst final error of the single-process baseline.

    The baseline therefore reaches the target with every seed. With `legacy`, the mean final error is used instead of
    the worst, which preserves the target of comparisons that were started with `--defaults plain` or by old releases.
    """
    error = confidence_interval(baseline.errors).mean if legacy else max(baseline.errors)
    return (1 + math.copysign(baseline.measure.slack, error)) * error


def rank_candidates(results: Sequence[Result], target: float) -> list[Place]:
    """Rank the compared strategies by their time to reach the `target` error.

    Candidates that miss the target with any seed come last, ordered by final error. Log-likelihoods are ranked by their
    final value only. Candidates that do not differ significantly share a place and are ordered by cost. The probability
    that equally good candidates get different places is 5%, regardless of their number.
    """
    ordered = {
        candidate.candidate.name: candidate
        for candidate in sorted(results, key=lambda candidate: _make_sort_key(candidate, target))
    }
    leads = {
        (candidate, other): _compute_lead(ordered[candidate], ordered[other], target)
        for candidate, other in combinations(ordered, 2)
    }
    beaten, places, levels = _find_significant_wins(leads), list[Place](), dict[str, int]()
    for name in ordered:
        levels[name] = 1 + max((levels[better] for better, worse in beaten if worse == name), default=-1)
    for name, result in ordered.items():
        number = 1 + sum(level < levels[name] for level in levels.values())
        times = result.times_to(target)
        seconds = None if times is None else confidence_interval(times)
        beats = frozenset(worse for better, worse in beaten if better == name)
        places.append(Place(number, result, seconds, confidence_interval(result.errors), beats))
    return sorted(places, key=lambda place: (place.number, place.result.cost))


def _find_significant_wins(leads: Mapping[tuple[str, str], Interval]) -> set[tuple[str, str]]:
    """Return the (winner, loser) pairs of strategies that differ significantly, corrected for multiple comparisons."""
    return {pair for pair in find_significant(leads) if leads[pair].mean > 0}


def differ_significantly(first: Result, second: Result, target: float) -> bool:
    """Return whether the results of two strategies differ significantly, without a multiple-comparison correction."""
    return _compute_lead(first, second, target).excludes_zero


def _compute_lead(first: Result, second: Result, target: float) -> Interval:
    """Return a confidence interval for how much better the strategy `first` is than `second`.

    The strategies are compared by time to `target` if both reach it, and otherwise by final error.
    """
    times, others = first.times_to(target), second.times_to(target)
    if first.measure.raced and times is not None and others is not None:
        return paired_ratio(
            others, times, min_std=math.hypot(first.time_resolution_std(target), second.time_resolution_std(target))
        )
    return _compare_errors(first, first.errors, second, second.errors)


def _compare_errors(
    first: Result, first_errors: Sequence[float], second: Result, second_errors: Sequence[float]
) -> Interval:
    if math.inf in (*first_errors, *second_errors):  # A candidate that never diverges beats one that does.
        lead = max(second_errors) - max(first_errors)
        return Interval(0.0, None, None) if math.isnan(lead) else Interval(lead, lead, lead, p_value=0.0)
    return paired_difference(
        second_errors,
        first_errors,
        min_std=math.hypot(first.error_sampling_std(first_errors), second.error_sampling_std(second_errors)),
    )


def speed_up(result: Result, baseline: Result, target: float) -> float | None:
    """Return the speed-up of `result` over `baseline` in reaching `target`, as a geometric mean over the seeds.

    Return None if any run did not reach the target.
    """
    times, baseline_times = result.times_to(target), baseline.times_to(target)
    return None if times is None or baseline_times is None else math.exp(paired_ratio(baseline_times, times).mean)


def format_verdict(places: Sequence[Place], target: float) -> str:
    """Summarize the ranking in a few sentences that name the best strategy, if there is one."""
    first = [place for place in places if place.number == 1]
    reached = [place for place in first if place.seconds is not None]
    baseline = next(place for place in places if place.name == BASELINE_NAME)
    if not baseline.result.measure.raced:
        return _describe_final_values(first, baseline, target) + _describe_unreliable(places)
    goal = f"{baseline.result.measure.format_error(target)} test {baseline.result.measure.name}"
    if not reached:
        return f"No candidate reached {goal} with every seed. Increase --target-error or --epochs."
    if len(baseline.result.runs) == 1:
        leader = min(reached, key=lambda place: _make_sort_key(place.result, target))
        return f"{_as_subject(leader.name)} reached {goal} first. {_SINGLE_SEED}"
    if baseline in first:
        return _describe_no_winner(first, baseline, goal)
    faster = [place for place in places if BASELINE_NAME in place.beats]
    if any(place not in faster for place in first):
        return _describe_noisy_leaders(first, faster, baseline, target)
    names, gain = [place.name for place in reached], speed_up(reached[0].result, baseline.result, target)
    speed = f"with a {gain:.2g}x speed-up over one process" if gain else "while one process did not always reach it"
    ties = _describe_ties([place.name for place in first if place not in reached], names[0])
    if len(names) == 1:
        return f"{names[0]} reached {goal} first, {speed}.{ties}"
    return (
        f"{_join_names(names)} tied for first place, with no significant difference between them. "
        f"{names[0]} reached {goal} {speed}.{ties}"
    )


def _describe_final_values(first: Sequence[Place], baseline: Place, target: float) -> str:
    """Return sentences that report which strategy had the best final test metric.

    They also name the fastest of the top-ranked strategies, if it was faster than one process.
    """
    best, measure = min(first, key=lambda place: place.error.mean), baseline.result.measure
    bound = "at least " if any(run.estimate and run.estimate.bound for run in best.result.runs) else ""
    summary = (
        f"{_as_subject(best.name)} had the best final test {measure.name}: "
        f"{bound}{measure.format_error(best.error.mean)}."
    )
    if len(baseline.result.runs) == 1:
        return f"{summary} {_SINGLE_SEED}"
    summary += _describe_ties([place.name for place in first if place is not best], best.name)
    gain, name = max((speed_up(place.result, baseline.result, target) or 0.0, place.name) for place in first)
    fastest = f"{name} reached {measure.format_error(target)} with a {gain:.2f}x speed-up over one process."
    return f"{summary} {fastest}" if gain > 1 else summary


def _describe_unreliable(places: Sequence[Place]) -> str:
    names = [place.name for place in places if place.result.is_unreliable]
    return f" Do not rely on this ranking: the estimates for {_join_names(names)} are unreliable." if names else ""


def _describe_no_winner(first: Sequence[Place], baseline: Place, goal: str) -> str:
    """Return the summary text for a comparison in which no strategy significantly beat single-process training."""
    ties = _describe_ties([place.name for place in first if place is not baseline], BASELINE_NAME)
    if baseline.seconds is not None:
        return f"No strategy reached {goal} significantly faster than one process.{ties}"
    return (
        f"Inconclusive: one process did not reach {goal} with every seed, and no strategy had a significantly lower "
        f"final error.{ties} Increase --target-error or --epochs."
    )


def _describe_ties(names: Sequence[str], reference: str) -> str:
    """Return a sentence saying that the strategies `names` did not differ significantly from `reference`.

    The sentence has a leading space. Return an empty string if `names` is empty.
    """
    return f" {_as_subject(_join_names(names))} did not differ significantly from {reference}." if names else ""


def _describe_noisy_leaders(first: Sequence[Place], faster: Sequence[Place], baseline: Place, target: float) -> str:
    """Summarize a comparison in which a lower-ranked strategy beat the baseline but a top-ranked one did not.

    This happens when the top-ranked strategy's results are too noisy to differ significantly from the single-process
    baseline.
    """
    winners = []
    for place in faster:
        gain = speed_up(place.result, baseline.result, target)
        winners.append(f"{place.name} ({gain:.2g}x speed-up)" if gain else place.name)
    undecided = _join_names([place.name for place in first if place not in faster])
    return (
        f"{_join_names(winners)} reached {100 * target:.2f}% test error significantly faster than one process. "
        f"{undecided} ranked in first place, but did not differ significantly from one process."
    )


def _join_names(names: Sequence[str]) -> str:
    """Join names as "a, b and c"."""
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)


def _as_subject(text: str) -> str:
    """Capitalize `text` for the start of a sentence, unless it begins with a strategy name.

    Only the baseline's name, "one process", is capitalized.
    """
    return text[0].upper() + text[1:] if text.startswith(BASELINE_NAME) else text


def format_recommendation(places: Sequence[Place], target: float, seconds: float) -> str:
    """Return the text that recommends a strategy, based on the ranking `places`.

    It may end with an addition that names the best strategy under a time limit of `seconds`.

    The addition is made only if one process ranks first or no candidate reaches the target.
    """
    summary = format_verdict(places, target)
    if not places[0].result.measure.raced:
        return summary
    time_limited = describe_best_within_time([place.result for place in places], seconds)
    first = [place.name for place in places if place.number == 1]
    none_reached = all(place.seconds is None for place in places)
    return f"{summary} {time_limited}" if time_limited and (BASELINE_NAME in first or none_reached) else summary


def describe_best_within_time(results: Sequence[Result], seconds: float) -> str | None:
    """Return a sentence naming the strategy with the lowest error after `seconds`.

    Return None unless that strategy is significantly better than one process.
    """
    known = {result.candidate.name: (result, errors) for result in results if (errors := result.errors_at(seconds))}
    means = {name: confidence_interval(errors).mean for name, (_, errors) in known.items()}
    best, *others = sorted(known, key=means.__getitem__) or [BASELINE_NAME]
    beaten = _find_significant_wins(
        {pair: _compare_errors(*known[pair[0]], *known[pair[1]]) for pair in combinations([best, *others], 2)}
    )
    if (best, BASELINE_NAME) not in beaten:
        return None
    measure = results[0].measure
    best_error, baseline_error = (
        f"{measure.format_error(means[best])} test {measure.name}",
        measure.format_error(means[BASELINE_NAME]),
    )
    ties = _describe_ties([name for name in known if name in others and (best, name) not in beaten], best)
    limit = f"With a time limit of {seconds:.3g} s"
    return f"{limit}, {best} is best: {best_error}, against {baseline_error} for one process.{ties}"


def _make_sort_key(result: Result, target: float) -> tuple[bool, float, str]:
    times = result.times_to(target) if result.measure.raced else None
    mean = confidence_interval(result.errors if times is None else [math.log(time) for time in times]).mean
    return times is None, mean, result.candidate.name
