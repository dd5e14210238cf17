"""Ranking of strategies, with confidence intervals and paired tests."""

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations

import numpy as np
from scipy import special

from anabranch.experiments.comparison.curves import LearningCurve
from anabranch.experiments.comparison.terms import Candidate
from anabranch.training.measure import ERROR, LOSS, Measure

CONFIDENCE = 0.95
_MAX_SEEDS = 50  # A difference that needs more seeds is too small to matter.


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


def find_significant[Name: Hashable](intervals: Mapping[Name, Interval]) -> set[Name]:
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

    def mean_steps_to(self, target: float) -> float | None:
        """Return the mean number of steps per worker to reach the `target` error, or None if any run did not."""
        steps = [count for run in self.runs if (count := run.steps_to(target)) is not None]
        return sum(steps) / len(steps) if len(steps) == len(self.runs) else None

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

    @property
    def metrics(self) -> dict[str, Interval]:
        """The mean over the seeds of each of the user's metrics that every run has measured."""
        values = {
            name: [x for run in self.runs if (x := run.metrics.get(name)) is not None] for name in self.runs[0].metrics
        }
        return {name: confidence_interval(known) for name, known in values.items() if len(known) == len(self.runs)}

    def errors_at(self, seconds: float) -> tuple[float, ...] | None:
        """Return each run's error after `seconds`, or None if any run had not finished an epoch by then."""
        errors = [run.error_at(seconds) for run in self.runs]
        return None if None in errors else tuple(value for value in errors if value is not None)


@dataclass(frozen=True)
class Place:
    """A strategy's position in the ranking. Strategies that the runs do not separate share a position.

    Attributes:
        number: Position, which is 1 for every candidate that no other beats.
        result: Runs of the candidate.
        seconds: Time to reach the target error, or None if any run did not reach it.
        error: Final error.
        beats: Names of the candidates that are significantly worse, or far slower with every seed.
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


def choose_target(results: Sequence[Result], untrained: Sequence[float]) -> float:
    """Choose the test error or loss that all strategies must reach, if the user did not set one.

    The target lies a margin above the level that one process, the first of `results`, reaches with every seed, and
    below the `untrained` error of every seed. If one process learns too little for that, the best other candidate
    takes its place, and failing that, the target need only be below the mean untrained error. If no candidate improves
    even on that with every seed, none reaches the target.
    """
    baseline, measure = results[0], results[0].measure
    lowest, mean = min(untrained, default=math.inf), confidence_interval(untrained or [math.inf]).mean
    for start in (lowest, mean):
        levels = [_find_reached_level(result, start) for result in results]
        if (level := levels[0] if levels[0] < start else min(levels)) >= start:
            continue
        fall, examples = start - level, baseline.runs[0].examples
        if measure is LOSS:  # Fine-tuning may lower a loss by only a few percent.
            return level + measure.slack * min(abs(level), fall)
        one_example = 1.001 / examples if examples else 0.0  # An error rate has no finer steps.
        return level + min(max(measure.slack * level, one_example), fall / 2)
    return min(lowest - measure.slack * abs(lowest) / 10, math.nextafter(lowest, -math.inf))


def _find_reached_level(result: Result, start: float) -> float:
    """Return the worst final error of `result`, or the worst of its lowest errors if it overfits.

    It overfits if it ends with less than half of its largest gain over the untrained error `start`.
    """
    final, best = max(result.errors), max(min((*run.errors[:-1], run.final)) for run in result.runs)
    return best if start - final < (start - best) / 2 else final


def default_target(baseline: Result, *, by_mean: bool = False) -> float:
    """Choose a target from the baseline alone, for log-likelihoods and for a basic comparison.

    It is slightly above the worst final error of the single-process baseline. With `by_mean`, the mean final error is
    used instead, which goes with `--defaults plain`.
    """
    error = confidence_interval(baseline.errors).mean if by_mean else max(baseline.errors)
    if baseline.measure is LOSS:
        # Fine-tuning may lower a loss by only a few percent, so that the untrained model would meet the usual target.
        first = max(run.errors[0] if run.errors else run.final for run in baseline.runs)
        return error + LOSS.slack * min(abs(error), max(0.0, first - error))
    return (1 + math.copysign(baseline.measure.slack, error)) * error


def rank_candidates(results: Sequence[Result], target: float) -> list[Place]:
    """Rank the compared strategies by their time to reach the `target` error.

    Candidates that miss the target with any seed are compared by final error. Log-likelihoods are ranked by their final
    value only. Candidates that do not differ significantly share a place, unless `is_far_ahead` separates them. Within
    a place they are ordered by cost, and those that missed the target come last. A candidate that misses the target
    never has a better place than one that always reaches it. The probability that the tests give equally good
    candidates different places is 5%, regardless of their number.
    """
    ordered = {
        candidate.candidate.name: candidate
        for candidate in sorted(results, key=lambda candidate: make_sort_key(candidate, target))
    }
    leads = {
        (candidate, other): compute_lead(ordered[candidate], ordered[other], target)
        for candidate, other in combinations(ordered, 2)
    }
    beaten, places, levels = find_significant_wins(leads), list[Place](), dict[str, int]()
    beaten |= {(first, second) for first, second in leads if is_far_ahead(ordered[first], ordered[second], target)}
    last_reaching = 0  # `ordered` begins with the candidates that always reach the target.
    for name, result in ordered.items():
        levels[name] = 1 + max((levels[better] for better, worse in beaten if worse == name), default=-1)
        if result.measure.raced and result.times_to(target) is not None:
            last_reaching = max(last_reaching, levels[name])
        else:
            levels[name] = max(levels[name], last_reaching)
    for name, result in ordered.items():
        number = 1 + sum(level < levels[name] for level in levels.values())
        times = result.times_to(target)
        seconds = None if times is None else confidence_interval(times)
        beats = frozenset(worse for better, worse in beaten if better == name)
        places.append(Place(number, result, seconds, confidence_interval(result.errors), beats))

    def order(place: Place) -> tuple[int, bool, float]:
        return place.number, place.result.measure.raced and place.seconds is None, place.result.cost

    return sorted(places, key=order)


def get_decisive_factor(seeds: int) -> float:
    """Return the ratio of times that separates two strategies without a test, if it holds for all `seeds` seeds."""
    return max(3.0, math.pow(16, 1 / seeds))


def is_far_ahead(first: Result, second: Result, target: float) -> bool:
    """Return whether, with every seed, `first` reached the `target` and `second` did so far later or never.

    It is also far ahead if `second` missed the target with some seed, and ended far worse with all. A t-test can hardly
    find a difference, however large, with one or two seeds or between widely scattered losses.
    """
    if not first.measure.raced or (times := first.times_to(target)) is None:
        return False
    factor, others = get_decisive_factor(len(times)), [run.seconds_to(target) for run in second.runs]
    worst = max(*first.errors, target)
    if None in others and min(second.errors) > worst + factor * (worst - min(first.errors)):
        return True
    return all(other is None or other >= factor * seconds for seconds, other in zip(times, others, strict=True))


def count_seeds_needed(lead: Interval, seeds: int, tests: int) -> int | None:
    """Return how many seeds would make `lead` significant in a family of `tests` tests, or None if far too many.

    `lead` was measured with `seeds` seeds. Its mean and standard deviation are assumed to stay the same.
    """
    if not (lead.half_width and math.isfinite(lead.mean)):
        return None
    std = lead.half_width / float(special.stdtrit(seeds - 1, (1 + CONFIDENCE) / 2)) * math.sqrt(seeds)
    quantile = 1 - (1 - CONFIDENCE) / tests / 2
    counts = range(seeds + 1, max(_MAX_SEEDS, 2 * seeds) + 1)
    return next((n for n in counts if abs(lead.mean) * math.sqrt(n) > std * special.stdtrit(n - 1, quantile)), None)


def find_significant_wins(leads: Mapping[tuple[str, str], Interval]) -> set[tuple[str, str]]:
    """Return the (winner, loser) pairs of strategies that differ significantly, corrected for multiple comparisons."""
    return {pair for pair in find_significant(leads) if leads[pair].mean > 0}


def compute_lead(first: Result, second: Result, target: float) -> Interval:
    """Return a confidence interval for how much better the strategy `first` is than `second`.

    The strategies are compared by time to `target` if both reach it, and otherwise by final error.
    """
    times, others = first.times_to(target), second.times_to(target)
    if first.measure.raced and times is not None and others is not None:
        return paired_ratio(
            others, times, min_std=math.hypot(first.time_resolution_std(target), second.time_resolution_std(target))
        )
    return compare_errors(first, first.errors, second, second.errors)


def compare_errors(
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


def make_sort_key(result: Result, target: float) -> tuple[bool, float, str]:
    times = result.times_to(target) if result.measure.raced else None
    mean = confidence_interval(result.errors if times is None else [math.log(time) for time in times]).mean
    return times is None, mean, result.candidate.name
