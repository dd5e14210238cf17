"""The time that a check gives to a share of a batch."""

import pytest

from anabranch.check.course import summarize_share


def test_drift_of_the_machine_changes_no_ratio():
    assert summarize_share([0.6, 1.2, 1.8], [1.0, 2.0, 3.0], 0.5) == pytest.approx(1.2)


def test_share_is_never_faster_than_its_fraction():
    assert summarize_share([0.1], [2.0], 0.25) == 0.5
