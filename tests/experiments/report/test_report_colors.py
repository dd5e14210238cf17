"""Each color has one meaning within an HTML report."""

import pytest

from anabranch.api.report.charts import build_bar_chart, build_line_chart
from anabranch.api.report.page import BLUE, YELLOW, Page, Picture, Section, assign_colors, get_color
from anabranch.utils.charts import Axis, Series


def test_series_with_the_same_name_get_the_same_color_throughout_a_page() -> None:
    axes = Axis("x"), Axis("y")
    parts = (
        build_line_chart("a", "", "", [Series(name, [1], [1.0]) for name in ("one", "waiting")], *axes),
        build_bar_chart("b", "", "", [Series("seconds", ["two", "one"], [1.0, 2.0], neutral=True)], *axes),
        Picture("", "", "", b"", (1, 1), colors=(("computing", BLUE), ("waiting", YELLOW))),
    )
    assert assign_colors(Page("", "", "", "", (), (Section("s", "", (), parts),))) == {
        "one": 1,
        "waiting": YELLOW,
        "two": 2,
    }


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_one_hundred_series_get_distinct_colors(theme: str) -> None:
    assert len({get_color(number, theme) for number in range(100)}) == 100
