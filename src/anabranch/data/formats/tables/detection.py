"""Detection of the separator, the header and the first data row of a text table.

Every separator is tried on the first rows as a whole. Each gives a complete interpretation: preamble, column names,
rows, and lines that fit nowhere. The interpretation with the fewest unexplained lines wins.

A row is a header if its cells are unusual for their columns: text above numbers, numbers far from all others, or a word
that never occurs again. If numbers could be names as well as values, a note mentions both interpretations.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice, pairwise

from anabranch.data.formats.content import Header
from anabranch.data.formats.tables.numerals import any_number, decimal_signs, is_date, is_missing, is_number
from anabranch.data.formats.tables.text import BLANKS, COMMENT, SEPARATORS, TableLayout, lines_of, records, trimmed

MOST_ABOVE = 10  # rows that may be titles, names and units
_SAMPLED_VALUES = 400  # values that are looked at
_SHOWN = 5  # cells, in a sentence
_BY_CHANCE = 4  # fewer numbers than these may well rise evenly by chance


class Column:
    """What is usual in a column."""

    def __init__(self, cells: Sequence[str]) -> None:
        there = [cell for cell in cells if not is_missing(cell)]
        values = [found for cell in there if (found := any_number(cell)) is not None]
        self.size, self.seen = len(there), Counter(there)
        self.numeric = 2 * len(values) > len(there)
        self.least, self.most = min(values, default=0), max(values, default=0)
        self.whole = all(value == int(value) for value in values[:_SAMPLED_VALUES] if abs(value) < 1e15)
        self.single = sum(count == 1 for count in self.seen.values()) / max(len(self.seen), 1)

    def strangeness(self, cell: str) -> float:
        """1 for what does not belong here, -1 for what does, and 0 where nothing tells."""
        if is_missing(cell) or not self.size:
            return 0
        if not self.numeric:
            recurs = self.size > 3 and len(self.seen) <= 0.7 * self.size
            return -1 if self.seen[cell] else 1 - self.single if recurs else 0
        if (value := any_number(cell)) is None:
            return 1
        margin = 2 * (self.most - self.least)
        far = margin > 0 and not self.least - margin <= value <= self.most + margin
        counts = not self.whole and value != 0 and cell.isdecimal()  # 1980 above 3.5 and 4.25
        return 0.5 * (far + counts) or -0.5


def find_header(
    rows: list[list[str]], places: range, columns: list[Column], header: Header | None
) -> tuple[int, int | None, tuple[str, ...]]:
    """Where the rows of values begin, which row has the columns' names if one has, and what is in doubt.

    Args:
        rows: with as many cells as there are columns.
        places: of the `columns` that are looked at.
        columns: what is usual in these.
        header: whether a row has names, if somebody has said so.
    """
    some = [[cells[at] for at in places] for cells in rows[: MOST_ABOVE + 2]]
    begin = 0
    while begin < len(some[: MOST_ABOVE + 1]) and _is_words(some[begin], columns, last=begin == len(rows) - 1):
        begin += 1
    # Below the names there may be a row of units, and above them titles: both say less.
    named = max(range(begin), key=lambda at: len({*rows[at]} - {""}), default=None)
    if named is not None and not len(trimmed(rows[named])) == 1 < len(rows[named]):
        if header == "no":
            return named, None, ()
        values = any(c.numeric and any_number(name) is not None for name, c in zip(some[named], columns, strict=True))
        title = values and not header and _signs_of_names(some[named], columns) < 2  # 150, 4, setosa, versicolor
        return begin, None if title else named, ()
    if header or begin + 1 >= len(rows):
        return (begin + 1, begin, ()) if header == "yes" and rows[begin:] else (begin, None, ())
    first = f"the first row ({', '.join(rows[begin][:_SHOWN])}{', …' * (len(rows[begin]) > _SHOWN)}) is taken for"
    signs = _signs_of_names(some[begin], columns)
    if signs > 1 or counts_columns(rows[begin], rows[begin + 1]):
        return begin + 1, begin, (f"{first} the columns' names: if it is an example, use --header no",)
    return begin, None, (f"{first} an example: if it has the columns' names, use --header yes",) * signs


def _is_words(cells: list[str], columns: list[Column], *, last: bool) -> bool:
    """Whether a row has words that are strange among all others; or, where there is no other, has no number."""
    if last:
        return all(any_number(cell) is None for cell in cells)
    if len(columns) > 2 and len(trimmed(cells)) == 1 and columns[0].strangeness(cells[0]) >= 0:
        return True  # a title
    pairs = list(zip(columns, cells, strict=True))
    if any(column.numeric for column in columns):
        values = [any_number(cell) for column, cell in pairs if column.numeric and not is_missing(cell)]
        if values and None not in values:
            return False  # however far out they are: tables are sorted by size
        classes = [column.seen[cell] > 1 for column, cell in pairs if not column.numeric and column.size]
        if classes and all(classes):
            return False  # an example with faults
    return sum(column.strangeness(cell) for column, cell in pairs) > 0


def _signs_of_names(cells: list[str], columns: list[Column]) -> int:
    """How many things say that a row of numbers has names, as wavelengths and years are.

    They rise; they are strange in their columns; a word beside them never comes again.
    """
    values = [value for cell in cells if (value := any_number(cell)) is not None]
    steps = {round(after - before, 6) for before, after in pairwise(values)}
    found = [(column.numeric, column.strangeness(cell)) for column, cell in zip(columns, cells, strict=True)]
    numbers, words = ([each for numeric, each in found if numeric == kind] for kind in (True, False))
    if not numbers or (words and max(words) < 0):
        return 0
    rising, even, many = len(values) > 2 and min(steps) > 0, len(steps) == 1, columns[0].size >= MOST_ABOVE
    strange = max(numbers) > 0 if rising and even else many and min(numbers) >= 0 < sum(numbers)
    unique = sum(words) > 0 and (strange or (rising and (even or many)))
    return strange + unique + (rising and (strange or (even and (unique or len(values) >= _BY_CHANCE))))


def counts_columns(cells: list[str], below: list[str]) -> bool:
    """Whether a row is 0, 1, 2, ..., as pandas names columns, which the row below does not go on with."""
    counted = [cell for cell in cells if is_number(cell)]
    if counted != [str(at) for at in range(len(counted))]:
        return False
    named = len(counted) < len(cells)  # an index without a name, or a label with one
    fractions = any("." in cell for cell in below)
    return len(counted) > 1 and (named or fractions or (len(counted) > 3 and below[0] != str(len(counted))))


def names_of_another_length(
    cells: list[str], rows: list[list[str]], separator: str
) -> tuple[tuple[str, ...] | None, tuple[str, ...]]:
    """The names in the line above the rows, which has more or fewer cells than they; and what was decided."""
    names, width = tuple(trimmed(cells)), len(rows[0])
    if len(names) < 2:
        return None, ()
    if len(names) == width - 1:  # R writes no name above the names of rows
        first = [row[0] for row in rows]
        if separator in ("\t", BLANKS) or len(set(first)) == len(first):
            return ("", *names), ()
    if separator == BLANKS:
        return None, ("the header has blanks within names, and is not used",) if len(names) > width else ()
    return names, ()


def names_in_comment(above: list[str], width: int) -> tuple[str, ...] | None:
    """The names in the last comment above the rows, as NumPy writes them: "# a,b"."""
    last = next((line.lstrip() for line in reversed(above) if line.strip()), "")
    if not (mark := COMMENT.match(last)):
        return None
    for separator in SEPARATORS:
        _, names = next(records([last[mark.end() :]], separator), (0, list[str]()))
        if len(names) == width > 1 and not any(is_number(name) for name in names):
            return tuple(names)
    return None


_EXCEL = re.compile(r'"?sep=(.)"?[;,\t]*\n', re.IGNORECASE)
_ARFF = re.compile(r"^@data\b", re.IGNORECASE | re.MULTILINE)
_ATTRIBUTE = re.compile(r"@attribute\s+(?:'([^']*)'|\"([^\"]*)\"|([^\s{]+))", re.IGNORECASE)
_SAMPLED_ROWS = 400  # rows that are looked at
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
    found = list(islice(records(lines, layout.separator, layout.quote), _SAMPLED_ROWS))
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
