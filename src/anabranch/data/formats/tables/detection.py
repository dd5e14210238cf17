"""How a table is written, judged by the whole of its first rows and not line by line.

Every way of parting the cells is tried. Each gives a complete reading: what stands above the rows, the columns' names,
the rows, and lines that fit nowhere. The reading that leaves least unexplained is taken.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice

from anabranch.data.formats.content import Header
from anabranch.data.formats.tables.header import (
    MOST_ABOVE,
    Column,
    find_header,
    names_in_comment,
    names_of_another_length,
)
from anabranch.data.formats.tables.layout import BLANKS, SEPARATORS, TableLayout, lines_of, records, trimmed
from anabranch.data.formats.tables.numerals import any_number, decimal_signs, is_date, is_missing

_EXCEL = re.compile(r'"?sep=(.)"?[;,\t]*\n', re.IGNORECASE)
_ARFF = re.compile(r"^@data\b", re.IGNORECASE | re.MULTILINE)
_ATTRIBUTE = re.compile(r"@attribute\s+(?:'([^']*)'|\"([^\"]*)\"|([^\s{]+))", re.IGNORECASE)
_ENOUGH = 400  # rows that are looked at
_TELLING = 200  # columns that are looked at, or some more
_CALLED = {BLANKS: "blanks", "\t": "tabs"}
_BETTER = 1.02  # a separator that comes later must explain so much more


@dataclass(frozen=True)
class _Reading:
    """A table by one separator and quotation mark, as far as it explains the lines."""

    layout: TableLayout
    rows: tuple[list[str], ...] = ()
    score: float = 0.0

    @property
    def numbers(self) -> int:
        return sum(any_number(cell) is not None for cells in self.rows for cell in cells)


def detect(text: str, header: Header | None = None) -> TableLayout:
    """How the table is written whose first lines these are; `header` says whether it has names, if that is known."""
    lines, names, quote = lines_of(text), tuple[str, ...](), '"'
    if arff := _ARFF.search(text):
        begin = text.count("\n", 0, arff.end()) + 1
        names, quote = tuple(next(filter(None, found)) for found in _ATTRIBUTE.findall(text[: arff.start()])), "'"
        lines[:begin] = ["\n"] * begin
    first = next((at for at, line in enumerate(lines) if line.strip()), 0)
    if marked := _EXCEL.fullmatch(lines[first]) if lines else None:
        lines[first] = "\n"
    best = _Reading(TableLayout(quote=quote, before=len(lines)))
    separators = [marked[1].replace(" ", BLANKS)] if marked else SEPARATORS
    readings = [_explained(lines, TableLayout(separator, quote), "no" if arff else header) for separator in separators]
    tabbed = next((one for one in readings if one.layout.separator == "\t" and one.layout.width > 1), None)
    if tabbed and not marked and readings[-1].numbers <= tabbed.numbers > 0:
        readings.pop()  # blanks would part the words of its cells, and no more
    for reading in readings:
        if reading.score > _BETTER * best.score:
            best = reading
    decimal = "," if decimal_signs(cell for cells in best.rows for cell in cells) == {","} else "."
    found = replace(best.layout, notes=(*best.layout.notes, *_rivals(best, readings)))
    return replace(found, decimal=decimal, names=names if len(names) == found.width > 0 else found.names)


def _rivals(best: _Reading, readings: Sequence[_Reading]) -> Iterator[str]:
    """A sentence on each reading that has other values, and fits as well: `1 500,2 300` has 2 numbers, or 3."""
    taken = best.layout
    for other in readings:
        if _BETTER * other.score > best.score and other.layout.width > 1 and other.rows != best.rows:
            one, another = (_CALLED.get(each.separator, f"'{each.separator}'") for each in (taken, other.layout))
            yield (
                f"it is parted at {one} into {taken.width} columns, but may have {other.layout.width} at {another}: "
                f"for these, add a first line 'sep={other.layout.separator.replace(BLANKS, ' ')}'"
            )


def _explained(lines: list[str], layout: TableLayout, header: Header | None) -> _Reading:
    """The most complete reading with this separator."""
    found = list(islice(records(lines, layout.separator, layout.quote), _ENOUGH))
    width, ragged = _width([cells for _, cells in found])
    if ragged:
        found = [(line, cells + [""] * (width - len(cells)) if len(cells) > 1 else cells) for line, cells in found]
    rows = [row for row in found if len(trimmed(row[1])) <= width <= len(row[1])]
    if not rows:
        return _Reading(layout)
    places = range(0, width, max(1, width // _TELLING))
    columns = [Column([cells[at] for _, cells in rows[min(MOST_ABOVE, len(rows) // 3) :]]) for at in places]
    most = max(len(cells) for _, cells in found)
    layout = replace(layout, width=width, cells=most, ragged=ragged, numeric=columns[0].numeric)
    found = [row for row in found if not layout.is_comment(row[1])]
    rows = [row for row in rows if not layout.is_comment(row[1])]
    above = [row for row in found if row[0] < rows[0][0]] if rows else []
    # A line of words above the rows, with more or fewer cells than they, may have the names, too.
    words = above[-1][1] if above and all(any_number(cell) is None for cell in above[-1][1]) else []
    said = None if header == "yes" and len(trimmed(words)) > 1 else header
    begin, named, notes = find_header([cells[:width] for _, cells in rows], places, columns, said)
    names = None if named is None else tuple(rows[named][1][:width])
    titles = [*above, *(row for at, row in enumerate(rows[:begin]) if at != named)]
    if begin == 0 and words and header != "no":
        names, more = names_of_another_length(words, [cells for _, cells in rows], layout.separator)
        notes, titles = (more, titles[:-1]) if names or more else (notes, titles)
    before = rows[begin][0] if begin < len(rows) else len(lines)
    if names is None and above and sum(any_number(cell) is not None for cell in above[-1][1]) > 1:
        before = above[-1][0]  # a row as others are, but with too many or too few cells
    if names is None:
        names = names_in_comment(lines[:before], width)
    values = tuple([cells[at] for at in places] for _, cells in rows[begin:])
    odd = sum(line >= before for line, _ in found) - len(values)
    explained = len(rows) / (len(rows) + 0.3 * len(above) + 2 * odd) * (1 if width > 1 else 0.01)
    headed = 1 if names else 0.5 if above or begin else 0.95  # a line above the rows is a header, more often than not
    score = explained**2 * headed * _cleanness(values or tuple(cells for _, cells in rows))
    width = len(names or ()) or width  # the last columns may be empty, and not written; or the rows are wrong
    passed = tuple(lines[line].strip() for line, _ in titles if line < before)
    return _Reading(replace(layout, width=width, names=names, before=before, notes=notes, titles=passed), values, score)


def _width(rows: Sequence[list[str]]) -> tuple[int, bool]:
    """The usual number of cells, and whether empty ones at the end may be missing.

    Titles and a header may have others, so the rows below count; but where the header has more cells than most rows,
    and as many as some, these are the columns.
    """
    widths = [len(trimmed(cells)) for cells in rows]
    below, every = Counter(widths[len(rows) // 3 :]), Counter(widths)
    usual = max(below, key=lambda width: (below[width], every[width], width), default=0)
    header, most = next((width for width in widths if width >= usual), 0), max(widths, default=0)
    if usual < header == most and all(len(cells) >= most for cells in rows if len(cells) > 1):
        return most, False  # the last columns have names, and no values
    if usual < header == most <= 2 * usual and every[most] > 2:
        return most, any(len(cells) < most for cells in rows)
    return usual, False


def _cleanness(rows: Sequence[Sequence[str]]) -> float:
    """How much the cells look like single values, from 0 to 1."""
    some = [cell for cells in rows[:100] for cell in cells[:100]]
    return sum(map(_clean, some)) / max(len(some), 1)


def _clean(cell: str) -> float:
    if is_missing(cell) or any_number(cell) is not None or is_date(cell):
        return 1
    if not re.search(r"[^\W\d_]", cell):
        return 0.2  # "1;2", or half of "5,1"
    return 0.5 if re.search(r"[;,\t|]", cell) else 0.9
