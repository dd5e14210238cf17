"""Intervals against numbers from a table of Student's t."""

import math

import pytest

from anabranch.experiments.comparison.ranking import (
    Interval,
    confidence_interval,
    find_significant,
    paired_difference,
    paired_ratio,
)


def test_a_mean_of_three() -> None:
    found = confidence_interval([1.0, 2.0, 3.0])
    assert found.mean == 2
    assert found.half_width == pytest.approx(4.3027 / math.sqrt(3), rel=1e-4)  # t of two degrees of freedom, 0.975
    assert found.low == pytest.approx(2 - 2.4841, rel=1e-3)
    assert not found.excludes_zero


def test_one_value_has_no_interval_and_tells_nothing() -> None:
    assert confidence_interval([5.0]) == Interval(5.0, None, None)
    assert not confidence_interval([5.0]).excludes_zero
    assert confidence_interval([5.0]).half_width is None
    with pytest.raises(ValueError, match="no values"):
        confidence_interval([])


def test_equal_values_are_certain() -> None:
    assert confidence_interval([2.0, 2.0]) == Interval(2.0, 2.0, 2.0)
    assert confidence_interval([2.0, 2.0]).excludes_zero
    assert not confidence_interval([0.0, 0.0]).excludes_zero


def test_a_coarse_measure_has_a_least_spread() -> None:
    assert confidence_interval([2.0, 2.0], min_std=0.5).half_width == pytest.approx(
        12.706 * 0.5 / math.sqrt(2), rel=1e-4
    )
    assert confidence_interval([1.0, 3.0], min_std=0.5) == confidence_interval(
        [1.0, 3.0]
    )  # which is less than they have


def test_pairs_see_what_seeds_hide() -> None:
    one, other = [1.0, 5.0, 9.0], [1.1, 5.2, 9.1]
    assert not confidence_interval([*one, *[-value for value in other]]).excludes_zero
    difference = paired_difference(one, other)
    assert difference.mean == pytest.approx(-0.4 / 3)
    assert not difference.excludes_zero  # -0.133 and a half of 4.3027 * 0.0577 / sqrt(3) = 0.143
    assert paired_difference(one, [1.11, 5.12, 9.11]).excludes_zero
    with pytest.raises(ValueError, match="zip"):
        paired_difference([1.0], [1.0, 2.0])


def test_an_example_more_with_each_of_two_seeds_is_no_proof() -> None:
    assert not paired_difference([1 / 360, 2 / 360], [2 / 360, 3 / 360]).excludes_zero
    assert paired_difference([1 / 360, 2 / 360, 1 / 360], [5 / 360, 6 / 360, 5 / 360]).excludes_zero


def test_the_chance_is_that_of_the_interval() -> None:
    at_the_edge = [value + 4.30265 / math.sqrt(3) for value in (-1.0, 0.0, 1.0)]  # t of two degrees of freedom, 0.975
    assert confidence_interval(at_the_edge).p_value == pytest.approx(0.05, rel=1e-4)
    assert (
        confidence_interval([5.0]).p_value,
        confidence_interval([2.0, 2.0]).p_value,
        confidence_interval([0.0, 0.0]).p_value,
    ) == (1, 0, 1)


def test_of_several_the_first_must_be_the_surest() -> None:
    """Holm's steps: 0.05 over 3, over 2, over 1; who fails ends it."""

    def certain(*chances: float) -> set[int]:
        return find_significant({at: Interval(1.0, 0.5, 1.5, chance) for at, chance in enumerate(chances)})

    assert certain(0.04, 0.01, 0.02) == {0, 1, 2}
    assert certain(0.04, 0.01, 0.03) == {1}
    assert certain(0.02, 0.02, 0.02) == set()


def test_ratios_are_logarithms() -> None:
    assert paired_ratio([2.0, 8.0], [1.0, 4.0]).mean == pytest.approx(math.log(2))
    assert paired_ratio([2.0, 8.0], [1.0, 4.0]).excludes_zero


def test_units() -> None:
    assert Interval(1.0, 0.5, 1.5).scale(100) == Interval(100.0, 50.0, 150.0)
    assert Interval(1.0, None, None).scale(2) == Interval(2.0, None, None)
