"""The sentences that state the conclusion of a comparison."""

import math
from collections.abc import Sequence
from itertools import combinations

from anabranch.experiments.comparison.ranking import (
    Place,
    Result,
    compare_errors,
    compute_lead,
    confidence_interval,
    count_seeds_needed,
    find_significant_wins,
    make_sort_key,
    speed_up,
)
from anabranch.experiments.comparison.study import Study
from anabranch.experiments.comparison.terms import BASELINE_NAME
from anabranch.training.measure import Measure
from anabranch.utils.formatting import format_count

_SINGLE_SEED = "Significance cannot be tested with a single seed."
_ENOUGH_SEEDS = 5  # Suggested after a single seed, which gives no estimate of the noise.


def format_conclusion(study: Study) -> str:
    """Return the recommendation of `study`, with a warning if the target or the final models make it misleading."""
    recommendation = format_recommendation(study.places, study.target, study.equal_seconds)
    if not study.untrained:
        return recommendation
    measure, leader, start = study.terms.measure, study.places[0], confidence_interval(study.untrained).mean
    untrained = f"the untrained model, which has {_format_goal(measure, start)}"
    if all(result.times_to(math.nextafter(start, -math.inf)) is None for result in study.results.values()):
        return f"No candidate improved on {untrained}, with every seed. Try another --learning-rate, or train longer."
    if met := sum(error <= study.target for error in study.untrained):
        return (
            f"{recommendation} But the untrained model already meets the target with {met} of "
            f"{format_count(len(study.untrained), 'seed')}. Set a lower --target-{measure.key}."
        )
    if leader.seconds is not None and leader.error.mean > (study.target + start) / 2:
        return (
            f"{recommendation} But {leader.name} then overfits or becomes unstable: it ends with "
            f"{_format_goal(measure, leader.error.mean)}, against {measure.format_error(start)} before training."
        )
    return recommendation


def format_verdict(places: Sequence[Place], target: float) -> str:
    """Summarize the ranking in a few sentences that name the best strategy, if there is one."""
    first = [place for place in places if place.number == 1]
    reached = [place for place in first if place.seconds is not None]
    baseline = next(place for place in places if place.name == BASELINE_NAME)
    if not baseline.result.measure.raced:
        return _describe_final_values(first, baseline, target) + _describe_unreliable(places)
    goal = _format_goal(baseline.result.measure, target)
    if not reached:
        return f"No candidate reached {goal} with every seed. {_advise_reaching(baseline.result.measure)}"
    if len(baseline.result.runs) == 1:
        leader = min(reached, key=lambda place: make_sort_key(place.result, target))
        return f"{_as_subject(leader.name)} reached {goal} first. {_SINGLE_SEED}"
    if baseline in first:
        return _describe_no_winner(first, baseline, goal)
    faster = [place for place in places if BASELINE_NAME in place.beats]
    if any(place not in faster for place in first):
        return _describe_noisy_leaders(first, faster, baseline, target)
    names, gain = [place.name for place in reached], speed_up(reached[0].result, baseline.result, target)
    speed = f"with a {gain:.2g}x speed-up over one process" if gain else "while one process did not always reach it"
    ties = _describe_ties([place.name for place in first if place not in reached], names[0]) + _describe_misses(first)
    if len(names) == 1:
        return f"{names[0]} reached {goal} first, {speed}.{ties}"
    return (
        f"{_join_names(names)} tied for first place, with no significant difference between them. "
        f"{names[0]} reached {goal} {speed}.{ties}"
    )


def _format_goal(measure: Measure, error: float) -> str:
    """Format a value of the metric for a sentence, such as "5.00% test error" or "a test loss of 2.31"."""
    value = measure.format_error(error)
    return f"{value} test {measure.name}" if measure.unit else f"a test {measure.name} of {value}"


def _advise_reaching(measure: Measure) -> str:
    return f"Increase --target-{measure.key} or --epochs."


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
        return f"No strategy reached {goal} significantly faster than one process.{ties}{_describe_misses(first)}"
    measure = baseline.result.measure
    return (
        f"Inconclusive: one process did not reach {goal} with every seed, and no strategy had a significantly lower "
        f"final {measure.name}.{ties} {_advise_reaching(measure)}"
    )


def _describe_ties(names: Sequence[str], reference: str) -> str:
    """Return a sentence saying that the strategies `names` did not differ significantly from `reference`.

    The sentence has a leading space. Return an empty string if `names` is empty.
    """
    return f" {_as_subject(_join_names(names))} did not differ significantly from {reference}." if names else ""


def _describe_misses(first: Sequence[Place]) -> str:
    """Return a sentence, with a leading space, that names those in first place that missed the target with a seed."""
    names = [place.name for place in first if place.seconds is None]
    return f" But {_join_names(names)} did not reach the target with every seed." if names else ""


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
    goal = _format_goal(baseline.result.measure, target)
    return (
        f"{_join_names(winners)} reached {goal} significantly faster than one process. "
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

    If one process ranks first or no candidate reaches the target, it also names the best strategy under a time limit of
    `seconds`. If first place is shared, it says how many more seeds to run.
    """
    first = [place.name for place in places if place.number == 1]
    none_reached, time_limited = all(place.seconds is None for place in places), None
    if places[0].result.measure.raced and (BASELINE_NAME in first or none_reached):
        time_limited = describe_best_within_time([place.result for place in places], seconds)
    return " ".join(filter(None, [format_verdict(places, target), time_limited, describe_seeds_needed(places, target)]))


def describe_best_within_time(results: Sequence[Result], seconds: float) -> str | None:
    """Return a sentence naming the strategy with the lowest error after `seconds`.

    Return None unless that strategy is significantly better than one process.
    """
    known = {result.candidate.name: (result, errors) for result in results if (errors := result.errors_at(seconds))}
    means = {name: confidence_interval(errors).mean for name, (_, errors) in known.items()}
    best, *others = sorted(known, key=means.__getitem__) or [BASELINE_NAME]
    beaten = find_significant_wins(
        {pair: compare_errors(*known[pair[0]], *known[pair[1]]) for pair in combinations([best, *others], 2)}
    )
    if (best, BASELINE_NAME) not in beaten:
        return None
    measure = results[0].measure
    best_error, baseline_error = _format_goal(measure, means[best]), measure.format_error(means[BASELINE_NAME])
    ties = _describe_ties([name for name in known if name in others and (best, name) not in beaten], best)
    limit = f"With a time limit of {seconds:.3g} s"
    return f"{limit}, {best} is best: {best_error}, against {baseline_error} for one process.{ties}"


def describe_seeds_needed(places: Sequence[Place], target: float) -> str:
    """Return a sentence that says how many more seeds would break the tie for first place, or "" without a tie."""
    leader, *tied = sorted(
        (place.result for place in places if place.number == 1), key=lambda result: make_sort_key(result, target)
    )
    seeds, reuse = len(leader.runs), "Finished runs are reused if the output directory is the same."
    if not tied:
        return ""
    if seeds == 1:
        return f"Run {_ENOUGH_SEEDS - 1} more seeds ({_ENOUGH_SEEDS} in all) to test the differences. {reuse}"
    needed = {
        other.candidate.name: count
        for other in tied
        if (count := count_seeds_needed(compute_lead(leader, other, target), seeds, math.comb(len(places), 2)))
    }
    if not needed:
        return "The differences in first place are too small for more seeds to be likely to separate them."
    total = max(needed.values())
    return (
        f"Run about {format_count(total - seeds, 'more seed')} ({total} in all) to separate {leader.candidate.name} "
        f"from {_join_names(list(needed))}. {reuse}"
    )
