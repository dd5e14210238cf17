"""The older, line-by-line detection of a text table's layout, kept for compatibility with earlier runs.

It applies to `rules` versions 1 and 3, and skips every line that starts like a comment.

A run that started under these rules is resumed and evaluated on the rows that it was trained on.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.formats.content import Content, Schema
from anabranch.data.tables import delimited
from anabranch.data.tables.detection import is_range_header
from anabranch.data.tables.numerals import infer_decimal_marks, is_missing, is_number
from anabranch.data.tables.text import WHITESPACE, TableLayout, iter_records, split_lines, trim_empty_cells

_SEPARATORS = ("\t", ";", ",", "|", WHITESPACE)
_EXCEL = re.compile(r'"?sep=(.)"?[;,\t]*\n', re.IGNORECASE)
_COMMENT = re.compile(r"[ \t]*(?:#(?!N/A|DIV/|VALUE!|REF!|NAME\?|NUM!|NULL!)|%|//|@)[ \t]*")  # Excel's errors are cells
_ARFF = re.compile(r"^@data\b", re.IGNORECASE | re.MULTILINE)
_ATTRIBUTE = re.compile(r"@attribute\s+(?:'([^']*)'|\"([^\"]*)\"|([^\s{]+))", re.IGNORECASE)
_SAMPLE_ROWS = 200  # Number of rows from which the layout is detected.


def read_table(
    path: Path, labels: str | None = None, schema: Schema | None = None, /, *, behavior: Behavior = CURRENT
) -> Content:
    """Read a text table whose layout is detected line by line."""
    return delimited.read_table(path, labels, schema, detect=detect, behavior=behavior)


@dataclass(frozen=True)
class _LegacyLayout(TableLayout):
    """A text table layout that treats every line starting with a comment character as a comment."""

    def blank_skipped_lines(self, blocks: Iterable[str], skipped: list[str], starts: object = None) -> Iterator[str]:  # noqa: ARG002
        return (_without_comments(block, self.separator) for block in blocks)

    def split_footer(self, block: str) -> tuple[str, list[str]]:
        return block, []


def _without_comments(text: str, separator: str) -> str:
    """Blank out the lines of `text` that are comments or contain only separators."""
    escaped = "" if separator == WHITESPACE else re.escape(separator)
    skippable = re.compile(rf'{_COMMENT.pattern}.*|[ \t"{escaped}]*')
    first_chars = {
        "#",
        "%",
        "/",
        "@",
        " ",
        "\t",
        '"',
        separator,
    }  # Checking these first skips the regex for most lines.
    lines = text.split("\n")
    return "\n".join(["" if line[:1] in first_chars and skippable.fullmatch(line) else line for line in lines])


def detect(text: str) -> TableLayout:
    """Detect the separator, quote character, decimal mark and header of a table from its first lines."""
    lines = split_lines(text)
    first = next((index for index, line in enumerate(lines) if line.strip()), 0)
    excel_hint = _EXCEL.fullmatch(lines[first]) if lines else None
    if excel_hint:
        lines[first] = "\n"
    quote = "'" if _ARFF.search(text) else '"'
    separator, rows = _choose_separator([excel_hint[1]] if excel_hint else _SEPARATORS, lines, quote)
    width = _common_width(rows)
    begin, names, notes = _find_header([cells for _, cells in rows], width, separator)
    before = rows[begin][0] if begin < len(rows) else len(lines)
    if names is None:
        names = _names_from_comments(lines[:before], separator, width)
    if separator == WHITESPACE and len(names or ()) > width:
        names, notes = None, ("the header is ignored because its column names contain spaces",)
    width = len(names or ()) or width  # the last columns may be empty; or the rows are too short or too long
    body = [cell for _, cells in rows[begin:] for cell in cells]
    decimal = "," if infer_decimal_marks(body) == {","} else "."
    cells = max((len(cells) for _, cells in rows), default=0)
    return _LegacyLayout(separator, quote, decimal, width, cells, names, before, notes=notes)


def _choose_separator(
    separators: Sequence[str], lines: list[str], quote: str
) -> tuple[str, list[tuple[int, list[str]]]]:
    """Choose the column separator of a text table, and return it with the rows split by it.

    The best separator gives the most rows of equal width and the most numeric cells.
    """
    best, best_rows, best_score = ",", list[tuple[int, list[str]]](), -1.0
    for separator in separators:
        plain = split_lines(_without_comments("".join(lines), separator))
        rows = list(islice(iter_records(plain, separator, quote), _SAMPLE_ROWS))
        width = _common_width(rows)
        even = [cells for _, cells in rows if len(trim_empty_cells(cells)) == width]
        numbers = sum(is_number(cell) for cells in even for cell in cells)
        score = len(even) / max(len(rows), 1) * (0.1 + numbers / max(width * len(even), 1)) * (width > 1)
        if separator == WHITESPACE and best == "\t" and best_score > 0 and not _is_uneven(best_rows):
            continue  # The table is tab-separated, and the spaces are inside its cells.
        if score > best_score + 1e-9:
            best, best_rows, best_score = separator, rows, score
    return best, best_rows


def _is_uneven(rows: Sequence[tuple[int, list[str]]]) -> bool:
    return len({len(cells) for _, cells in rows[len(rows) // 3 :]}) > 1


def _common_width(rows: Sequence[tuple[int, list[str]]]) -> int:
    """Return the most common number of cells per row.

    The first third of the rows may hold titles, so those rows only break ties.
    """
    widths = [len(trim_empty_cells(cells)) for _, cells in rows]
    below, all_rows = Counter(widths[len(rows) // 3 :]), Counter(widths)
    return max(below, key=lambda width: (below[width], all_rows[width], width), default=0)


def _find_header(
    rows: list[list[str]], width: int, separator: str
) -> tuple[int, tuple[str, ...] | None, tuple[str, ...]]:
    """Return the index of the first data row, the column names if there is a header, and notes for the user."""
    below = [cells for cells in rows[1:] if len(trim_empty_cells(cells)) == width] or rows
    numeric = [
        index for index in range(width) if _is_mostly_numeric([cells[index] for cells in below if index < len(cells)])
    ]
    begin = 0
    while begin < len(rows) and _precedes_data(rows[begin], numeric, rows[begin + 1 :]):
        begin += 1
    if begin == 0:
        if len(rows) > 1 and is_range_header(rows[0], rows[1]):
            return 1, tuple(rows[0]), ("the first row numbers the columns and is used as the header",)
        return 0, None, ()
    # Below the names there may be a row of units, and above them titles, which have fewer cells.
    above = next(
        (index for index in range(begin) if len(cells := rows[index][:width]) == width and all(cells)), begin - 1
    )
    names = trim_empty_cells(rows[above])
    if any(is_number(names[index]) for index in numeric if index < len(names)) or (len(names) == 1 < width):
        return begin, None, ()  # a title: "150,4,setosa,versicolor,virginica"
    if len(rows[above]) >= width:
        names += [""] * (width - len(names))
    elif separator in ("\t", WHITESPACE):  # R writes no header for the row names. Other short lines are free text.
        return begin, ("", *names) if len(names) == width - 1 else None, ()
    return begin, tuple(names), ()


def _is_mostly_numeric(cells: list[str]) -> bool:
    return 2 * sum(is_number(cell) or is_missing(cell) for cell in cells) >= len(cells) > 0


def _precedes_data(cells: list[str], numeric: list[int], below: list[list[str]]) -> bool:
    """Return whether a row looks like a title or header rather than data.

    Such a row has text in numeric columns or, if no column is numeric, only cells that never occur below it.
    """
    if not below:
        return not any(is_number(cell) for cell in cells)
    if not numeric:
        columns = [{row[index] for row in below if index < len(row)} for index in range(len(cells))]
        return len(below) > 4 and not any(cell in column for cell, column in zip(cells, columns, strict=True))
    numeric_cells = [cells[index] for index in numeric if index < len(cells)]
    words = sum(not is_number(cell) and not is_missing(cell) for cell in numeric_cells)
    numbers = sum(is_number(cell) for cell in numeric_cells)
    return words > numbers or (not numbers and len(trim_empty_cells(cells)) < len(trim_empty_cells(below[0])))


def _names_from_comments(above: list[str], separator: str, width: int) -> tuple[str, ...] | None:
    """Return the column names from ARFF attributes or from a NumPy-style header comment ("# a,b"), if any."""
    declared = [next(filter(None, match.groups())) for match in map(_ATTRIBUTE.match, above) if match]
    if len(declared) == width:
        return tuple(declared)
    comments = [line for line in above if line.strip()]
    if not comments or not _COMMENT.match(comments[-1]):
        return None
    _, names = next(iter_records([_COMMENT.sub("", comments[-1], count=1)], separator), (0, list[str]()))
    return tuple(names) if len(names) == width and not any(is_number(name) for name in names) else None
