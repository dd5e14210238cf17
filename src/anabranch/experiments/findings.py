"""Result tables and figures of a paper reproduction, with conversion to JSON and Markdown."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import compress
from statistics import mean, stdev
from typing import Any, TypeVar

from anabranch.utils.charts import Axis, ChartSpec, Series
from anabranch.utils.formatting import markdown_table
from anabranch.utils.tables import format_table

TEXT_COLUMNS = ("", "series", "note")  # Headers of the columns that hold text and are left-aligned.

T = TypeVar("T")


@dataclass(frozen=True)
class Entry:
    """One table row that compares a value from the paper with the reproduced values.

    Attributes:
        label: Row label. An empty label continues the row above.
        series: Name of the data series, such as "sequential".
        paper: Value reported by the paper, or None if it reports none.
        ours: Reproduced values, one per repetition. Empty if there are none.
        note: Remark on how the values were obtained, such as "simulated".
    """

    label: str
    series: str
    paper: float | None
    ours: tuple[float, ...]
    note: str = ""

    @property
    def mean(self) -> float | None:
        """Mean of the reproduced values, or None if there are none."""
        return mean(self.ours) if self.ours else None

    @property
    def deviation(self) -> float | None:
        """Standard deviation of the reproduced values, or None if there are fewer than two."""
        return stdev(self.ours) if len(self.ours) > 1 else None

    @property
    def difference(self) -> float | None:
        """Mean reproduced value minus the paper's value, or None if either is missing."""
        return None if self.mean is None or self.paper is None else self.mean - self.paper


@dataclass(frozen=True)
class Comparison:
    """Table that compares a paper's values with the reproduced values.

    Attributes:
        name: Short name, usually the one in the paper, such as "Table 1".
        title: Description of the table's contents.
        unit: Unit of all values, such as "%" or "s".
        entries: Rows of the table, in order.
        digits: Number of decimal places to show.
        source: Name for the origin of the reference values, which is not always the paper itself.
    """

    name: str
    title: str
    unit: str
    entries: tuple[Entry, ...]
    digits: int = 2
    source: str = "paper"

    def format_rows(self) -> tuple[list[str], list[list[str]]]:
        """Return the column headers and the rows of the table as strings."""
        with_notes = any(entry.note for entry in self.entries)
        unit = "ratio" if self.unit == "times" else self.unit
        headers = ["", "series", f"{self.source} ({unit})", f"ours ({unit})", "std", "runs", "diff"]
        rows = [self._row(entry, with_notes=with_notes) for entry in self.entries]
        return [*headers, "note"] if with_notes else headers, rows

    def to_json(self) -> dict[str, Any]:
        """Convert the table to its form in `results.json`."""
        entries = [
            {
                "label": entry.label,
                "series": entry.series,
                "paper": entry.paper,
                "ours": entry.mean,
                "deviation": entry.deviation,
                "runs": list(entry.ours),
                "difference": entry.difference,
                "note": entry.note,
            }
            for entry in self.entries
        ]
        source = {} if self.source == Comparison.source else {"source": self.source}
        return {"name": self.name, "title": self.title, "unit": self.unit, "entries": entries, **source}

    def _row(self, entry: Entry, *, with_notes: bool) -> list[str]:
        def format_number(value: float | None, sign: str = "") -> str:
            return "" if value is None else f"{value:{sign}z.{self.digits}f}"

        row = [
            entry.label,
            entry.series,
            format_number(entry.paper),
            format_number(entry.mean),
            format_number(entry.deviation),
        ]
        row += [str(len(entry.ours)) if entry.ours else "", format_number(entry.difference, "+")]
        return [*row, entry.note] if with_notes else row


@dataclass(frozen=True)
class ResultFigure:
    """Figure of a paper reproduction, with one or more charts side by side. `name` is the stem of its file name."""

    name: str
    title: str
    panels: tuple[ChartSpec, ...]

    def to_json(self) -> dict[str, Any]:
        """Convert the figure to its form in `results.json`."""
        return {"name": self.name, "title": self.title, "panels": [chart_to_json(panel) for panel in self.panels]}


def chart_to_json(chart: ChartSpec) -> dict[str, Any]:
    """Convert a line chart to the dict that represents one figure panel in `results.json`."""
    lines = [
        {"name": series.name, "x": series.x, "y": series.y, "spread": series.spread, "paper": series.reference}
        for series in chart.series
    ]
    scales = {"log_x": chart.x.log, "log_y": chart.y.log, "from_zero": chart.y.from_zero}
    return {"x": chart.x.title, "y": chart.y.title, "lines": lines, **scales}


def chart_from_json(panel: Mapping[str, Any]) -> ChartSpec:
    """Convert the dict that represents one figure panel in `results.json` back to a chart."""
    series = [
        Series(line["name"], line["x"], line["y"], line["spread"] or (), reference=line["paper"])
        for line in panel["lines"]
    ]
    x = Axis(panel["x"], log=panel["log_x"])
    return ChartSpec(series, x, Axis(panel["y"], log=panel["log_y"], from_zero=panel["from_zero"]))


@dataclass(frozen=True)
class Findings:
    """Tables, figures and notes that a paper reproduction produces."""

    tables: tuple[Comparison, ...]
    figures: tuple[ResultFigure, ...]
    notes: tuple[str, ...] = field(default=())


def format_markdown_table(table: Comparison) -> str:
    """Format a result table and its caption as Markdown."""
    headers, rows = table.format_rows()
    return f"**{table.name}.** {table.title}\n\n{markdown_table(headers, rows, TEXT_COLUMNS)}"


def format_terminal_table(table: Comparison) -> list[str]:
    """Return the lines of a result table and its caption for the terminal, without empty and trivial columns."""
    headers, rows = table.format_rows()
    informative = [
        any(cells) and not (header == "runs" and set(cells) <= {"", "1"})
        for header, *cells in zip(headers, *rows, strict=True)
    ]
    shown = list(compress(headers, informative))
    return format_table(
        shown,
        [list(compress(row, informative)) for row in rows],
        title=f"{table.name}. {table.title}",
        left=[index for index, header in enumerate(shown) if header in TEXT_COLUMNS],
        keys=sum(informative[:2]),
    )


def compute_means_and_stds(groups: Sequence[Sequence[float]]) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the mean and the standard deviation of each group. A group with one value has deviation 0."""
    return tuple(map(mean, groups)), tuple(stdev(group) if len(group) > 1 else 0.0 for group in groups)


class ResultPendingError(KeyError):
    """Error raised when a run or table is looked up before it is available."""


class PartialResults(dict[str, T]):
    """Dict of the results available so far. A missing key raises `ResultPendingError`."""

    def __missing__(self, name: str) -> T:
        raise ResultPendingError(name)


def collect_available[T](*builders: Callable[[], Sequence[T]]) -> list[T]:
    """Collect the result tables or figures that can already be built from the finished runs.

    Each builder is called and the results are concatenated. A builder that needs an unfinished run is skipped.
    """
    results: list[T] = []
    for builder in builders:
        try:
            results += builder()
        except ResultPendingError:
            continue
    return results
