"""What the end of a run says of workers that died."""

import pytest

from anabranch.training.summary import _format_failures


@pytest.mark.parametrize(
    ("dead", "lost", "copied", "said"),
    [
        ([], 0, 0, ""),
        ([2], 100, 0, ", 100 lost with worker 2"),
        ([0, 2], 0, 0, ", worker 0, 2 died"),
        ([1], 0, 1, ", worker 1 died, 1 portion handed out twice"),
        ([], 0, 2, ", 2 portions handed out twice"),
    ],
)
def test_what_became_of_the_work_of_the_dead(dead: list[int], lost: int, copied: int, said: str) -> None:
    assert _format_failures({"dead_workers": dead, "examples": {"lost": lost}, "copied_portions": copied}) == said
