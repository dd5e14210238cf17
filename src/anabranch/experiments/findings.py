"""What an experiment ends in: tables of the paper's figures beside ours, and curves; as data, and as Markdown."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import mean, stdev
from typing import Any, TypeVar

from anabranch.utils.charts import Axis, ChartSpec, Series
from anabranch.utils.formatting import counted, markdown_table

TEXTS = ("", "series", "how")  # heads of columns that hold no figures

T = TypeVar("T")


@dataclass(frozen=True)
class Entry:
    """One figure of the paper's, and ours; None where one of the two has none.

    Attributes:
        label: of the row.
        series: of the column, such as "sequential".
        paper: its figure.
        ours: all repetitions of ours.
        note: how ours came about, such as "simulated".
    """

    label: str
    series: str
    paper: float | None
    ours: tuple[float, ...]
    note: str = ""

    @property
    def mean(self) -> float | None:
        """Of ours."""
        return mean(self.ours) if self.ours else None

    @property
    def deviation(self) -> float | None:
        """The standard deviation of ours; None of a single one."""
        return stdev(self.ours) if len(self.ours) > 1 else None

    @property
    def difference(self) -> float | None:
        """Ours less the paper's."""
        return None if self.mean is None or self.paper is None else self.mean - self.paper


@dataclass(frozen=True)
class Comparison:
    """A table of the paper's, with ours.

    Attributes:
        name: of the paper's, such as "Table 1".
        title: what it shows.
        unit: of all figures, such as "%" or "s".
        entries: in the order of the rows.
        digits: after the point.
        source: what their figures are called, since some are not from the paper itself.
    """

    name: str
    title: str
    unit: str
    entries: tuple[Entry, ...]
    digits: int = 2
    source: str = "paper"

    def cells(self) -> tuple[list[str], list[list[str]]]:
        """Heads and rows, as text."""
        noted = any(entry.note for entry in self.entries)
        heads = ["", "series", f"{self.source}, {self.unit}", f"ours, {self.unit}", "deviation", "runs", "difference"]
        rows = [self._row(entry, noted=noted) for entry in self.entries]
        return [*heads, "how"] if noted else heads, rows

    def as_data(self) -> dict[str, Any]:
        """For `results.json`."""
        entries = [
            {
                "label": one.label,
                "series": one.series,
                "paper": one.paper,
                "ours": one.mean,
                "deviation": one.deviation,
                "runs": list(one.ours),
                "difference": one.difference,
                "note": one.note,
            }
            for one in self.entries
        ]
        source = {} if self.source == Comparison.source else {"source": self.source}
        return {"name": self.name, "title": self.title, "unit": self.unit, "entries": entries, **source}

    def _row(self, one: Entry, *, noted: bool) -> list[str]:
        def shown(value: float | None, sign: str = "") -> str:
            return "" if value is None else f"{value:{sign}z.{self.digits}f}"

        row = [one.label, one.series, shown(one.paper), shown(one.mean), shown(one.deviation)]
        row += [str(len(one.ours)) if one.ours else "", shown(one.difference, "+")]
        return [*row, one.note] if noted else row


@dataclass(frozen=True)
class Picture:
    """A figure of the paper's, drawn with ours: `name` such as "figure-1", panels side by side."""

    name: str
    title: str
    panels: tuple[ChartSpec, ...]

    def as_data(self) -> dict[str, Any]:
        """Convert the figure to its form in `results.json`."""
        return {"name": self.name, "title": self.title, "panels": [chart_to_json(panel) for panel in self.panels]}


def chart_to_json(chart: ChartSpec) -> dict[str, Any]:
    """Convert a line chart to a panel as `results.json` stores it."""
    lines = [
        {"name": series.name, "x": series.x, "y": series.y, "spread": series.spread, "paper": series.reference}
        for series in chart.series
    ]
    scales = {"log_x": chart.x.log, "log_y": chart.y.log, "from_zero": chart.y.from_zero}
    return {"x": chart.x.title, "y": chart.y.title, "lines": lines, **scales}


def chart_from_json(panel: Mapping[str, Any]) -> ChartSpec:
    """Convert a panel as `results.json` stores it to a chart."""
    series = [
        Series(line["name"], line["x"], line["y"], line["spread"] or (), reference=line["paper"])
        for line in panel["lines"]
    ]
    x = Axis(panel["x"], log=panel["log_x"])
    return ChartSpec(series, x, Axis(panel["y"], log=panel["log_y"], from_zero=panel["from_zero"]))


@dataclass(frozen=True)
class Findings:
    """All that an experiment has found."""

    tables: tuple[Comparison, ...]
    pictures: tuple[Picture, ...]
    notes: tuple[str, ...] = field(default=())


def markdown(table: Comparison) -> str:
    """The table as Markdown."""
    heads, rows = table.cells()
    return f"**{table.name}.** {table.title}\n\n{markdown_table(heads, rows, TEXTS)}"


def answer(found: Findings) -> list[str]:
    """How far ours are from the paper's figures: a line for each table that has both, since their units differ."""
    lines = []
    for table in found.tables:
        if gaps := [abs(one.difference) for one in table.entries if one.difference is not None]:
            gap = f"{max(gaps):.{table.digits}f} {'points' if table.unit == '%' else table.unit}".rstrip()
            lines.append(
                f"{table.name}: ours differ from the {table.source} by up to {gap} ({counted(len(gaps), 'figure')})."
            )
    return lines or ["The paper prints no figures for these runs: the tables show ours."]


def averages(groups: Sequence[Sequence[float]]) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Means, and standard deviations (0 of a single one), of groups of repetitions."""
    return tuple(map(mean, groups)), tuple(stdev(group) if len(group) > 1 else 0.0 for group in groups)


class NotYet(KeyError):
    """A run is not finished, or a table is not whole."""


class Known(dict[str, T]):
    """By name, what there is so far; the lack of anything else is no mistake."""

    def __missing__(self, name: str) -> T:
        raise NotYet(name)


def whole(*parts: Callable[[], Sequence[T]]) -> list[T]:
    """All that the `parts` make, but for those that look for what is `NotYet` there."""
    found: list[T] = []
    for part in parts:
        try:
            found += part()
        except NotYet:
            continue
    return found
