"""Layout detection of text tables under rules 1 and 3: line by line, skipping every line that starts like a comment.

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
from anabranch.data.formats.tables import delimited
from anabranch.data.formats.tables.detection import counts_columns
from anabranch.data.formats.tables.numerals import decimal_signs, is_missing, is_number
from anabranch.data.formats.tables.text import BLANKS, TableLayout, lines_of, records, trimmed

_SEPARATORS = ("\t", ";", ",", "|", BLANKS)
_EXCEL = re.compile(r'"?sep=(.)"?[;,\t]*\n', re.IGNORECASE)
_COMMENT = re.compile(r"[ \t]*(?:#(?!N/A|DIV/|VALUE!|REF!|NAME\?|NUM!|NULL!)|%|//|@)[ \t]*")  # Excel's errors are cells
_ARFF = re.compile(r"^@data\b", re.IGNORECASE | re.MULTILINE)
_ATTRIBUTE = re.compile(r"@attribute\s+(?:'([^']*)'|\"([^\"]*)\"|([^\s{]+))", re.IGNORECASE)
_ENOUGH = 200  # rows that are looked at


def read_table(
    path: Path, labels: str | None = None, schema: Schema | None = None, /, *, behavior: Behavior = CURRENT
) -> Content:
    """Read a text table whose layout is detected line by line."""
    return delimited.read_table(path, labels, schema, detect=detect, behavior=behavior)


@dataclass(frozen=True)
class _LegacyLayout(TableLayout):
    """A layout in which comments are recognized by their first character alone."""

    def rows_of(self, blocks: Iterable[str], passed: list[str], starts: object = None) -> Iterator[str]:  # noqa: ARG002
        return (_without_comments(block, self.separator) for block in blocks)

    def without_footer(self, block: str) -> tuple[str, list[str]]:
        return block, []


def _without_comments(text: str, separator: str) -> str:
    """Whole lines, of which those that are comments, or have separators only, are empty now."""
    parting = "" if separator == BLANKS else re.escape(separator)
    idle = re.compile(rf'{_COMMENT.pattern}.*|[ \t"{parting}]*')
    begins = {"#", "%", "/", "@", " ", "\t", '"', separator}  # most lines are not looked at any further
    lines = text.split("\n")
    return "\n".join(["" if line[:1] in begins and idle.fullmatch(line) else line for line in lines])


def detect(text: str) -> TableLayout:
    """How the table is written whose first lines these are."""
    lines = lines_of(text)
    first = next((at for at, line in enumerate(lines) if line.strip()), 0)
    marked = _EXCEL.fullmatch(lines[first]) if lines else None
    if marked:
        lines[first] = "\n"
    quote = "'" if _ARFF.search(text) else '"'
    separator, rows = _best([marked[1]] if marked else _SEPARATORS, lines, quote)
    width = _width(rows)
    begin, names, notes = _header([cells for _, cells in rows], width, separator)
    before = rows[begin][0] if begin < len(rows) else len(lines)
    if names is None:
        names = _commented(lines[:before], separator, width)
    if separator == BLANKS and len(names or ()) > width:
        names, notes = None, ("the header has blanks within names, and is not used",)
    width = len(names or ()) or width  # the last columns may be empty; or the rows are too short or too long
    body = [cell for _, cells in rows[begin:] for cell in cells]
    decimal = "," if decimal_signs(body) == {","} else "."
    cells = max((len(cells) for _, cells in rows), default=0)
    return _LegacyLayout(separator, quote, decimal, width, cells, names, before, notes=notes)


def _best(separators: Sequence[str], lines: list[str], quote: str) -> tuple[str, list[tuple[int, list[str]]]]:
    """The separator that gives most rows the same width, and most cells a number; and the rows by it."""
    best, found, most = ",", list[tuple[int, list[str]]](), -1.0
    for separator in separators:
        plain = lines_of(_without_comments("".join(lines), separator))
        rows = list(islice(records(plain, separator, quote), _ENOUGH))
        width = _width(rows)
        even = [cells for _, cells in rows if len(trimmed(cells)) == width]
        numbers = sum(is_number(cell) for cells in even for cell in cells)
        score = len(even) / max(len(rows), 1) * (0.1 + numbers / max(width * len(even), 1)) * (width > 1)
        if separator == BLANKS and best == "\t" and most > 0 and not _is_uneven(found):
            continue  # blanks within its cells
        if score > most + 1e-9:
            best, found, most = separator, rows, score
    return best, found


def _is_uneven(rows: Sequence[tuple[int, list[str]]]) -> bool:
    return len({len(cells) for _, cells in rows[len(rows) // 3 :]}) > 1


def _width(rows: Sequence[tuple[int, list[str]]]) -> int:
    """The usual number of cells; titles and a header may have others, so the rows below count."""
    widths = [len(trimmed(cells)) for _, cells in rows]
    below, all_rows = Counter(widths[len(rows) // 3 :]), Counter(widths)
    return max(below, key=lambda width: (below[width], all_rows[width], width), default=0)


def _header(rows: list[list[str]], width: int, separator: str) -> tuple[int, tuple[str, ...] | None, tuple[str, ...]]:
    """Where the rows of values begin, the columns' names above them if there are any, and what was decided."""
    below = [cells for cells in rows[1:] if len(trimmed(cells)) == width] or rows
    numeric = [at for at in range(width) if _mostly_numbers([cells[at] for cells in below if at < len(cells)])]
    begin = 0
    while begin < len(rows) and _is_above(rows[begin], numeric, rows[begin + 1 :]):
        begin += 1
    if begin == 0:
        if len(rows) > 1 and counts_columns(rows[0], rows[1]):
            return 1, tuple(rows[0]), ("the first row numbers the columns, and is taken for their names",)
        return 0, None, ()
    # Below the names there may be a row of units, and above them titles, which have fewer cells.
    above = next((at for at in range(begin) if len(cells := rows[at][:width]) == width and all(cells)), begin - 1)
    names = trimmed(rows[above])
    if any(is_number(names[at]) for at in numeric if at < len(names)) or (len(names) == 1 < width):
        return begin, None, ()  # a title: "150,4,setosa,versicolor,virginica"
    if len(rows[above]) >= width:
        names += [""] * (width - len(names))
    elif separator in ("\t", BLANKS):  # R writes no name above the names of rows; other short lines are prose
        return begin, ("", *names) if len(names) == width - 1 else None, ()
    return begin, tuple(names), ()


def _mostly_numbers(cells: list[str]) -> bool:
    return 2 * sum(is_number(cell) or is_missing(cell) for cell in cells) >= len(cells) > 0


def _is_above(cells: list[str], numeric: list[int], below: list[list[str]]) -> bool:
    """Whether this row has words where numbers belong; or, in a table of words, ones that never come again."""
    if not below:
        return not any(is_number(cell) for cell in cells)
    if not numeric:
        columns = [{row[at] for row in below if at < len(row)} for at in range(len(cells))]
        return len(below) > 4 and not any(cell in column for cell, column in zip(cells, columns, strict=True))
    there = [cells[at] for at in numeric if at < len(cells)]
    words = sum(not is_number(cell) and not is_missing(cell) for cell in there)
    numbers = sum(is_number(cell) for cell in there)
    return words > numbers or (not numbers and len(trimmed(cells)) < len(trimmed(below[0])))


def _commented(above: list[str], separator: str, width: int) -> tuple[str, ...] | None:
    """The names that ARFF declares, or those in the last comment above the rows, as NumPy writes them: "# a,b"."""
    declared = [next(filter(None, found.groups())) for found in map(_ATTRIBUTE.match, above) if found]
    if len(declared) == width:
        return tuple(declared)
    comments = [line for line in above if line.strip()]
    if not comments or not _COMMENT.match(comments[-1]):
        return None
    _, names = next(records([_COMMENT.sub("", comments[-1], count=1)], separator), (0, list[str]()))
    return tuple(names) if len(names) == width and not any(is_number(name) for name in names) else None
