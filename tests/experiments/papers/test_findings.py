"""Formatting of an experiment's result tables and figures, checked against hand-computed numbers."""

import math
from pathlib import Path
from typing import Any

import pytest
from matplotlib.figure import Figure

from anabranch.experiments.findings import (
    Comparison,
    Entry,
    ResultFigure,
    compute_means_and_stds,
    format_markdown_table,
)
from anabranch.experiments.results import save_result_figure
from anabranch.utils.charts import Axis, ChartSpec, Series
from anabranch.utils.plotting import draw_chart

TABLE = Comparison(
    "Table 1",
    "Errors",
    "%",
    (
        Entry("1 worker", "ours", 1.14, (1.0, 1.2, 1.1), "measured"),
        Entry("2 workers", "ours", None, (1.5,), "simulated"),
        Entry("4 workers", "ours", 1.62, ()),
    ),
)


def test_table_rows_show_paper_value_mean_std_and_difference() -> None:
    heads, rows = TABLE.format_rows()
    assert heads == ["", "series", "paper (%)", "ours (%)", "std", "runs", "diff", "note"]
    assert rows[0] == ["1 worker", "ours", "1.14", "1.10", "0.10", "3", "-0.04", "measured"]
    assert rows[1] == ["2 workers", "ours", "", "1.50", "", "1", "", "simulated"]
    assert rows[2] == ["4 workers", "ours", "1.62", "", "", "", "", ""]


def test_table_without_notes_has_no_note_column() -> None:
    plain = Comparison("Table 2", "Times", "s", (Entry("1", "ours", 244.0, (200.0, 250.0)),), digits=0)
    heads, rows = plain.format_rows()
    assert heads[-1] == "diff"
    assert rows == [["1", "ours", "244", "225", "35", "2", "-19"]]


def test_difference_that_rounds_to_zero_has_no_minus_sign() -> None:
    near = Comparison("Table 3", "Times", "s", (Entry("40", "ours", 900.0, (899.96,)),), digits=0)
    (row,) = near.format_rows()[1]
    assert row[-1] == "+0"


def test_table_to_json_contains_mean_std_and_difference() -> None:
    data = TABLE.to_json()
    first, second, third = data["entries"]
    assert first["ours"] == pytest.approx(1.1)
    assert first["deviation"] == pytest.approx(0.1)
    assert first["difference"] == pytest.approx(-0.04)
    assert (second["deviation"], second["difference"]) == (None, None)
    assert (third["ours"], third["runs"]) == (None, [])


def test_markdown_table_has_title_and_right_aligned_numbers() -> None:
    lines = format_markdown_table(TABLE).splitlines()
    assert lines[0] == "**Table 1.** Errors"
    assert lines[3] == "| --- | --- | ---: | ---: | ---: | ---: | ---: | --- |"
    assert lines[4] == "| 1 worker | ours | 1.14 | 1.10 | 0.10 | 3 | -0.04 | measured |"


def test_compute_means_and_stds_gives_zero_std_for_single_value() -> None:
    means, deviations = compute_means_and_stds([(1.0, 3.0), (5.0,)])
    assert means == (2.0, 5.0)
    assert deviations == pytest.approx((math.sqrt(2), 0.0))


@pytest.mark.parametrize("log", [False, True])
def test_saving_a_figure_twice_gives_identical_files(tmp_path: Path, log: bool) -> None:
    lines = (
        Series("paper", (1.0, 40.0), (16500.0, 900.0), reference=True),
        Series("ours", (1.0, 40.0), (8.0, 1.0), (0.5, 0.0)),
    )
    panel = ChartSpec(lines, Axis("workers", log=log), Axis("seconds", log=log, from_zero=True))
    figure = ResultFigure("figure-1", "Time against workers", (panel, panel))
    contents = []
    for folder in (tmp_path / "a", tmp_path / "b"):
        folder.mkdir()
        paths = save_result_figure(figure, folder)
        assert [path.name for path in paths] == ["figure-1.png", "figure-1.svg"]
        contents.append([path.read_bytes() for path in paths])
    assert contents[0] == contents[1]
    assert b"Time against workers" in contents[0][1]


def ticks(axis: Any) -> list[str]:
    return [label.get_text() for label in axis.get_ticklabels() if label.get_text()]


def test_log_axis_becomes_linear_when_the_data_contains_zero() -> None:
    """Zero has no logarithm, and six-digit labels at every measured time would overlap."""
    seconds, errors = (0.0131987, 0.0178123, 0.0263974, 0.0395961), (0.5, 0.25, 0.0, 0.0)
    figure = Figure((4, 3), layout="constrained")
    axes = figure.subplots()
    draw_chart(axes, ChartSpec([Series("ours", seconds, errors)], Axis("seconds", log=True), Axis("%", log=True)))
    figure.draw_without_rendering()
    assert (axes.get_xscale(), axes.get_yscale()) == ("log", "linear")
    assert 2 <= len(ticks(axes.xaxis)) <= 9
    assert max(map(len, ticks(axes.xaxis))) <= len("0.015")
    axes = figure.subplots()
    series = Series("ours", (1.0, 4.0, 40.0), (3.0, 2.0, 1.0))
    draw_chart(axes, ChartSpec([series], Axis("workers", log=True), Axis("s", log=True)))
    figure.draw_without_rendering()
    assert axes.get_yscale() == "log"
    assert ticks(axes.xaxis) == ["1", "4", "40"]
