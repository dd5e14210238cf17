"""The matplotlib renderer: draws a `ChartSpec`, and saves figures as PNG and SVG files with reproducible bytes.

matplotlib takes about half a second to import, so it is imported inside the functions that need it.
"""

from __future__ import annotations

import io
import math
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING, Any

from anabranch.utils.charts import Axis, ChartSpec, data_ticks
from anabranch.utils.files import write_bytes
from anabranch.utils.formatting import escape_unprintable

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.axis import Axis as MatplotlibAxis
    from matplotlib.figure import Figure

# Okabe and Ito, "Color Universal Design", 2008: color-blind readers can tell these apart.
BLUE, VERMILLION, YELLOW, GREEN = "#0072B2", "#D55E00", "#F0E442", "#009E73"
COLORS = (BLUE, VERMILLION, GREEN, "#CC79A7", "#E69F00", "#56B4E9", "#000000")
MARKERS = "osD^vP*"
REFERENCE_COLOR = "#777777"
REFERENCE_DASHES = ("--", ":", "-.", (0, (1, 3)))
REFERENCE_MARKERS = "x+1|"
STYLE = {
    "axes.axisbelow": True,
    "axes.spines.right": False,
    "axes.spines.top": False,
    "axes.titlesize": "medium",
    "figure.titlesize": "large",
    "font.size": 9.0,
    "grid.color": "#DDDDDD",
    "legend.frameon": False,
    "svg.fonttype": "none",  # text that can be searched and copied
    "svg.hashsalt": "anabranch",
    "text.parse_math": False,
}
DPI = 150
PANEL_WIDTH, PANEL_HEIGHT = 4.6, 3.6  # inches
LINE_WIDTH = 110  # characters that fit across a figure
BAR_WIDTH = 0.8  # of all bars of one category, relative to the distance between categories
MAX_BAR_LABELS = 18
LOG_MARGIN = 1.6  # around the values on a logarithmic axis; leaves room for a tick, however close the values are


@contextmanager
def styled_figure(width: float, height: float) -> Iterator[Figure]:
    """Yield a figure of the given size in inches, with Anabranch's style in place of the user's matplotlib settings."""
    from matplotlib import style
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    with style.context(["default", STYLE]):
        figure = Figure(figsize=(width, height), layout="constrained")
        FigureCanvasAgg(figure)
        yield figure


def save_figure(figure: Figure, path: Path) -> list[Path]:
    """Write the figure to `path` with the suffixes .png and .svg appended, and return both paths."""
    metadata_by_format = {"png": {"Software": None}, "svg": {"Date": None, "Creator": None}}
    paths = []
    for file_format, metadata in metadata_by_format.items():
        buffer = io.BytesIO()
        figure.savefig(buffer, format=file_format, dpi=DPI, metadata=metadata)
        figure.set_layout_engine(None)  # Computing the layout again would take longer than drawing.
        paths.append(path.with_name(f"{path.name}.{file_format}"))
        write_bytes(paths[-1], buffer.getvalue())
    return paths


def save_charts(charts: Sequence[ChartSpec], title: str, path: Path) -> list[Path]:
    """Draw the charts side by side under a title, and save them with `save_figure`."""
    with styled_figure(PANEL_WIDTH * len(charts), PANEL_HEIGHT) as figure:
        figure.suptitle(wrap_text(title))
        for axes, chart in zip(figure.subplots(1, len(charts), squeeze=False)[0], charts, strict=True):
            draw_chart(axes, chart)
        return save_figure(figure, path)


def wrap_text(text: str) -> str:
    """Break `text` into lines that fit across a figure."""
    return textwrap.fill(escape_unprintable(text), LINE_WIDTH)


def draw_chart(axes: Axes, chart: ChartSpec, bar_colors: Mapping[str, str] | None = None) -> None:
    """Draw `chart` on `axes`. `bar_colors` overrides the default bar colors, by series name."""
    axes.set_xlabel(chart.x.title)
    axes.set_ylabel(chart.y.title)
    if chart.kind == "lines":
        _draw_lines(axes, chart)
    else:
        _draw_bars(axes, chart, bar_colors or {})
    if not chart.values:
        axes.text(0.5, 0.5, "No data", transform=axes.transAxes, ha="center")
        axes.set_yticks([])
    elif chart.y.log and min(chart.values) > 0:
        axes.set_yscale("log")
        low, high = axes.get_ylim()
        finite = [value for value in chart.values if math.isfinite(value)] or [1.0]
        axes.set_ylim(min(low, min(finite) / LOG_MARGIN), max(high, max(finite) * LOG_MARGIN))
        _set_ticks(axes.yaxis, chart.y, chart.y.ticks)
    else:
        if chart.y.from_zero:
            axes.update_datalim([(0.0, 0.0)], updatex=False)  # so that the margin on top is relative to the full range
            axes.autoscale_view(scalex=False)
            axes.set_ylim(bottom=0)
        _set_ticks(axes.yaxis, chart.y, chart.y.ticks)


def _draw_lines(axes: Axes, chart: ChartSpec) -> None:
    styles = cycle(zip(COLORS, MARKERS, strict=True))
    reference_styles = cycle(zip(REFERENCE_DASHES, REFERENCE_MARKERS, strict=True))
    for series in chart.series:
        style: dict[str, Any]
        if series.reference:
            dashes, marker = next(reference_styles)
            style = {"color": REFERENCE_COLOR, "linestyle": dashes}
        else:
            color, marker = next(styles)
            style = {"color": color}
        style["marker"] = marker if series.markers else ""
        values = [math.nan if value is None else value for value in series.y]
        if any(series.spread):
            axes.errorbar(series.x, values, series.spread, label=series.name, capsize=3, **style)
        else:
            axes.plot(series.x, values, label=series.name, **style)
        for position, value in zip(series.x, values, strict=True):
            if position in series.hollow:
                axes.plot(position, value, markerfacecolor="white", **style)
    axes.set_title(chart.title)
    axes.grid(visible=True)
    if not chart.values and chart.positions:  # matplotlib takes no limits from points without a value
        axes.set_xlim(chart.positions[0] / LOG_MARGIN, chart.positions[-1] * LOG_MARGIN)
    if chart.x.log:
        axes.set_xscale("log")
    # Counts make good tick labels, but measured times have too many digits.
    are_counts = all(float(position).is_integer() for position in chart.positions)
    _set_ticks(axes.xaxis, chart.x, chart.x.ticks or (data_ticks(chart) if are_counts else ()))
    if not all(series.neutral for series in chart.series):
        axes.legend(fontsize="small", frameon=True, framealpha=0.8, edgecolor="none")  # a curve may pass behind it


def _draw_bars(axes: Axes, chart: ChartSpec, colors: Mapping[str, str]) -> None:
    categories = [str(category) for category in chart.series[0].x]
    stacked = chart.kind == "stacked bars"
    width = BAR_WIDTH if stacked else BAR_WIDTH / len(chart.series)
    bottoms = [0.0] * len(categories)
    for index, (series, default_color) in enumerate(zip(chart.series, cycle(COLORS))):
        offset = 0.0 if stacked else (index + 0.5) * width - BAR_WIDTH / 2
        centers = [position + offset for position in range(len(categories))]
        heights = [value or 0.0 for value in series.y]
        color = colors.get(series.name, default_color)
        axes.bar(centers, heights, width, bottoms, color=color, linewidth=0, label=series.name)
        if stacked:
            bottoms = [bottom + height for bottom, height in zip(bottoms, heights, strict=True)]
    axes.set_title(chart.title, loc="left")
    axes.legend(loc="lower right", bbox_to_anchor=(1.0, 0.97), ncols=len(chart.series))
    axes.grid(axis="y")
    step = math.ceil(len(categories) / MAX_BAR_LABELS)
    axes.set_xticks(range(0, len(categories), step), categories[::step])
    margin = max(0.6, 2.5 - len(categories) / 2)  # keeps a few bars from growing wide
    axes.set_xlim(-margin, len(categories) - 1 + margin)


def _set_ticks(target: MatplotlibAxis, axis: Axis, ticks: Sequence[float]) -> None:
    from matplotlib.ticker import LogLocator, NullLocator

    if ticks:
        target.set_ticks(ticks)
    elif target.get_scale() == "log":
        target.set_major_locator(LogLocator(subs=(1.0, 2.0, 5.0)))
    target.set_minor_locator(NullLocator())
    # The default formatter writes powers in TeX, which STYLE turns off.
    target.set_major_formatter(lambda value, _: f"{value:,g}{axis.suffix}")
