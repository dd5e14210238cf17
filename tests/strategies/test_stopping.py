import itertools
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from anabranch.errors import UsageError
from anabranch.strategies import Convergence, FixedEpochs, Patience, Task
from anabranch.strategies.parameter_server.epochs import EpochTracker
from anabranch.strategies.parameter_server.transport import FINISHED
from anabranch.testing.tasks import Quadratic, make_shard


def test_fixed_epoch_criterion_stops_after_the_given_number_of_epochs() -> None:
    assert [FixedEpochs(2).done(errors) for errors in ([5.0], [5.0, 4.0])] == [False, True]


@pytest.mark.parametrize(
    ("errors", "ends"),
    [
        ([10, 9, 8, 7], False),  # falls by more than a tenth each time
        ([10, 9.5, 9.2, 9.1], True),  # three falls of less than a tenth
        ([10, 8, 7.9, 7.8], False),  # only two of them
        ([10, 8, 7.9, 7.8, 7.7], True),
        ([10, 9.9, 8, 7.9, 7.8], False),  # a good epoch in between resets the count
        ([10, 11, 12, 13], True),  # rising is not falling
        ([10], False),
    ],
)
def test_convergence_stops_after_three_epochs_of_small_improvement(errors: list[float], ends: bool) -> None:
    assert Convergence(tolerance=0.1, limit=99).done(errors) is ends


def test_improvement_equal_to_tolerance_counts_as_progress() -> None:
    assert not Convergence(tolerance=0.5, limit=99).done([8.0, 4.0, 2.0, 1.0])


@pytest.mark.parametrize(
    ("errors", "ends"),
    [
        ([5], False),
        ([5, 4, 4.5, 3.8, 4.5], False),  # a new minimum resets the count
        ([5, 4, 4.5], False),
        ([5, 4, 4.5, 4], True),  # a tie is not a new minimum
        ([5, 4, 3.95, 3.92], True),  # an improvement below 0.1 is not a new minimum
        ([5, 4, 3, 2, 1, 0], True),  # the limit
    ],
)
def test_early_stopping_triggers_when_the_error_has_not_improved_for_patience_epochs(
    errors: list[float], ends: bool
) -> None:
    assert Patience(2, limit=6, least=0.1).done(errors) is ends


def test_zero_patience_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="patience must be at least 1 epoch, but got 0"):
        Patience(0, 5)


def test_convergence_stops_at_epoch_limit() -> None:
    assert Convergence(tolerance=0.0, limit=3).done([3.0, 2.0, 1.0])


@given(st.lists(st.floats(0.01, 100), min_size=1, max_size=30), st.floats(0, 0.5), st.integers(1, 5))
def test_convergence_stops_exactly_when_recent_improvements_are_below_tolerance(
    errors: list[float], tau: float, patience: int
) -> None:
    small = [b > a * 1.0 - tau * a for a, b in itertools.pairwise(errors)]
    expected = len(small) >= patience and all(small[-patience:])
    assert Convergence(tau, limit=1000, patience=patience).done(errors) is expected


@pytest.mark.parametrize("tolerance", [-0.1, math.nan, math.inf])
def test_negative_or_non_finite_tolerance_raises_usage_error(tolerance: float) -> None:
    with pytest.raises(UsageError, match=f"tolerance must be a finite, non-negative fraction, but got {tolerance}"):
        Convergence(tolerance, 5)


def test_zero_epochs_raise_usage_error() -> None:
    with pytest.raises(UsageError, match="epochs must be at least 1, but got 0"):
        FixedEpochs(0)


def test_one_push_spanning_several_epochs_uses_only_one_epoch_of_patience() -> None:
    """Each asynchronous push completes five epochs of 60 examples, which all get its mean loss."""
    task = Task(Quadratic(), make_shard(0, 1), Convergence(0.1, limit=99))
    task.mark_asynchronous()
    tracker = EpochTracker(task, lambda conclude, _epochs, _save: conclude())
    seen = []
    for loss in (8.0, 4.0, 3.9, 3.8, 3.7):
        examples, losses = tracker.totals
        tracker.update_totals(examples + 300, losses + 300 * loss)
        seen.append((len(task.errors), task.is_done))
    assert seen == [(5, False), (10, False), (15, False), (20, False), (21, True)]
    assert tracker.stop == FINISHED


def test_epoch_limit_is_enforced_when_one_push_covers_several_epochs() -> None:
    task = Task(Quadratic(), make_shard(0, 1), FixedEpochs(7))
    task.mark_asynchronous()
    tracker = EpochTracker(task, lambda conclude, _epochs, _save: conclude())
    tracker.update_totals(300, 300.0)
    assert not task.is_done
    tracker.update_totals(600, 600.0)
    assert (len(task.errors), task.is_done) == (7, True)
