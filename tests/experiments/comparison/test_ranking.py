"""Ranking of candidates, ties, and the verdict that summarizes a comparison."""

import dataclasses
import math
from collections.abc import Sequence

import numpy as np
import pytest
from scipy import stats

from anabranch.experiments.comparison.curves import LearningCurve
from anabranch.experiments.comparison.ranking import (
    Place,
    Result,
    choose_target,
    compute_lead,
    default_target,
    rank_candidates,
    speed_up,
)
from anabranch.experiments.comparison.tables import _format_column
from anabranch.experiments.comparison.terms import BASELINE_NAME, Candidate
from anabranch.experiments.comparison.verdict import describe_best_within_time, format_recommendation, format_verdict
from anabranch.training.measure import ERROR, LOSS, Measure


def differ_significantly(first, second, target):
    lead = compute_lead(first, second, target)
    return lead.low is not None and not lead.low <= 0 <= lead.high


def result(name: str, seconds: Sequence[float], finals: Sequence[float] | None = None, epochs: int = 20) -> Result:
    """Return a result whose runs take `seconds` and reach a low error only in their last epoch."""
    finals = finals or [0.05] * len(seconds)
    runs = tuple(_run(at, error, epochs) for at, error in zip(seconds, finals, strict=True))
    return Result(Candidate(name, "averaging", 4), 0.1, runs)


def _run(total_seconds: float, final: float, epochs: int) -> LearningCurve:
    seconds = tuple(total_seconds * (at + 1) / epochs for at in range(epochs))
    return LearningCurve(seconds, (*[1.0] * (epochs - 1), final), epochs, total_seconds, final)


def places(*results: Result, target: float = 0.06) -> dict[str, int]:
    return {place.result.candidate.name: place.number for place in rank_candidates(results, target)}


SLOW = result(BASELINE_NAME, [10, 10.1, 9.9])


def test_strategies_with_significantly_different_times_to_target_are_ranked_by_time() -> None:
    fast, faster = result("fast", [5, 5.1, 4.9]), result("faster", [2, 2.1, 2.2])
    assert places(SLOW, fast, faster) == {"faster": 1, "fast": 2, BASELINE_NAME: 3}


def test_strategies_without_significant_difference_tie_in_the_ranking() -> None:
    a, b = result("a", [4.0, 4.5, 5.0]), result("b", [4.6, 4.4, 5.3])
    assert not differ_significantly(a, b, 0.06)
    assert places(SLOW, b, a) == {"a": 1, "b": 1, BASELINE_NAME: 3}


def test_strategies_that_miss_target_error_are_ranked_by_final_error() -> None:
    late = result("late", [1, 1, 1], [0.05, 0.05, 0.09])
    worse = result("worse", [1, 1, 1], [0.2, 0.21, 0.22])
    assert places(worse, late, SLOW) == {BASELINE_NAME: 1, "late": 1, "worse": 3}
    (*_, last) = rank_candidates([worse, late, SLOW], 0.06)
    assert last.seconds is None
    assert last.error.mean == pytest.approx(0.21)


def test_cheap_strategy_that_missed_the_target_once_is_listed_after_those_that_it_ties_with() -> None:
    ranking = rank_candidates([result("late", [1, 1, 1], [0.05, 0.05, 0.09]), SLOW], 0.06)
    assert [(place.name, place.number) for place in ranking] == [(BASELINE_NAME, 1), ("late", 1)]
    assert format_verdict(ranking, 0.06).endswith("But late did not reach the target with every seed.")


@pytest.mark.parametrize(
    ("values", "text"),
    [([1.0, 2.0], "1.5 (1 to 2)"), ([1.0, 1.1], "1.05 ± 0.635"), ([-1.0, -2.0], "-1.5 ± 6.35"), ([2.0], "2")],
)
def test_table_gives_the_range_if_the_interval_of_positive_values_would_include_negative_ones(values, text) -> None:
    assert _format_column([values], "{:.3g}") == [text]


def test_column_does_not_mix_ranges_and_intervals() -> None:
    assert _format_column([[1.0, 1.1], None, [1.0, 2.0]], "{:.3g}") == ["1.05 (1 to 1.1)", "", "1.5 (1 to 2)"]


def test_comparison_with_one_seed_reports_a_tie_and_mentions_the_single_seed() -> None:
    one, other = result(BASELINE_NAME, [10]), result("fast", [1])
    assert places(one, other) == {"fast": 1, BASELINE_NAME: 1}
    assert "with a single seed" in format_verdict(rank_candidates([one, other], 0.06), 0.06)


def test_verdict_text_describes_each_possible_outcome_of_the_comparison() -> None:
    fast, also = result("fast", [5, 5.1, 4.9]), result("also", [5.2, 4.9, 5.0])
    assert (
        format_verdict(rank_candidates([SLOW, fast], 0.06), 0.06)
        == "fast reached 6.00% test error first, with a 2x speed-up over one process."
    )
    shared = format_verdict(rank_candidates([SLOW, fast, also], 0.06), 0.06)
    assert shared == (
        "fast and also tied for first place, with no significant difference between them. "
        "fast reached 6.00% test error with a 2x speed-up over one process."
    )
    no_winner = format_verdict(rank_candidates([SLOW, result("slower", [20, 21, 22])], 0.06), 0.06)
    assert no_winner == "No strategy reached 6.00% test error significantly faster than one process."
    tie = format_verdict(rank_candidates([SLOW, result("like", [9.9, 10.2, 9.8])], 0.06), 0.06)
    assert tie.endswith("faster than one process. like did not differ significantly from one process.")
    unreached = format_verdict(rank_candidates([SLOW, fast], 0.01), 0.01)
    assert unreached.startswith("No candidate reached 1.00% test error with every seed")


def test_verdict_names_the_strategy_that_significantly_beats_the_baseline() -> None:
    """It does so even if another strategy ranks first without a significant lead."""
    baseline = result(BASELINE_NAME, [10, 10.4, 9.7, 10.1, 9.9])
    noisy, steady = result("noisy", [3, 10, 9, 10.5, 3.5]), result("steady", [8, 8.4, 7.7, 8.1, 7.9])
    verdict = format_verdict(rank_candidates([baseline, noisy, steady], 0.06), 0.06)
    assert verdict == (
        "steady (1.2x speed-up) reached 6.00% test error significantly faster than one process. "
        "noisy ranked in first place, but did not differ significantly from one process."
    )


def test_time_difference_much_smaller_than_an_epoch_is_not_significant() -> None:
    """Epochs take 1 s, and all runs reach the target in the eighth. One candidate is always 0.1 ms later."""
    one, other = (result(name, [8 + more] * 5, epochs=8) for name, more in (("one", 0.0), ("other", 1e-4)))
    assert not differ_significantly(one, other, 0.06)
    assert differ_significantly(one, result("an epoch later", [9.0] * 5, epochs=9), 0.06)
    # Both times have a resolution of 1/8: sqrt(2) / 8 / sqrt(12) = 0.051. With t = 2.776 (4 degrees of freedom), the
    # threshold is 0.051 * 2.776 / sqrt(5) = 0.063.
    assert not differ_significantly(one, result("too near", [8.5] * 5, epochs=8), 0.06)  # log(8.5 / 8) = 0.061
    assert differ_significantly(one, result("far enough", [8.55] * 5, epochs=8), 0.06)  # 0.066


def test_verdict_mentions_that_single_process_baseline_missed_the_target() -> None:
    never = result(BASELINE_NAME, [10, 10, 10], [0.2, 0.21, 0.22])
    verdict = format_verdict(rank_candidates([never, result("fast", [5, 5.1, 4.9])], 0.06), 0.06)
    assert verdict == "fast reached 6.00% test error first, while one process did not always reach it."


def test_speed_up_is_the_geometric_mean_over_the_seeds() -> None:
    assert speed_up(result("a", [1, 4]), result(BASELINE_NAME, [2, 2]), 0.06) == pytest.approx(1)
    assert speed_up(result("a", [1, 4], [0.5, 0.05]), SLOW, 0.06) is None


def test_default_target_error_is_ten_percent_above_the_worst_baseline_error() -> None:
    one = result(BASELINE_NAME, [1, 1], [0.04, 0.06])
    assert default_target(one) == pytest.approx(0.066)
    assert one.times_to(default_target(one)) is not None


def random_curve(rng: np.random.Generator, epoch_seconds: float = 1.0) -> LearningCurve:
    """Return a curve of 20 epochs whose errors vary by 10% between runs and by 5% between epochs."""
    spread = rng.normal(0, 0.1) + rng.normal(0, 0.05, 20)
    errors = [0.5 * (at + 1) ** -0.9 * math.exp(more) for at, more in enumerate(spread)]
    seconds = tuple(epoch_seconds * (at + 1) for at in range(20))
    return LearningCurve(seconds, tuple(errors), 20, 20 * epoch_seconds, errors[-1])


def random_ranking(rng: np.random.Generator, epochs: dict[str, float], target: float | None = None) -> list[Place]:
    """Rank the baseline and strategies with the seconds per epoch in `epochs`, with five random runs each."""
    results = [
        Result(Candidate(name, "averaging", 4), 0.1, tuple(random_curve(rng, epoch) for _ in range(5)))
        for name, epoch in {BASELINE_NAME: 1.0, **epochs}.items()
    ]
    return rank_candidates(results, target or default_target(results[0]))


@pytest.mark.slow
def test_ranking_equally_fast_strategies_rarely_declares_a_winner() -> None:
    rng = np.random.default_rng(1)
    several = [random_ranking(rng, dict.fromkeys("abcd", 1.0)) for _ in range(400)]
    assert sum([place.number for place in places].count(1) == 1 for places in several) <= 20
    assert sum(places[-1].number > 1 for places in several) <= 28  # 95th percentile of Binomial(400, 0.05)


def test_clearly_faster_strategy_usually_ranks_first_without_a_tie() -> None:
    rng = np.random.default_rng(2)
    several = [random_ranking(rng, {"fast": 0.4, "b": 1.0, "c": 1.0, "d": 1.0}, 0.06) for _ in range(40)]
    assert sum(places[0].name == "fast" and places[1].number == 2 for places in several) >= 36


def test_error_difference_is_not_significant_on_a_small_test_set() -> None:
    """A difference of three percentage points is within the sampling error of 100 test examples."""

    def with_errors(name: str, numbers: Sequence[int], examples: int | None) -> Result:
        runs = [LearningCurve((1.0,), (n / 100,), 1, 1.0, n / 100, examples=examples) for n in numbers]
        return Result(Candidate(name, "averaging", 4), 0.1, tuple(runs))

    for examples, significant in ((100, False), (10_000, True), (None, True)):
        one, other = with_errors("one", [2, 2, 2, 2, 3], examples), with_errors("other", [5, 5, 5, 5, 6], examples)
        assert differ_significantly(one, other, 0.001) is significant


def test_tied_strategies_are_ordered_by_run_time_multiplied_by_worker_count() -> None:
    """Four workers for one second cost more than one worker for two seconds."""
    baseline = result(BASELINE_NAME, [2, 9, 3])
    baseline = dataclasses.replace(baseline, candidate=Candidate(BASELINE_NAME, "averaging", 1))
    ranking = rank_candidates([result("costly", [1, 9.9, 3]), result("cheaper", [1, 8.9, 3]), baseline], 0.06)
    assert [(place.name, place.number) for place in ranking] == [(BASELINE_NAME, 1), ("cheaper", 1), ("costly", 1)]
    assert format_verdict(ranking, 0.06) == (
        "No strategy reached 6.00% test error significantly faster than one process. "
        "cheaper and costly did not differ significantly from one process."
    )


def test_verdict_is_inconclusive_when_baseline_misses_target_with_some_seeds() -> None:
    ranking = rank_candidates(
        [result(BASELINE_NAME, [1, 1, 1], [0.05, 0.07, 0.05]), result("like", [1, 1, 1], [0.05, 0.055, 0.06])], 0.06
    )
    assert format_verdict(ranking, 0.06).startswith(
        "Inconclusive: one process did not reach 6.00% test error with every seed, and no strategy had a significantly "
        "lower final error. like did not differ significantly from one process."
    )


def two_point_result(name: str, first: Sequence[float], last: Sequence[float]) -> Result:
    """Return a result with the errors `first` after one second and `last` after ten seconds."""
    runs = tuple(LearningCurve((1.0, 10.0), errors, 2, 10.0, errors[1]) for errors in zip(first, last, strict=True))
    return Result(Candidate(name, "averaging", 4), 0.1, runs)


SLOW_STARTING_BASELINE = two_point_result(BASELINE_NAME, [0.30, 0.31, 0.32], [0.02, 0.021, 0.022])


def test_recommendation_names_the_strategy_with_lowest_error_at_the_time_limit() -> None:
    sooner = two_point_result("sooner", [0.10, 0.11, 0.12], [0.05, 0.051, 0.052])
    places = rank_candidates([SLOW_STARTING_BASELINE, sooner], 0.03)
    assert format_recommendation(places, 0.03, 1.5) == (
        "No strategy reached 3.00% test error significantly faster than one process. "
        "With a time limit of 1.5 s, sooner is best: 11.00% test error, against 31.00% for one process."
    )
    assert format_recommendation(places, 0.03, 10.0) == format_verdict(places, 0.03)
    unreached = format_recommendation(rank_candidates([SLOW_STARTING_BASELINE, sooner], 0.001), 0.001, 1.5)
    assert unreached.startswith("No candidate reached 0.10%")
    assert unreached.endswith("against 31.00% for one process.")


def test_no_strategy_is_recommended_for_a_time_limit_without_a_significant_lead() -> None:
    like = two_point_result("like", [0.10, 0.31, 0.50], [0.05, 0.05, 0.05])
    assert describe_best_within_time([SLOW_STARTING_BASELINE, like], 1.5) is None
    assert describe_best_within_time([SLOW_STARTING_BASELINE, result("late", [20, 20, 20])], 1.5) is None
    assert describe_best_within_time([SLOW_STARTING_BASELINE], 0.5) is None  # no epoch has ended


def test_recommendation_for_a_time_limit_mentions_tied_strategies() -> None:
    best, like = (
        two_point_result("best", [0.10, 0.11, 0.12], [0.05] * 3),
        two_point_result("like", [0.12, 0.10, 0.13], [0.05] * 3),
    )
    description = describe_best_within_time([SLOW_STARTING_BASELINE, best, like], 1.5)
    assert description is not None
    assert description.endswith("against 31.00% for one process. like did not differ significantly from best.")


def test_recommendation_names_only_the_winner_when_one_strategy_is_clearly_fastest() -> None:
    faster = two_point_result("faster", [0.01, 0.011, 0.012], [0.01, 0.01, 0.01])
    places = rank_candidates([SLOW_STARTING_BASELINE, faster], 0.03)
    assert (
        format_recommendation(places, 0.03, 1.5)
        == format_verdict(places, 0.03)
        == "faster reached 3.00% test error first, with a 10x speed-up over one process."
    )


def test_two_seeds_separate_a_strategy_that_is_twenty_times_slower_or_never_reaches_the_target() -> None:
    baseline, slow = result(BASELINE_NAME, [1.0, 1.6], epochs=2), result("slow", [26, 21], epochs=2)
    never = result("never", [1, 1], [0.07, 0.2])
    assert not differ_significantly(baseline, slow, 0.06)
    assert not differ_significantly(baseline, never, 0.06)
    assert places(baseline, slow, never) == {BASELINE_NAME: 1, "slow": 2, "never": 3}
    assert places(result(BASELINE_NAME, [1]), result("slow", [20])) == {BASELINE_NAME: 1, "slow": 2}
    assert set(places(baseline, result("once slow", [20, 1.7])).values()) == {1}


def test_recommended_number_of_seeds_is_the_smallest_at_which_a_t_test_succeeds() -> None:
    ranking = rank_candidates([result(BASELINE_NAME, [10, 10], epochs=1000), result("fast", [6, 8], epochs=1000)], 0.06)
    ratios = np.log([10 / 6, 10 / 8])
    total = next(
        n for n in range(3, 50) if 2 * stats.t.sf(ratios.mean() / ratios.std(ddof=1) * math.sqrt(n), n - 1) < 0.05
    )
    advice = f"Run about {total - 2} more seeds ({total} in all) to separate fast from one process."
    assert advice in format_recommendation(ranking, 0.06, 1.0)
    same = rank_candidates([result(BASELINE_NAME, [9, 10]), result("same", [10, 9.01])], 0.06)
    assert "too small for more seeds" in format_recommendation(same, 0.06, 1.0)


@pytest.mark.parametrize(("first", "final", "target"), [(3.2, 3.0, 3.02), (100.0, 0.01, 0.011), (-1.0, -2.0, -1.9)])
def test_default_target_loss_is_close_to_the_final_loss_on_any_scale(first: float, final: float, target: float) -> None:
    baseline = dataclasses.replace(two_point_result(BASELINE_NAME, [first], [final]), measure=LOSS)
    assert default_target(baseline) == pytest.approx(target)


UNTRAINED = 0.9


def draw_result(
    rng: np.random.Generator, name: str, measure: Measure, seeds: int, points: int, flaw: str = ""
) -> Result:
    """Return noisy curves that fall from `UNTRAINED` to about 0.1 in 10 s, unless the candidate has a `flaw`."""
    runs = []
    for _ in range(seeds):
        progress = np.arange(1, points + 1) / points
        errors = (0.1 + 0.8 * np.exp(-5 * progress)) * np.exp(rng.normal(0, 0.08) + rng.normal(0, 0.04, points))
        if flaw == "plateau":
            errors += 0.3
        if flaw == "unstable":  # It sometimes touches the target first, and then ends anywhere above the start.
            errors[-1] = UNTRAINED * rng.uniform(1, 1.1 if measure is ERROR else 20)
            errors[:-1] = errors[-1] if not runs or rng.random() < 0.5 else errors[:-1] / 3
        seconds = progress * {"": 10, "slow": 60}.get(flaw, 2)
        runs.append(LearningCurve(tuple(seconds), tuple(errors), points, seconds[-1], errors[-1], examples=2000))
    return Result(Candidate(name, "averaging", 4), 0.1, tuple(runs), measure)


def draw_ranking(rng: np.random.Generator, measure: Measure, seeds: int, flaws: Sequence[str]) -> list[Place]:
    points = int(rng.choice([1, 5, 20, 100]))
    results = [draw_result(rng, BASELINE_NAME, measure, seeds, points)]
    results += [draw_result(rng, flaw or f"copy {n}", measure, seeds, points, flaw) for n, flaw in enumerate(flaws)]
    return rank_candidates(results, choose_target(results, [UNTRAINED] * seeds))


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("measure", [ERROR, LOSS], ids=["error", "loss"])
@pytest.mark.parametrize(("seeds", "copies"), [(3, 1), (5, 1), (5, 3)])
def test_identical_candidates_tie_in_about_95_percent_of_draws(measure: Measure, seeds: int, copies: int) -> None:
    rng = np.random.default_rng(seeds + copies)
    splits = sum(draw_ranking(rng, measure, seeds, [""] * copies)[-1].number > 1 for _ in range(400))
    assert splits <= 28  # 95th percentile of Binomial(400, 0.05)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("measure", [ERROR, LOSS], ids=["error", "loss"])
@pytest.mark.parametrize("seeds", [2, 3, 5])
def test_clearly_worse_candidate_never_wins_and_a_miss_never_ranks_above_a_hit(measure: Measure, seeds: int) -> None:
    rng, flaws = np.random.default_rng(seeds), ["slow", "plateau", "unstable"]
    for _ in range(150):
        ranking = draw_ranking(rng, measure, seeds, ["", *flaws])
        assert ranking[0].name not in flaws
        assert all(place.number > 1 for place in ranking if place.name in ("plateau", "unstable"))
        has_missed = [place.seconds is None for place in ranking]
        assert has_missed == sorted(has_missed)


@pytest.mark.parametrize(
    ("measure", "untrained", "curve", "target"),
    [
        (LOSS, 3.0, [2.0], 2.1),  # A single evaluation still gives a margin.
        (LOSS, 1.2, [1.0, 1.5], 1.02),  # The baseline overfits.
        (ERROR, 0.9, [0.88], 0.89),  # 1.1 times the error would be worse than the untrained model.
        (ERROR, 0.5, [0.0], 0.01),  # one of 100 test examples
    ],
)
def test_default_target_lies_between_the_baseline_and_the_untrained_model(measure, untrained, curve, target) -> None:
    run = LearningCurve(tuple(range(1, len(curve) + 1)), tuple(curve), 1, len(curve), curve[-1], examples=100)
    baseline = Result(Candidate(BASELINE_NAME, "averaging", 1), 0.1, (run,), measure)
    assert choose_target([baseline], [untrained]) == pytest.approx(target, abs=1e-4)


def test_default_target_comes_from_another_candidate_if_the_baseline_learns_nothing() -> None:
    results = [result(BASELINE_NAME, [1], [0.95]), result("learns", [1], [0.2])]
    assert choose_target(results, [0.9]) == pytest.approx(0.22)
