"""Where the rows of a table begin, and the names of its columns.

A row is a header if its cells are strange in their columns: words above numbers, numbers far from all others, a word
that never comes again. Where numbers may be names as well as values, a note names both readings.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

from anabranch.data.formats.content import Header
from anabranch.data.formats.tables.layout import BLANKS, COMMENT, SEPARATORS, records, trimmed
from anabranch.data.formats.tables.numerals import any_number, is_missing, is_number

MOST_ABOVE = 10  # rows that may be titles, names and units
_ENOUGH = 400  # values that are looked at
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
        self.whole = all(value == int(value) for value in values[:_ENOUGH] if abs(value) < 1e15)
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
