"""Charts from series of numbers: lines, bars and heat maps as plotly's JSON, each with its numbers as a table.

The JSON is written by hand, so that a page is plain data and quickly made (docs/decisions.md); the tests have plotly
validate it.

How charts look, on light and on dark ground: plotly templates, and the dashes and marks that go with the colours.

Colours are given out for a whole page (`colours.py`). A series has its dash and mark, too: no colour is ever the only
sign.
"""

import copy
import math
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from anabranch.experiments.report.page import DARK, GREY, LIGHT, Chart, Figure, Table
from anabranch.utils.formatting import visible

DASHES = ("solid", "dash", "dot", "dashdot", "longdash", "longdashdot")
MARKS = ("circle", "square", "diamond", "triangle-up", "triangle-down", "star", "cross", "pentagon")
PATTERNS = ("", "/", ".", "x", "-", "\\", "|", "+")
FONT = "system-ui, -apple-system, 'Segoe UI', Roboto, 'Helvetica Neue', Arial, sans-serif"

HEIGHT = 360  # pixels
MANY_MARKS = 60  # points of a line from where marks would hide it
MOST_TICKS, CLOSEST = 8, 1.3  # of a logarithmic axis: their number, and the least ratio of two of them
LEGEND_LETTERS, NAME_LETTERS = 38, 20  # that a phone has room for in a line: of a legend, and beside a bar
FEW_BARS = 12  # that have room for their values beside each other


def template(
    ink: str, faint: str, grid: str, ground: str, colours: tuple[str, ...], heat: tuple[str, str, str, str]
) -> dict[str, Any]:
    """A plotly template for one ground; `heat`: from nothing to much, and what is right, on a heat map."""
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


@dataclass(frozen=True)
class Axis:
    """What an axis shows.

    Attributes:
        title: with the unit.
        log: logarithmic.
        from_zero: it begins at 0.
        ticks: where its marks are; by plotly's choice unless given.
        suffix: after the numbers, such as " %".
    """

    title: str
    log: bool = False
    from_zero: bool = False
    ticks: tuple[float, ...] = ()
    suffix: str = ""


@dataclass(frozen=True)
class Series:
    """A line, or the bars of one colour.

    Attributes:
        name: in the legend and the table.
        x: places, or the names of categories.
        y: values; None breaks the line.
        spread: of each value, up and down.
        reference: what the others are compared with: grey.
        straight: drawn without marks.
        neutral: a mere quantity, and no run, task or strategy: it has no colour of its own.
    """

    name: str
    x: Sequence[float | str]
    y: Sequence[float | None]
    spread: Sequence[float] = ()
    reference: bool = False
    straight: bool = False
    neutral: bool = False


def lines(name: str, title: str, note: str, series: Sequence[Series], x: Axis, y: Axis) -> Chart:
    """A line for each series."""
    traces, ours, others = [], 0, 0
    for one in series:
        number = others if one.reference else ours
        traces.append(_line(one, number, several=len(series) > 1))
        ours, others = ours + (not one.reference), others + one.reference
    figure: Figure = {"data": traces, "layout": layout(x, y)}
    for key, axis in (("x", x), ("y", y)):
        if axis.log and not axis.ticks:
            figure["layout"][f"{key}axis"] |= _log_ticks([value for trace in traces for value in trace[key]])
    return Chart(name, title, note, figure, numbers(title, series, x, y))


def bars(
    name: str, title: str, note: str, series: Sequence[Series], x: Axis, y: Axis, *, stacked: bool = False
) -> Chart:
    """A bar for each value: beside each other, or on each other."""
    written = stacked or sum(len(one.y) for one in series) <= FEW_BARS
    traces = [_bars(one, number, stacked=stacked, written=written) for number, one in enumerate(series)]
    shape = layout(x, y) | {"barmode": "stack" if stacked else "group", "bargap": 0.25, "hovermode": "closest"}
    shape["uniformtext"] = {"minsize": 10, "mode": "hide"}
    shape["xaxis"] |= {"type": "category"}
    return Chart(name, title, note, {"data": traces, "layout": shape}, numbers(title, series, x, y))


def named_bars(name: str, title: str, note: str, series: Sequence[Series], x: Axis, y: Axis) -> Chart:
    """A bar for each named thing, lying, so that a phone has room for names.

    The bars of one series have the colours of what they name; several series are stacked, each in its colour.
    """
    chart = bars(name, title, note, series, x, y, stacked=len(series) > 1)
    shape, names = chart.figure["layout"], [shown(place) for place in series[0].x]
    for trace in chart.figure["data"]:
        trace |= {"x": trace["y"], "y": trace["x"], "orientation": "h"}
        if len(series) == 1 and series[0].neutral:
            trace |= {"meta": names, "textposition": "auto", "insidetextanchor": "end"}
    texts = [_wrapped(one, NAME_LETTERS) for one in names]
    ticks = {"tickvals": [plain(one) for one in names], "ticktext": texts, "autorange": "reversed", "showgrid": False}
    shape["xaxis"], shape["yaxis"] = shape["yaxis"] | {"showgrid": True}, shape["xaxis"] | ticks
    shape["height"] = 110 + len(names) * (32 + 14 * max(text.count("<br>") for text in texts))
    return chart


def with_signs(figure: Figure, meanings: dict[str, int]) -> Figure:
    """The figure with the dash, mark and pattern that each series has throughout its page."""
    found = copy.deepcopy(figure)
    for trace in found["data"]:
        if not isinstance(name := trace.get("meta"), str) or not name:
            continue
        number = [*meanings].index(name)
        if trace["type"] == "bar":
            trace["marker"]["pattern"]["shape"] = PATTERNS[number % len(PATTERNS)]
        else:
            trace["line"]["dash"] = DASHES[number % len(DASHES)]
            trace.setdefault("marker", {})["symbol"] = MARKS[number % len(MARKS)]
    return found


def layout(x: Axis, y: Axis) -> dict[str, Any]:
    """Of a chart with these axes."""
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


def apart(places: Sequence[float]) -> tuple[float, ...]:
    """Those of ascending positive places that have room for their numbers on a logarithmic axis; the largest has."""
    least = max(CLOSEST, (places[-1] / places[0]) ** (1 / MOST_TICKS)) if places else CLOSEST
    kept = list(places[-1:])
    for place in reversed(places):
        if kept[-1] / place >= least:
            kept.append(place)
    return tuple(reversed(kept))


def numbers(caption: str, series: Sequence[Series], x: Axis, y: Axis) -> Table:
    """The values of all series: a row for each place where all have the same places, else a row for each value."""
    with_spread = any(any(one.spread) for one in series)
    if all(list(one.x) == list(series[0].x) for one in series) and not with_spread:
        heads = (x.title, *(f"{one.name}, {y.title}" if len(series) > 1 else y.title for one in series))
        rows = [
            (shown(place), *(shown(one.y[n]) + y.suffix * (one.y[n] is not None) for one in series))
            for n, place in enumerate(series[0].x if series else ())
        ]
        return Table(caption, heads, tuple(rows))
    found = []
    for one in series:
        spreads = one.spread or [0.0] * len(one.y)
        for place, value, spread in zip(one.x, one.y, spreads, strict=True):
            found.append((one.name, shown(place), shown(value), *((f"± {shown(spread)}",) if with_spread else ())))
    heads = ("series", x.title, y.title, *(("spread",) if with_spread else ()))
    return Table(caption, heads, tuple(found))


def shown(value: float | str | None) -> str:
    """A number as a person reads it: four digits, and no more after the point than it has."""
    if value is None:
        return "–"
    if isinstance(value, str):
        return value
    if not math.isfinite(value):
        return "infinite"
    if value == int(value) and abs(value) < 1e15:
        return f"{int(value):,}"
    return f"{value:,.4g}" if abs(value) < 1000 else f"{value:,.0f}"


def rounded(values: Sequence[float | str | None]) -> list[float | str | None]:
    """Six digits: more than a screen has, and shorter. What is infinite or no number is None, for JSON has neither."""
    return [_rounded(x) if isinstance(x, float) else plain(x) if isinstance(x, str) else x for x in values]


def plain(text: str) -> str:
    """`text` for plotly, which would take what stands between angle brackets for its own."""
    return visible(text).replace("&", "&amp;").replace("<", "&lt;")


def _log_ticks(values: Sequence[float | None]) -> dict[str, Any]:
    """Ticks at 1, 2 and 5, or at powers of ten: plotly's own, at every digit, run into each other."""
    known = [value for value in values if value and value > 0] or [1.0]
    span = max(known) / min(known)
    if span < 5:
        return {"nticks": 5, "tickformat": ",~g"}
    return {"dtick": "D2" if span < 100 else math.ceil(math.log10(span) / 5), "tickformat": ",~g"}


def _wrapped(text: str, letters: int) -> str:
    return "<br>".join(map(plain, textwrap.wrap(visible(text), letters)))


def _rounded(value: float) -> float | None:
    return float(f"{value:.6g}") if math.isfinite(value) else None


def _line(one: Series, number: int, *, several: bool) -> Figure:
    marked = not one.straight and len(one.y) <= MANY_MARKS
    mark = MARKS[number % len(MARKS)] + ("-open" if one.reference else "")
    line = {"width": 1.5 if one.reference else 2.2, "dash": DASHES[(number + one.reference) % len(DASHES)]}
    trace: Figure = {
        "type": "scatter",
        "mode": "lines+markers" if marked else "lines",
        "name": _wrapped(one.name, LEGEND_LETTERS),
        "x": rounded(one.x),
        "y": rounded(one.y),
        "line": line,
        "showlegend": several or not one.neutral,
    }
    if marked:
        trace["marker"] = {"symbol": mark, "size": 8}
    if any(one.spread):
        trace["error_y"] = {"type": "data", "array": rounded(one.spread), "thickness": 1, "width": 3}
    if one.reference:
        trace["line"]["color"] = GREY
        trace["marker"] = {"symbol": mark, "size": 8, "color": GREY}
    else:
        trace["meta"] = "" if one.neutral else one.name
    return trace


def _bars(one: Series, number: int, *, stacked: bool, written: bool) -> Figure:
    return {
        "type": "bar",
        "meta": "" if one.neutral else one.name,
        "showlegend": not one.neutral,
        "name": _wrapped(one.name, LEGEND_LETTERS),
        "x": [plain(shown(place)) for place in one.x],
        "y": rounded(one.y),
        "text": [shown(value) for value in one.y] if written else [],
        "textposition": "inside" if stacked else "outside",
        "textangle": 0,
        "insidetextanchor": "middle",
        "cliponaxis": False,
        "marker": {"pattern": {"shape": PATTERNS[number % len(PATTERNS)]}},
    }


def _axis(axis: Axis) -> dict[str, Any]:
    found: dict[str, Any] = {"title": {"text": plain(axis.title)}}
    if axis.log:
        found |= {"type": "log"}
    if axis.ticks:
        found |= {"tickmode": "array", "tickvals": list(axis.ticks), "ticktext": [shown(tick) for tick in axis.ticks]}
    if axis.from_zero and not axis.log:
        found |= {"rangemode": "tozero"}
    if axis.suffix:
        found |= {"ticksuffix": axis.suffix}
    return found
