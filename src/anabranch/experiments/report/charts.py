"""The plotly renderer: turns a `ChartSpec` into plotly's JSON and a table of the same numbers.

The JSON is written as plain dictionaries, which is fast and deterministic (docs/decisions.md); the tests have plotly
validate it. Colours are assigned for a whole page (`page.py`). Each series also has its own dash, marker or pattern, so
that colour is never the only cue.
"""

import copy
import math
import textwrap
from collections.abc import Sequence
from typing import Any

from anabranch.experiments.report.page import DARK, GREY, LIGHT, Chart, Figure, Table
from anabranch.utils.charts import Axis, ChartSpec, Series, format_value
from anabranch.utils.formatting import visible

DASHES = ("solid", "dash", "dot", "dashdot", "longdash", "longdashdot")
MARKS = ("circle", "square", "diamond", "triangle-up", "triangle-down", "star", "cross", "pentagon")
PATTERNS = ("", "/", ".", "x", "-", "\\", "|", "+")
FONT = "system-ui, -apple-system, 'Segoe UI', Roboto, 'Helvetica Neue', Arial, sans-serif"

HEIGHT = 360  # pixels
MANY_MARKS = 60  # with more points than this, markers would hide the line
LEGEND_LETTERS, NAME_LETTERS = 38, 20  # characters per line on a phone: in a legend, and beside a bar
FEW_BARS = 12  # up to this many bars are labelled with their values


def template(
    ink: str, faint: str, grid: str, ground: str, colours: tuple[str, ...], heat: tuple[str, str, str, str]
) -> dict[str, Any]:
    """Build the plotly template of a theme. `heat` has three colours for a heat map's scale, then its diagonal's."""
    axis = {
        "gridcolor": grid,
        "linecolor": faint,
        "zerolinecolor": grid,
        "tickcolor": faint,
        "ticks": "outside",
        "ticklen": 4,
        "showline": True,
        "automargin": True,
        "title": {"standoff": 8},
    }
    pattern = {"fillmode": "overlay", "fgopacity": 0.25, "solidity": 0.2}
    scale = [[0.0, heat[0]], [0.35, heat[1]], [1.0, heat[2]]]
    return {
        "layout": {
            "paper_bgcolor": "rgba(0,0,0,0)",
            "plot_bgcolor": "rgba(0,0,0,0)",
            "font": {"family": FONT, "size": 13, "color": ink},
            "colorway": list(colours),
            "xaxis": axis | {"showgrid": False},
            "yaxis": axis,
            "hoverlabel": {"bgcolor": ground, "bordercolor": faint, "font": {"family": FONT, "color": ink}},
            "legend": {"bgcolor": "rgba(0,0,0,0)"},
            "modebar": {"bgcolor": "rgba(0,0,0,0)", "color": faint, "activecolor": ink},
        },
        "data": {
            "heatmap": [
                {"colorscale": scale},
                {"colorscale": [[0.0, heat[3]], [1.0, heat[3]]]},
            ],  # first and second map
            "bar": [
                {
                    "insidetextfont": {"color": ground},
                    "marker": {
                        "line": {"color": ground, "width": 1},
                        "pattern": pattern,
                    },
                }
            ],
        },
    }


THEMES = {
    "light": template("#1F2428", "#6B747D", "#E4E7EA", "#FFFFFF", LIGHT, ("#EBE0FB", "#BBA0E8", "#55299E", "#E3E6E8")),
    "dark": template("#E7EAED", "#98A2AC", "#2E353C", "#1B2025", DARK, ("#30244D", "#6A48B0", "#CDB8FF", "#333B43")),
}


def render_chart(spec: ChartSpec) -> Chart:
    """Build the plotly figure and the table of a chart. The title is capitalized, since it becomes a heading."""
    figure = _line_figure(spec) if spec.kind == "lines" else _bar_figure(spec)
    title = spec.title[:1].upper() + spec.title[1:]
    return Chart(spec.name, title, spec.note, figure, _data_table(title, spec))


def lines(name: str, title: str, note: str, series: Sequence[Series], x: Axis, y: Axis) -> Chart:
    """Render a line chart that appears only in reports."""
    return render_chart(ChartSpec(series, x, y, name=name, title=title, note=note))


def named_bars(name: str, title: str, note: str, series: Sequence[Series], x: Axis, y: Axis) -> Chart:
    """Render a chart of horizontal bars, which leave room for long category names on a phone.

    The bars of a single neutral series take the colours of their categories. Several series are stacked.
    """
    chart = render_chart(ChartSpec(series, x, y, "stacked bars" if len(series) > 1 else "bars", name, title, note))
    shape, names = chart.figure["layout"], [format_value(category) for category in series[0].x]
    for trace in chart.figure["data"]:
        trace |= {"x": trace["y"], "y": trace["x"], "orientation": "h"}
        if len(series) == 1 and series[0].neutral:
            trace |= {"meta": names, "textposition": "auto", "insidetextanchor": "end"}
    texts = [_wrapped(one, NAME_LETTERS) for one in names]
    ticks = {"tickvals": [plain(one) for one in names], "ticktext": texts, "autorange": "reversed", "showgrid": False}
    shape["xaxis"], shape["yaxis"] = shape["yaxis"] | {"showgrid": True}, shape["xaxis"] | ticks
    shape["height"] = 110 + len(names) * (32 + 14 * max(text.count("<br>") for text in texts))
    return chart


def _line_figure(spec: ChartSpec) -> Figure:
    traces = []
    for index, series in enumerate(spec.series):
        style = sum(earlier.reference == series.reference for earlier in spec.series[:index])
        traces.append(_line_trace(series, style, several=len(spec.series) > 1))
    shape = layout(spec.x, spec.y)
    for key, axis in (("x", spec.x), ("y", spec.y)):
        if axis.log and not axis.ticks:
            shape[f"{key}axis"] |= _log_ticks([value for trace in traces for value in trace[key]])
    return {"data": traces, "layout": shape}


def _bar_figure(spec: ChartSpec) -> Figure:
    stacked = spec.kind == "stacked bars"
    labelled = stacked or sum(len(series.y) for series in spec.series) <= FEW_BARS
    traces = [_bar_trace(series, style, stacked=stacked, labelled=labelled) for style, series in enumerate(spec.series)]
    shape = layout(spec.x, spec.y)
    shape |= {"barmode": "stack" if stacked else "group", "bargap": 0.25, "hovermode": "closest"}
    shape["uniformtext"] = {"minsize": 10, "mode": "hide"}
    shape["xaxis"] |= {"type": "category"}
    return {"data": traces, "layout": shape}


def apply_page_styles(figure: Figure, meanings: dict[str, int]) -> Figure:
    """Copy the figure, giving each series the dash, marker and pattern that it has throughout its page."""
    styled = copy.deepcopy(figure)
    for trace in styled["data"]:
        if not isinstance(name := trace.get("meta"), str) or not name:
            continue
        number = [*meanings].index(name)
        if trace["type"] == "bar":
            trace["marker"]["pattern"]["shape"] = PATTERNS[number % len(PATTERNS)]
        else:
            trace["line"]["dash"] = DASHES[number % len(DASHES)]
            trace.setdefault("marker", {})["symbol"] = MARKS[number % len(MARKS)]
    return styled


def layout(x: Axis, y: Axis) -> dict[str, Any]:
    """Build the plotly layout of a chart with these axes."""
    return {
        "height": HEIGHT,
        "margin": {"l": 8, "r": 12, "t": 8, "b": 8},
        "hovermode": "x unified",
        "legend": {
            "orientation": "h",
            "x": 0,
            "xanchor": "left",
            "y": 1.02,
            "yanchor": "bottom",
            "traceorder": "normal",
        },
        "showlegend": True,
        "xaxis": _axis(x),
        "yaxis": _axis(y),
    }


def _data_table(caption: str, spec: ChartSpec) -> Table:
    """Tabulate the values: a row per position if all series share their positions, otherwise a row per value."""
    series, x, y = spec.series, spec.x, spec.y
    with_spread = any(any(one.spread) for one in series)
    if all(list(one.x) == list(series[0].x) for one in series) and not with_spread:
        heads = (x.title, *(f"{one.name}, {y.title}" if len(series) > 1 else y.title for one in series))
        rows = [
            (format_value(place), *(format_value(one.y[n]) + y.suffix * (one.y[n] is not None) for one in series))
            for n, place in enumerate(series[0].x if series else ())
        ]
        return Table(caption, heads, tuple(rows))
    value_rows = []
    for one in series:
        spreads = one.spread or [0.0] * len(one.y)
        for place, value, spread in zip(one.x, one.y, spreads, strict=True):
            value_rows.append(
                (
                    one.name,
                    format_value(place),
                    format_value(value),
                    *((f"± {format_value(spread)}",) if with_spread else ()),
                )
            )
    heads = ("series", x.title, y.title, *(("spread",) if with_spread else ()))
    return Table(caption, heads, tuple(value_rows))


def rounded(values: Sequence[float | str | None]) -> list[float | str | None]:
    """Round floats to six digits and escape strings. Infinity and NaN become None, because JSON has neither."""
    return [_rounded(x) if isinstance(x, float) else plain(x) if isinstance(x, str) else x for x in values]


def plain(text: str) -> str:
    """Escape `text`, so that plotly does not read angle brackets as markup."""
    return visible(text).replace("&", "&amp;").replace("<", "&lt;")


def _log_ticks(values: Sequence[float | None]) -> dict[str, Any]:
    """Place ticks at 1, 2 and 5, or at powers of ten, because plotly's ticks at every digit overlap."""
    known = [value for value in values if value and value > 0] or [1.0]
    span = max(known) / min(known)
    if span < 5:
        return {"nticks": 5, "tickformat": ",~g"}
    return {"dtick": "D2" if span < 100 else math.ceil(math.log10(span) / 5), "tickformat": ",~g"}


def _wrapped(text: str, letters: int) -> str:
    return "<br>".join(map(plain, textwrap.wrap(visible(text), letters)))


def _rounded(value: float) -> float | None:
    return float(f"{value:.6g}") if math.isfinite(value) else None


def _line_trace(series: Series, style: int, *, several: bool) -> Figure:
    marked = series.markers and len(series.y) <= MANY_MARKS
    mark = MARKS[style % len(MARKS)] + ("-open" if series.reference else "")
    line = {"width": 1.5 if series.reference else 2.2, "dash": DASHES[(style + series.reference) % len(DASHES)]}
    trace: Figure = {
        "type": "scatter",
        "mode": "lines+markers" if marked else "lines",
        "name": _wrapped(series.name, LEGEND_LETTERS),
        "x": rounded(series.x),
        "y": rounded(series.y),
        "line": line,
        "showlegend": several or not series.neutral,
    }
    if marked:
        trace["marker"] = {"symbol": mark, "size": 8}
    if any(series.spread):
        trace["error_y"] = {"type": "data", "array": rounded(series.spread), "thickness": 1, "width": 3}
    if series.reference:
        trace["line"]["color"] = GREY
        trace["marker"] = {"symbol": mark, "size": 8, "color": GREY}
    else:
        trace["meta"] = "" if series.neutral else series.name
    return trace


def _bar_trace(series: Series, style: int, *, stacked: bool, labelled: bool) -> Figure:
    return {
        "type": "bar",
        "meta": "" if series.neutral else series.name,
        "showlegend": not series.neutral,
        "name": _wrapped(series.name, LEGEND_LETTERS),
        "x": [plain(format_value(place)) for place in series.x],
        "y": rounded(series.y),
        "text": [format_value(value) for value in series.y] if labelled else [],
        "textposition": "inside" if stacked else "outside",
        "textangle": 0,
        "insidetextanchor": "middle",
        "cliponaxis": False,
        "marker": {"pattern": {"shape": PATTERNS[style % len(PATTERNS)]}},
    }


def _axis(axis: Axis) -> dict[str, Any]:
    settings: dict[str, Any] = {"title": {"text": plain(axis.title)}}
    if axis.log:
        settings |= {"type": "log"}
    if axis.ticks:
        settings |= {
            "tickmode": "array",
            "tickvals": list(axis.ticks),
            "ticktext": [format_value(tick) for tick in axis.ticks],
        }
    if axis.from_zero and not axis.log:
        settings |= {"rangemode": "tozero"}
    if axis.suffix:
        settings |= {"ticksuffix": axis.suffix}
    return settings
