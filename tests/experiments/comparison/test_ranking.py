"""Places, ties and the verdict."""

import dataclasses
import math
from collections.abc import Sequence

import numpy as np
import pytest

from anabranch.experiments.comparison.curves import LearningCurve
from anabranch.experiments.comparison.ranking import (
    Place,
    Result,
    default_target,
    describe_best_within_time,
    differ_significantly,
    format_recommendation,
    format_verdict,
    rank_candidates,
    speed_up,
)
from anabranch.experiments.comparison.terms import BASELINE_NAME, Candidate


def result(name: str, seconds: Sequence[float], finals: Sequence[float] | None = None, epochs: int = 20) -> Result:
    """Of runs whose last epoch alone is good enough."""
    finals = finals or [0.05] * len(seconds)
    runs = tuple(_run(at, error, epochs) for at, error in zip(seconds, finals, strict=True))
    return Result(Candidate(name, "averaging", 4), 0.1, runs)


def _run(whole: float, final: float, epochs: int) -> LearningCurve:
    seconds = tuple(whole * (at + 1) / epochs for at in range(epochs))
    return LearningCurve(seconds, (*[1.0] * (epochs - 1), final), epochs, whole, final)


def places(*results: Result, target: float = 0.06) -> dict[str, int]:
    return {place.result.candidate.name: place.number for place in rank_candidates(results, target)}


SLOW = result(BASELINE_NAME, [10, 10.1, 9.9])


def test_by_time_where_the_runs_tell_them_apart() -> None:
    fast, faster = result("fast", [5, 5.1, 4.9]), result("faster", [2, 2.1, 2.2])
    assert places(SLOW, fast, faster) == {"faster": 1, "fast": 2, BASELINE_NAME: 3}


def test_a_place_is_shared_with_its_first_alone() -> None:
    a, b = result("a", [4.0, 4.5, 5.0]), result("b", [4.6, 4.4, 5.3])
    assert not differ_significantly(a, b, 0.06)
    assert places(SLOW, b, a) == {"a": 1, "b": 1, BASELINE_NAME: 3}


def test_who_does_not_always_arrive_comes_after_by_the_error() -> None:
    late = result("late", [1, 1, 1], [0.05, 0.05, 0.09])
    worse = result("worse", [1, 1, 1], [0.2, 0.21, 0.22])
    assert places(worse, late, SLOW) == {BASELINE_NAME: 1, "late": 1, "worse": 3}
    (*_, last) = rank_candidates([worse, late, SLOW], 0.06)
    assert last.seconds is None
    assert last.error.mean == pytest.approx(0.21)


def test_one_seed_tells_nothing() -> None:
    one, other = result(BASELINE_NAME, [10]), result("fast", [1])
    assert places(one, other) == {"fast": 1, BASELINE_NAME: 1}
    assert "with one seed" in format_verdict(rank_candidates([one, other], 0.06), 0.06)


def test_verdicts() -> None:
    fast, also = result("fast", [5, 5.1, 4.9]), result("also", [5.2, 4.9, 5.0])
    assert (
        format_verdict(rank_candidates([SLOW, fast], 0.06), 0.06)
        == "fast reaches 6.00 % first, 2 times as fast as one process."
    )
    shared = format_verdict(rank_candidates([SLOW, fast, also], 0.06), 0.06)
    assert (
        shared
        == "fast, also: all reach 6.00 % first, and cannot be told apart; fast is 2 times as fast as one process."
    )
    alone = format_verdict(rank_candidates([SLOW, result("slower", [20, 21, 22])], 0.06), 0.06)
    assert alone == "Do not distribute: nobody reaches 6.00 % sooner than one process beyond the noise."
    tie = format_verdict(rank_candidates([SLOW, result("like", [9.9, 10.2, 9.8])], 0.06), 0.06)
    assert tie.endswith("beyond the noise; like cannot be told from it.")
    assert format_verdict(rank_candidates([SLOW, fast], 0.01), 0.01).startswith("Nobody reaches 1.00 % with every seed")


def test_who_beats_one_process_is_told_though_a_noisy_leader_does_not() -> None:
    alone = result(BASELINE_NAME, [10, 10.4, 9.7, 10.1, 9.9])
    noisy, steady = result("noisy", [3, 10, 9, 10.5, 3.5]), result("steady", [8, 8.4, 7.7, 8.1, 7.9])
    said = format_verdict(rank_candidates([alone, noisy, steady], 0.06), 0.06)
    assert said == (
        "Faster than one process to 6.00 %, beyond the noise: steady (1.2 times). In the first place, but not to be "
        "told from one process: noisy."
    )


def test_a_hair_is_no_difference_where_times_come_in_epochs() -> None:
    """Two strategies with epochs of 1 s: in the eighth all arrive, of one always 0.1 ms later."""
    one, other = (result(name, [8 + more] * 5, epochs=8) for name, more in (("one", 0.0), ("other", 1e-4)))
    assert not differ_significantly(one, other, 0.06)
    assert differ_significantly(one, result("an epoch later", [9.0] * 5, epochs=9), 0.06)
    # 1/8 of the time, twice: 0.177, over sqrt(12): 0.051; times 2.776 (t of 4 degrees) over sqrt(5): 0.063
    assert not differ_significantly(one, result("too near", [8.5] * 5, epochs=8), 0.06)  # log(8.5 / 8) = 0.061
    assert differ_significantly(one, result("far enough", [8.55] * 5, epochs=8), 0.06)  # 0.066


def test_one_process_may_be_the_one_that_never_arrives() -> None:
    never = result(BASELINE_NAME, [10, 10, 10], [0.2, 0.21, 0.22])
    found = format_verdict(rank_candidates([never, result("fast", [5, 5.1, 4.9])], 0.06), 0.06)
    assert found == "fast reaches 6.00 % first, where one process does not always arrive."


def test_speed_up_is_the_geometric_mean_over_the_seeds() -> None:
    assert speed_up(result("a", [1, 4]), result(BASELINE_NAME, [2, 2]), 0.06) == pytest.approx(1)
    assert speed_up(result("a", [1, 4], [0.5, 0.05]), SLOW, 0.06) is None


def test_the_target_is_a_tenth_above_one_process_and_reached_with_every_seed() -> None:
    one = result(BASELINE_NAME, [1, 1], [0.04, 0.06])
    assert default_target(one) == pytest.approx(0.066)
    assert one.times_to(default_target(one)) is not None


def learnt(chance: np.random.Generator, epoch: float = 1.0) -> LearningCurve:
    """Twenty epochs of so many seconds; runs differ by 10 %, epochs by 5 %."""
    spread = chance.normal(0, 0.1) + chance.normal(0, 0.05, 20)
    errors = [0.5 * (at + 1) ** -0.9 * math.exp(more) for at, more in enumerate(spread)]
    return LearningCurve(tuple(epoch * (at + 1) for at in range(20)), tuple(errors), 20, 20 * epoch, errors[-1])


def drawn(chance: np.random.Generator, epochs: dict[str, float], target: float | None = None) -> list[Place]:
    """One process, and strategies whose epochs take so long, with five seeds each."""
    found = [
        Result(Candidate(name, "averaging", 4), 0.1, tuple(learnt(chance, epoch) for _ in range(5)))
        for name, epoch in {BASELINE_NAME: 1.0, **epochs}.items()
    ]
    return rank_candidates(found, target or default_target(found[0]))


def test_equal_strategies_have_no_winner_but_by_chance() -> None:
    chance = np.random.default_rng(1)
    several = [drawn(chance, dict.fromkeys("abcd", 1.0)) for _ in range(400)]
    assert sum([place.number for place in places].count(1) == 1 for places in several) <= 20
    assert sum(places[-1].number > 1 for places in several) <= 28  # of 400 at 5 %, in 95 of 100 such tests


def test_real_differences_are_found_among_many() -> None:
    chance = np.random.default_rng(2)
    several = [drawn(chance, {"fast": 0.4, "b": 1.0, "c": 1.0, "d": 1.0}, 0.06) for _ in range(40)]
    assert sum(places[0].name == "fast" and places[1].number == 2 for places in several) >= 36


def test_errors_are_known_to_the_spread_of_their_examples() -> None:
    """Five seeds end in 2, 2, 2, 2 and 3 wrong, and in three more: on 100 examples that is no difference."""

    def wrong(name: str, numbers: Sequence[int], examples: int | None) -> Result:
        runs = [LearningCurve((1.0,), (n / 100,), 1, 1.0, n / 100, examples=examples) for n in numbers]
        return Result(Candidate(name, "averaging", 4), 0.1, tuple(runs))

    for examples, told in ((100, False), (10_000, True), (None, True)):
        one, other = wrong("one", [2, 2, 2, 2, 3], examples), wrong("other", [5, 5, 5, 5, 6], examples)
        assert differ_significantly(one, other, 0.001) is told


def test_ties_are_in_order_of_what_a_run_costs() -> None:
    """Four workers for a second cost more than one for two, where the runs tell no difference."""
    alone = result(BASELINE_NAME, [2, 9, 3])
    alone = dataclasses.replace(alone, candidate=Candidate(BASELINE_NAME, "averaging", 1))
    found = rank_candidates([result("dear", [1, 9.9, 3]), result("cheaper", [1, 8.9, 3]), alone], 0.06)
    assert [(place.name, place.number) for place in found] == [(BASELINE_NAME, 1), ("cheaper", 1), ("dear", 1)]
    assert format_verdict(found, 0.06) == (
        "Do not distribute: nobody reaches 6.00 % sooner than one process beyond the noise; cheaper, dear cannot be "
        "told from it."
    )


def test_a_given_target_that_one_process_misses_now_and_then() -> None:
    found = rank_candidates(
        [result(BASELINE_NAME, [1, 1, 1], [0.05, 0.07, 0.05]), result("like", [1, 1, 1], [0.05, 0.055, 0.06])], 0.06
    )
    assert format_verdict(found, 0.06).startswith(
        "Nobody can tell: one process does not reach 6.00 % with every seed, but nobody ends in a lower error beyond "
        "the noise; like cannot be told from it."
    )


def learning(name: str, first: Sequence[float], last: Sequence[float]) -> Result:
    """Errors after one and after ten seconds."""
    runs = tuple(LearningCurve((1.0, 10.0), errors, 2, 10.0, errors[1]) for errors in zip(first, last, strict=True))
    return Result(Candidate(name, "averaging", 4), 0.1, runs)


ALONE_AT_FIRST = learning(BASELINE_NAME, [0.30, 0.31, 0.32], [0.02, 0.021, 0.022])


def test_who_has_less_time_is_told_who_is_better_then() -> None:
    sooner = learning("sooner", [0.10, 0.11, 0.12], [0.05, 0.051, 0.052])
    places = rank_candidates([ALONE_AT_FIRST, sooner], 0.03)
    assert format_recommendation(places, 0.03, 1.5) == (
        "Do not distribute: nobody reaches 3.00 % sooner than one process beyond the noise. "
        "With 1.5 s and no more it is sooner: 11.00 % wrong, where one process is at 31.00 %."
    )
    assert format_recommendation(places, 0.03, 10.0) == format_verdict(places, 0.03)
    nobody = format_recommendation(rank_candidates([ALONE_AT_FIRST, sooner], 0.001), 0.001, 1.5)
    assert nobody.startswith("Nobody reaches 0.10 %")
    assert nobody.endswith("where one process is at 31.00 %.")


def test_who_is_better_in_haste_must_be_beyond_the_noise() -> None:
    like = learning("like", [0.10, 0.31, 0.50], [0.05, 0.05, 0.05])
    assert describe_best_within_time([ALONE_AT_FIRST, like], 1.5) is None
    assert describe_best_within_time([ALONE_AT_FIRST, result("late", [20, 20, 20])], 1.5) is None
    assert describe_best_within_time([ALONE_AT_FIRST], 0.5) is None  # no epoch has ended


def test_who_cannot_be_told_from_the_best_in_haste_is_named() -> None:
    best, like = learning("best", [0.10, 0.11, 0.12], [0.05] * 3), learning("like", [0.12, 0.10, 0.13], [0.05] * 3)
    said = describe_best_within_time([ALONE_AT_FIRST, best, like], 1.5)
    assert said is not None
    assert said.endswith("where one process is at 31.00 %; like cannot be told from it.")


def test_where_a_strategy_wins_nothing_is_added() -> None:
    faster = learning("faster", [0.01, 0.011, 0.012], [0.01, 0.01, 0.01])
    places = rank_candidates([ALONE_AT_FIRST, faster], 0.03)
    assert (
        format_recommendation(places, 0.03, 1.5)
        == format_verdict(places, 0.03)
        == "faster reaches 3.00 % first, 10 times as fast as one process."
    )
