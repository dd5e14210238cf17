"""How the summary of a run reports failed workers."""

import pytest

from anabranch.training.summary import _format_failures


@pytest.mark.parametrize(
    ("dead", "lost", "copied", "expected"),
    [
        ([], 0, 0, ""),
        ([2], 100, 0, ", 100 lost when worker 2 failed"),
        ([0, 2], 0, 0, ", worker 0, 2 failed"),
        ([1], 0, 1, ", worker 1 failed, 1 portion assigned twice"),
        ([], 0, 2, ", 2 portions assigned twice"),
    ],
)
def test_summary_reports_failed_workers_and_lost_or_duplicated_work(
    dead: list[int], lost: int, copied: int, expected: str
) -> None:
    assert _format_failures({"dead_workers": dead, "examples": {"lost": lost}, "copied_portions": copied}) == expected
