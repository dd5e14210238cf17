"""The charts of HTML reports: validity according to plotly, data tables, styles and axes."""

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from plotly import graph_objects

from anabranch.api.report.charts import (
    DASHES,
    MARKERS,
    PATTERNS,
    THEMES,
    build_line_chart,
    render_chart,
    to_json_values,
)
from anabranch.api.report.page import DARK, LIGHT, Chart
from anabranch.api.report.run import build_confusion_chart
from anabranch.utils.charts import Axis, ChartKind, ChartSpec, Series, format_value, thin_log_ticks

X, Y = Axis("epoch", ticks=(1, 2)), Axis("error (%)", from_zero=True)
TWO = [Series("first", [1, 2], [4.0, None]), Series("second", [1, 2], [3.0, 2.5])]


def bars(series: list[Series], x: Axis, y: Axis, kind: ChartKind = "bars") -> Chart:
    return render_chart(ChartSpec(series, x, y, kind))


def valid(figure: dict[str, Any]) -> graph_objects.Figure:
    """Convert `figure` to plotly's class, which rejects unknown properties."""
    return graph_objects.Figure(figure)


def test_plotly_accepts_every_kind_of_chart() -> None:
    charts = [
        build_line_chart("a", "A", "", TWO, X, Y),
        build_line_chart(
            "b", "B", "", [Series("s", [1.0, 8.0], [1.0, 2.0], [0.1, 0.2], reference=True)], X, Axis("y", log=True)
        ),
        bars(TWO, X, Axis("s", suffix=" s"), "stacked bars"),
        bars(TWO, X, Y),
        build_confusion_chart([[3, 1], [0, 2]]),
    ]
    assert [len(valid(chart.figure).data) for chart in charts] == [2, 1, 2, 2, 2]


def test_markup_in_category_names_is_escaped() -> None:
    names, safe = ["<b>thick</b>", "a &lt; b", "two\nlines"], ["&lt;b>thick&lt;/b>", "a &amp;lt; b", r"two\nlines"]
    chart = build_confusion_chart([[1, 0, 0], [0, 1, 0], [0, 0, 1]], names)
    assert [chart.figure["data"][0][axis] for axis in "xy"] == [safe, safe]
    assert chart.numbers.heads[1:] == tuple(names)
    assert build_line_chart("a", "A", "", [Series("s", names, [1.0, 2.0, 3.0])], X, Y).figure["data"][0]["x"] == safe


@pytest.mark.parametrize("theme", THEMES)
def test_plotly_accepts_the_theme_templates(theme: str) -> None:
    template = graph_objects.layout.Template(THEMES[theme])
    assert template.layout.colorway == tuple(THEMES[theme]["layout"]["colorway"])


def test_series_differ_in_dash_marker_or_pattern_as_well_as_color() -> None:
    traces = build_line_chart("a", "A", "", [Series(str(n), [1, 2], [1.0, n]) for n in range(6)], X, Y).figure["data"]
    assert len({trace["line"]["dash"] for trace in traces}) == len(DASHES) == 6
    assert len({trace["marker"]["symbol"] for trace in traces}) == 6
    traces = bars([Series(str(n), [1], [1.0]) for n in range(6)], X, Y).figure["data"]
    assert len({trace["marker"]["pattern"]["shape"] for trace in traces}) == 6
    assert len(set(MARKERS)) == len(set(PATTERNS)) == 8


def contrast(one: str, other: str) -> float:
    """Return the contrast ratio of two colors according to WCAG 2.1."""

    def luminance(color: str) -> float:
        channels = [int(color[n : n + 2], 16) / 255 for n in (1, 3, 5)]
        linear = [c / 12.92 if c <= 0.03928 else ((c + 0.055) / 1.055) ** 2.4 for c in channels]
        return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]

    low, high = sorted((luminance(one), luminance(other)))
    return (high + 0.05) / (low + 0.05)


@pytest.mark.parametrize(("colors", "background"), [(LIGHT, "#fdfdfc"), (DARK, "#14181c")])
def test_lines_and_text_have_enough_contrast_with_background(colors: tuple[str, ...], background: str) -> None:
    assert min(contrast(color, background) for color in colors) >= 2.8
    theme = THEMES["light" if colors is LIGHT else "dark"]["layout"]
    assert contrast(theme["font"]["color"], background) > 7
    assert contrast(theme["xaxis"]["linecolor"], background) > 3


def test_series_with_same_x_values_share_rows_of_data_table() -> None:
    table = build_line_chart("a", "A", "", TWO, X, Y).numbers
    assert table.heads == ("epoch", "first, error (%)", "second, error (%)")
    assert table.rows == (("1", "4", "3"), ("2", "–", "2.5"))
    assert bars(TWO[:1], X, Axis("t", suffix=" s")).numbers.rows == (("1", "4 s"), ("2", "–"))


def test_series_with_different_x_values_get_separate_rows_of_data_table() -> None:
    series = [Series("a", [1], [2.0], spread=[0.5]), Series("b", [3], [4.0])]
    table = build_line_chart("a", "A", "", series, X, Y).numbers
    assert table.heads == ("series", "epoch", "error (%)", "spread")
    assert table.rows == (("a", "1", "2", "± 0.5"), ("b", "3", "4", "± 0"))


def test_chart_draws_dense_series_without_markers_and_reference_lines_in_gray() -> None:
    many = Series("many", list(range(100)), [1.0] * 100)
    ideal = Series("ideal", [1, 2], [1.0, 2.0], reference=True)
    traces = build_line_chart("a", "A", "", [many, ideal], X, Y).figure["data"]
    assert [trace["mode"] for trace in traces] == ["lines", "lines+markers"]
    assert traces[1]["line"]["color"] == traces[1]["marker"]["color"] == "#808890"
    assert "color" not in traces[0]["line"]  # The theme supplies it.


def test_confusion_matrix_color_scale_ignores_the_diagonal() -> None:
    wrong, right = build_confusion_chart([[5, 1, 0], [0, 6, 0], [2, 0, 4]]).figure["data"]
    assert wrong["z"] == [[None, 1, None], [None, None, None], [2, None, None]]
    assert right["z"] == [[5, None, None], [None, 6, None], [None, None, 4]]
    assert wrong["zmax"] == 2
    assert "texttemplate" not in build_confusion_chart([[1] * 30] * 30).figure["data"][0]


def test_log_axis_ticks_are_thinned_to_avoid_overlap() -> None:
    assert thin_log_ticks([1, 2, 4, 8]) == (1, 2, 4, 8)
    assert thin_log_ticks([1, 1.1, 2]) == (1.1, 2)
    assert thin_log_ticks([2.0**n for n in range(11)]) == (1, 4, 16, 64, 256, 1024)
    assert thin_log_ticks([]) == ()


def test_markup_in_series_names_and_axis_titles_is_escaped() -> None:
    series = [Series("<b>a</b> & c", ["<i>"], [1.0])]
    assert bars(series, Axis("<u>"), Y).figure["data"][0]["name"] == "&lt;b>a&lt;/b> &amp; c"
    assert bars(series, Axis("<u>"), Y).figure["data"][0]["x"] == ["&lt;i>"]
    assert build_line_chart("a", "A", "", series, Axis("<u>"), Y).figure["layout"]["xaxis"]["title"]["text"] == "&lt;u>"


def test_format_value_rounds_numbers_and_handles_missing_and_infinite_values() -> None:
    texts = [format_value(value) for value in (None, "x", 3, 2.0, 0.123456, 1234.56, 12.3456)]
    assert texts == ["–", "x", "3", "2", "0.1235", "1,235", "12.35"]
    assert (format_value(math.inf), to_json_values([math.nan, math.inf, 1.0])) == ("infinite", [None, None, 1.0])


@given(st.lists(st.floats(allow_nan=False, allow_infinity=False), max_size=5))
def test_json_values_keep_six_significant_digits(values: list[float]) -> None:
    for value, rounded in zip(values, to_json_values(values), strict=True):
        assert isinstance(rounded, float)
        assert math.isclose(value, rounded, rel_tol=1e-5, abs_tol=1e-300)
