"""The search for the best learning rate."""

import math
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from anabranch.experiments.comparison.study import best_rate, next_rates


def search(landscape: Callable[[float], float], budget: int, first: float = 0.1) -> dict[float, float]:
    tried: dict[float, float] = {}
    while rates := next_rates(tried, budget, first):
        assert not set(rates) & set(tried)
        tried |= {rate: landscape(rate) for rate in rates}
    return tried


def bowl(bottom: float) -> Callable[[float], float]:
    return lambda rate: abs(math.log(rate / bottom))


def test_learning_rate_search_starts_with_three_log_spaced_rates() -> None:
    """Adjacent rates differ by a factor of sqrt(10)."""
    assert next_rates({}, 5, 0.1) == [0.1, 0.0316, 0.316]
    assert next_rates({}, 2, 0.1) == [0.1, 0.0316]
    assert next_rates({}, 1, 0.25) == [0.25]


def test_learning_rate_search_widens_when_lowest_or_highest_rate_is_best() -> None:
    assert next_rates({0.1: 3.0, 0.0316: 4.0, 0.316: 2.0}, 5, 0.1) == [0.999]
    assert next_rates({0.1: 3.0, 0.0316: 2.0, 0.316: math.inf}, 5, 0.1) == [0.00999]


def test_learning_rate_search_bisects_next_to_the_best_rate() -> None:
    """It bisects toward the better of the two adjacent rates."""
    tried = {0.1: 1.0, 0.0316: 3.0, 0.316: 2.0}
    assert next_rates(tried, 5, 0.1) == [0.178]
    assert next_rates(tried | {0.178: 5.0}, 5, 0.1) == [0.0562]


def test_lowest_learning_rate_wins_when_errors_are_equal() -> None:
    assert best_rate({0.3: 1.0, 0.1: 1.0, 0.03: 2.0}) == 0.1
    assert best_rate({0.3: math.inf, 0.1: math.inf}) == 0.1


def test_learning_rate_search_nears_the_optimum_within_seven_trials() -> None:
    tried = search(bowl(0.02), 7)
    assert best_rate(tried) / 0.02 == pytest.approx(1, abs=0.35)


@given(st.floats(1e-4, 1e2), st.integers(1, 12), st.floats(1e-3, 10))
def test_search_tries_exactly_the_budgeted_number_of_rates(bottom: float, budget: int, first: float) -> None:
    tried = search(bowl(bottom), budget, first)
    assert len(tried) == budget
    assert best_rate(tried) == min(tried, key=lambda rate: abs(math.log(rate / bottom)))
