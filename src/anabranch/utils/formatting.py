"""Numbers, tables of them, and what others have named, as a person reads them."""

import csv
import os
import shlex
from collections.abc import Container, Iterable, Mapping, Sequence
from pathlib import Path
from textwrap import wrap
from typing import Any

UNITS = (("s", 1.0), ("ms", 1e3), ("µs", 1e6), ("ns", 1e9))

COLUMNS = 80  # of a terminal


def visible(text: str) -> str:
    """`text` with Python's escapes for what cannot be printed: names may hold line feeds, or colour a terminal."""
    return text if text.isprintable() else "".join(x if x.isprintable() else repr(x)[1:-1] for x in text)


def quoted(word: str | Path) -> str:
    """`word` for the command line of a shell, in what can be printed; a path that begins with a dash is no option."""
    text = f"./{word}" if isinstance(word, Path) and str(word).startswith("-") else str(word)
    if text.isprintable():
        return shlex.quote(text)
    safe = (x if x.isprintable() and x not in "\\'" else "".join(f"\\x{b:02x}" for b in os.fsencode(x)) for x in text)
    return f"$'{''.join(safe)}'"


def wrapped(text: str, width: int) -> list[str]:
    """`text` in lines of at most so many letters, of which all but the first are indented."""
    return wrap(visible(text), width, subsequent_indent="  ")


def counted(number: int, noun: str) -> str:
    """For example '1 worker', '8 workers'."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def listed(names: Sequence[str], most: int = 12) -> str:
    """With commas between; beyond the first `most` they are counted."""
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def separated(text: str) -> list[str]:
    """The names between commas; one that has a comma stands in quotation marks."""
    return next(csv.reader([text.replace("\n", " ")], skipinitialspace=True))


def cell(name: str) -> str:
    """`name` as `separated`, and any reader of CSV, finds it again."""
    return '"' + name.replace('"', '""') + '"' if any(sign in name for sign in ',"\r\n') else name


def amount(value: float | None) -> str:
    """To four digits, but with all of a large one: 0.01235, 1,234,567."""
    return "unknown" if value is None else f"{value:,.0f}" if 1e3 <= abs(value) < 1e12 else f"{value:.4g}"


def regression_text(scores: Mapping[str, float | None]) -> str:
    """For example 'R² 0.812, mean absolute error 31,200'."""
    r2 = "unknown" if scores["r2"] is None else f"{scores['r2']:.3f}"
    return f"R² {r2}, mean absolute error {amount(scores['mean_absolute_error'])}"


def likelihood_lines(figures: Mapping[str, Any]) -> list[str]:
    """A line for each part of what `anabranch.objectives.evaluation.partition` has found."""
    what, lines = "log-likelihood at least" if figures["bound"] else "log-likelihood", []
    for name, part in figures["parts"].items():
        nats, low, high = ("unknown" if one is None else f"{one:.2f}" for one in (part["nats"], *part["interval"]))
        how = (
            "in doubt"
            if not figures["quotable"]
            else f"{low} to {high}"
            if figures["log_partition"]["runs"]
            else "exact Z"
        )
        lines.append(f"{name} {what} {nats} nats an example ({how})")
    return lines


def seconds_text(seconds: float) -> str:
    """Three digits and a unit, such as '1.23 s' or '45.6 ms'; hours from 10,000 s on."""
    if seconds >= 9999.5:
        return f"{seconds / 3600:,.1f} h"
    unit, scale = unit_of(seconds)
    return f"{digits(seconds * scale)} {unit}"


def unit_of(seconds: float) -> tuple[str, float]:
    """The unit in which to write so long a time, and how many of it make a second."""
    return next((unit for unit in UNITS if seconds * unit[1] >= 0.9995), UNITS[-1])


def memory_text(size: float) -> str:
    """Bytes, as in 8 GB."""
    return next((f"{size / unit:.3g} {name}" for name, unit in (("TB", 1e12), ("GB", 1e9)) if size >= unit), "") or (
        f"{size / 1e6:.3g} MB"
    )


def digits(value: float) -> str:
    """`value` to three significant digits, but with all those of its whole part, and at most three after the point."""
    if 0 < value < 0.0005:
        return "<0.001"
    places = 0 if value >= 99.95 else 1 if value >= 9.995 else 2 if value >= 0.9995 else 3
    return f"{value:.{places if value else 0}f}"


def markdown_table(heads: Sequence[str], rows: Iterable[Sequence[str]], left: Container[str]) -> str:
    """A table in Markdown: texts under the heads that are `left`, figures under the others."""
    lines = [heads, ["---" if head in left else "---:" for head in heads], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines) + "\n"
