"""Confidence intervals and significance tests, checked against a table of Student's t distribution."""

import math

import pytest

from anabranch.experiments.comparison.ranking import (
    Interval,
    confidence_interval,
    find_significant,
    paired_difference,
    paired_ratio,
)


def excludes_zero(interval):
    return interval.low is not None and not interval.low <= 0 <= interval.high


def test_confidence_interval_of_three_values_matches_t_table() -> None:
    interval = confidence_interval([1.0, 2.0, 3.0])
    assert interval.mean == 2
    assert interval.half_width == pytest.approx(4.3027 / math.sqrt(3), rel=1e-4)  # 97.5% quantile, 2 degrees of freedom
    assert interval.low == pytest.approx(2 - 2.4841, rel=1e-3)
    assert not excludes_zero(interval)


def test_single_value_has_no_confidence_interval_and_empty_input_raises() -> None:
    assert confidence_interval([5.0]) == Interval(5.0, None, None)
    assert not excludes_zero(confidence_interval([5.0]))
    assert confidence_interval([5.0]).half_width is None
    with pytest.raises(ValueError, match="empty sequence"):
        confidence_interval([])


def test_identical_values_give_zero_width_interval() -> None:
    assert confidence_interval([2.0, 2.0]) == Interval(2.0, 2.0, 2.0)
    assert excludes_zero(confidence_interval([2.0, 2.0]))
    assert not excludes_zero(confidence_interval([0.0, 0.0]))


def test_confidence_interval_uses_at_least_the_given_minimum_standard_deviation() -> None:
    assert confidence_interval([2.0, 2.0], min_std=0.5).half_width == pytest.approx(
        12.706 * 0.5 / math.sqrt(2), rel=1e-4
    )
    assert confidence_interval([1.0, 3.0], min_std=0.5) == confidence_interval([1.0, 3.0])


def test_paired_difference_detects_small_shift_despite_large_variation_between_seeds() -> None:
    one, other = [1.0, 5.0, 9.0], [1.1, 5.2, 9.1]
    assert not excludes_zero(confidence_interval([*one, *[-value for value in other]]))
    difference = paired_difference(one, other)
    assert difference.mean == pytest.approx(-0.4 / 3)
    assert not excludes_zero(difference)  # mean -0.133, half-width 4.3027 * 0.0577 / sqrt(3) = 0.143
    assert excludes_zero(paired_difference(one, [1.11, 5.12, 9.11]))
    with pytest.raises(ValueError, match="zip"):
        paired_difference([1.0], [1.0, 2.0])


def test_difference_of_one_misclassified_example_is_not_significant() -> None:
    """With two seeds it is not significant, unlike a difference of four examples with three seeds."""
    assert not excludes_zero(paired_difference([1 / 360, 2 / 360], [2 / 360, 3 / 360]))
    assert excludes_zero(paired_difference([1 / 360, 2 / 360, 1 / 360], [5 / 360, 6 / 360, 5 / 360]))


def test_p_value_is_five_percent_when_confidence_interval_touches_zero() -> None:
    at_the_edge = [value + 4.30265 / math.sqrt(3) for value in (-1.0, 0.0, 1.0)]  # 97.5% quantile of t with 2 d.o.f.
    assert confidence_interval(at_the_edge).p_value == pytest.approx(0.05, rel=1e-4)
    assert (
        confidence_interval([5.0]).p_value,
        confidence_interval([2.0, 2.0]).p_value,
        confidence_interval([0.0, 0.0]).p_value,
    ) == (1, 0, 1)


def test_significance_test_applies_holm_correction() -> None:
    """The thresholds are 0.05 / 3, 0.05 / 2 and 0.05. The procedure stops at the first p-value that is too large."""

    def significant(*p_values: float) -> set[int]:
        return find_significant({at: Interval(1.0, 0.5, 1.5, p_value) for at, p_value in enumerate(p_values)})

    assert significant(0.04, 0.01, 0.02) == {0, 1, 2}
    assert significant(0.04, 0.01, 0.03) == {1}
    assert significant(0.02, 0.02, 0.02) == set()


def test_ratio_of_paired_values_is_computed_on_a_log_scale() -> None:
    assert paired_ratio([2.0, 8.0], [1.0, 4.0]).mean == pytest.approx(math.log(2))
    assert excludes_zero(paired_ratio([2.0, 8.0], [1.0, 4.0]))


def test_scaling_an_interval_multiplies_its_mean_and_bounds() -> None:
    assert Interval(1.0, 0.5, 1.5).scale(100) == Interval(100.0, 50.0, 150.0)
    assert Interval(1.0, None, None).scale(2) == Interval(2.0, None, None)
