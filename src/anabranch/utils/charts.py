"""Descriptions of line and bar charts, independent of any plotting library.

`utils/plotting.py` draws a `ChartSpec` with matplotlib. `api/report/charts.py` turns it into a plotly figure.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

MAX_TICKS = 8
MIN_TICK_RATIO = 1.3  # between neighboring ticks of a logarithmic axis

ChartKind = Literal["lines", "bars", "stacked bars"]


@dataclass(frozen=True)
class Axis:
    """One axis of a chart.

    Attributes:
        title: The quantity and its unit.
        log: Whether the scale is logarithmic.
        from_zero: Whether a linear scale includes 0.
        ticks: Tick positions. If empty, the renderer chooses them.
        suffix: Text after each value, such as " s".
    """

    title: str
    log: bool = False
    from_zero: bool = False
    ticks: tuple[float, ...] = ()
    suffix: str = ""


@dataclass(frozen=True)
class Series:
    """One data series of a chart: a line, or the bars of one color.

    Attributes:
        name: Label in the legend.
        x: Positions, or category names.
        y: Values. None leaves a gap.
        spread: Half the length of each value's error bar.
        reference: Whether this is a baseline, such as a paper's curve. Baselines are gray and dashed.
        markers: Whether the points of a line are marked.
        neutral: Whether this is a plain quantity rather than a run, task or strategy. It then has no color of its
            own in a report, and no legend when it is alone.
        hollow: Positions whose markers are hollow in image files. HTML reports flag these in a table.
    """

    name: str
    x: Sequence[float | str]
    y: Sequence[float | None]
    spread: Sequence[float] = ()
    reference: bool = False
    markers: bool = True
    neutral: bool = False
    hollow: Sequence[float] = ()


@dataclass(frozen=True)
class ChartSpec:
    """The description of one line or bar chart: its x and y axes and its data series.

    Attributes:
        series: The data series, in legend order. The series of a bar chart share their categories.
        x: The axis of positions or categories.
        y: The axis of values.
        kind: The chart type.
        name: Identifier that is unique within a report, made of letters, digits and hyphens.
        title: Text above the chart.
        note: A sentence or two of explanation, shown only in HTML reports.
    """

    series: Sequence[Series]
    x: Axis
    y: Axis
    kind: ChartKind = "lines"
    name: str = ""
    title: str = ""
    note: str = ""

    @property
    def positions(self) -> list[float]:
        """The distinct x positions of a line chart, in ascending order."""
        return sorted({x for series in self.series for x in series.x if not isinstance(x, str)})

    @property
    def values(self) -> list[float]:
        """The y values of all series, excluding missing values."""
        return [y for series in self.series for y in series.y if y is not None]


def thin_log_ticks(positions: Sequence[float]) -> tuple[float, ...]:
    """Return a subset of the sorted tick `positions` whose labels do not overlap on a logarithmic axis.

    The largest position is always kept.
    """
    positive = [position for position in positions if position > 0]
    if not positive:
        return ()
    min_ratio = max(MIN_TICK_RATIO, (positive[-1] / positive[0]) ** (1 / MAX_TICKS))
    ticks = [positive[-1]]
    for position in reversed(positive):
        if ticks[-1] / position >= min_ratio:
            ticks.append(position)
    return tuple(reversed(ticks))


def data_ticks(chart: ChartSpec) -> tuple[float, ...]:
    """Return x-axis tick positions at the chart's data points.

    On a linear axis with too many points, the result is empty. On a logarithmic axis, crowded ticks are dropped.
    """
    positions = chart.positions
    if chart.x.log:
        return thin_log_ticks(positions)
    return tuple(positions) if len(positions) <= MAX_TICKS else ()


def format_value(value: float | str | None) -> str:
    """Format a value for a label or a table: four significant digits, without trailing zeros."""
    if value is None:
        return "–"
    if isinstance(value, str):
        return value
    if not math.isfinite(value):
        return "infinite"
    if value == int(value) and abs(value) < 1e15:
        return f"{int(value):,}"
    return f"{value:,.4g}" if abs(value) < 1000 else f"{value:,.0f}"
