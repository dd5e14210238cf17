"""Detection of the separator, the header and the first data row of a text table.

Each candidate separator is tried on the first rows. Each gives a complete interpretation: preamble, column names,
rows, and lines that fit nowhere. The interpretation with the fewest unexplained lines wins.

A row is a header if its cells are unusual for their columns: text above numbers, numbers far from all others, or a word
that never occurs again. If numbers could be names as well as values, a note mentions both interpretations.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice, pairwise

from anabranch.data.formats.content import Header
from anabranch.data.tables.numerals import infer_decimal_marks, is_date, is_missing, is_number, parse_any_number
from anabranch.data.tables.text import (
    COMMENT,
    SEPARATORS,
    WHITESPACE,
    TableLayout,
    iter_records,
    split_lines,
    trim_empty_cells,
)
from anabranch.errors import flag

MAX_PREAMBLE_ROWS = 10  # Maximum number of rows with titles, column names and units.
_SAMPLED_VALUES = 400  # Number of values checked for being integers.
_MAX_SHOWN_CELLS = 5  # Maximum number of cells quoted in a note.
_MIN_SEQUENCE_LENGTH = 4  # Fewer numbers than this can be evenly spaced by coincidence.


class ColumnStats:
    """Statistics of the values in a table column, used to recognize cells that belong to a header."""

    def __init__(self, cells: Sequence[str]) -> None:
        present = [cell for cell in cells if not is_missing(cell)]
        values = [number for cell in present if (number := parse_any_number(cell)) is not None]
        self.size, self.value_counts = len(present), Counter(present)
        self.numeric = 2 * len(values) > len(present)
        self.minimum, self.maximum = min(values, default=0), max(values, default=0)
        self.all_integers = all(value == int(value) for value in values[:_SAMPLED_VALUES] if abs(value) < 1e15)
        self.singleton_fraction = sum(count == 1 for count in self.value_counts.values()) / max(
            len(self.value_counts), 1
        )

    def anomaly_score(self, cell: str) -> float:
        """Score how unusual `cell` is for this column, from -1 (typical) through 0 (no evidence) to 1 (unusual)."""
        if is_missing(cell) or not self.size:
            return 0
        if not self.numeric:
            recurs = self.size > 3 and len(self.value_counts) <= 0.7 * self.size
            return -1 if self.value_counts[cell] else 1 - self.singleton_fraction if recurs else 0
        if (value := parse_any_number(cell)) is None:
            return 1
        margin = 2 * (self.maximum - self.minimum)
        is_outlier = margin > 0 and not self.minimum - margin <= value <= self.maximum + margin
        is_stray_integer = (
            not self.all_integers and value != 0 and cell.isdecimal()
        )  # For example, 1980 above 3.5 and 4.25.
        return 0.5 * (is_outlier + is_stray_integer) or -0.5


def find_header(
    rows: list[list[str]], column_indices: range, columns: list[ColumnStats], header: Header | None
) -> tuple[int, int | None, tuple[str, ...]]:
    """Locate the header of a text table.

    Args:
        rows: First rows of the table, each with one cell per column.
        column_indices: Indices of the sampled columns.
        columns: Statistics of the sampled columns.
        header: Whether the table has a header row, if the user specified it.

    Returns:
        The index of the first data row, the index of the header row or None, and notes about uncertain decisions.
    """
    sampled = [[cells[index] for index in column_indices] for cells in rows[: MAX_PREAMBLE_ROWS + 2]]
    begin = 0
    while begin < len(sampled[: MAX_PREAMBLE_ROWS + 1]) and _is_header_like(
        sampled[begin], columns, last=begin == len(rows) - 1
    ):
        begin += 1
    # Titles may precede the header and units may follow it. Both have fewer distinct cells than the header.
    header_index = max(range(begin), key=lambda index: len({*rows[index]} - {""}), default=None)
    if header_index is not None and not len(trim_empty_cells(rows[header_index])) == 1 < len(rows[header_index]):
        if header == "no":
            return header_index, None, ()
        has_numbers = any(
            c.numeric and parse_any_number(name) is not None
            for name, c in zip(sampled[header_index], columns, strict=True)
        )
        title = (
            has_numbers and not header and _count_header_signs(sampled[header_index], columns) < 2
        )  # 150, 4, setosa, versicolor
        return begin, None if title else header_index, ()
    if header or begin + 1 >= len(rows):
        return (begin + 1, begin, ()) if header == "yes" and rows[begin:] else (begin, None, ())
    more = ", …" if len(rows[begin]) > _MAX_SHOWN_CELLS else ""
    first = f"the first row ({', '.join(rows[begin][:_MAX_SHOWN_CELLS])}{more}) is treated as"
    signs = _count_header_signs(sampled[begin], columns)
    if signs > 1 or is_range_header(rows[begin], rows[begin + 1]):
        return begin + 1, begin, (f"{first} the header. If it is data, use {flag('header', 'no')}",)
    return begin, None, (f"{first} data. If it is the header, use {flag('header', 'yes')}",) if signs else ()


def _is_header_like(cells: list[str], columns: list[ColumnStats], *, last: bool) -> bool:
    """Return whether a row looks like a title or header rather than data.

    Such a row has text that is unusual for its columns.

    If the row is the `last` one, there is nothing to compare it with, so it qualifies if it contains no numbers.
    """
    if last:
        return all(parse_any_number(cell) is None for cell in cells)
    if len(columns) > 2 and len(trim_empty_cells(cells)) == 1 and columns[0].anomaly_score(cells[0]) >= 0:
        return True  # a title
    pairs = list(zip(columns, cells, strict=True))
    if any(column.numeric for column in columns):
        values = [parse_any_number(cell) for column, cell in pairs if column.numeric and not is_missing(cell)]
        if values and None not in values:
            return False  # Even outliers are data, because tables are often sorted by value.
        classes = [column.value_counts[cell] > 1 for column, cell in pairs if not column.numeric and column.size]
        if classes and all(classes):
            return False  # This is a data row with invalid values.
    return sum(column.anomaly_score(cell) for column, cell in pairs) > 0


def _count_header_signs(cells: list[str], columns: list[ColumnStats]) -> int:
    """Count the signs (0 to 3) that a row of numbers is a header, such as a row of wavelengths or years.

    The signs are that the numbers increase, that they are unusual for their columns, and that the row's text cells
    never occur again.
    """
    values = [value for cell in cells if (value := parse_any_number(cell)) is not None]
    steps = {round(after - before, 6) for before, after in pairwise(values)}
    scores = [(column.numeric, column.anomaly_score(cell)) for column, cell in zip(columns, cells, strict=True)]
    number_scores, text_scores = ([score for numeric, score in scores if numeric == kind] for kind in (True, False))
    if not number_scores or (text_scores and max(text_scores) < 0):
        return 0
    rising, even, many = len(values) > 2 and min(steps) > 0, len(steps) == 1, columns[0].size >= MAX_PREAMBLE_ROWS
    unusual = max(number_scores) > 0 if rising and even else many and min(number_scores) >= 0 < sum(number_scores)
    unique = sum(text_scores) > 0 and (unusual or (rising and (even or many)))
    return unusual + unique + (rising and (unusual or (even and (unique or len(values) >= _MIN_SEQUENCE_LENGTH))))


def is_range_header(cells: list[str], below: list[str]) -> bool:
    """Return whether a row holds the default pandas column names (0, 1, 2, ...) rather than data.

    The next row, `below`, helps to tell them apart: for example, data may continue the count.
    """
    counted = [cell for cell in cells if is_number(cell)]
    if counted != [str(index) for index in range(len(counted))]:
        return False
    named = len(counted) < len(cells)  # The row also has an unnamed index column or a named label column.
    fractions = any("." in cell for cell in below)
    return len(counted) > 1 and (named or fractions or (len(counted) > 3 and below[0] != str(len(counted))))


def parse_uneven_header(
    cells: list[str], rows: list[list[str]], separator: str
) -> tuple[tuple[str, ...] | None, tuple[str, ...]]:
    """Parse a header line that has a different number of cells than the data rows.

    Return the column names, or None if the header is unusable, and notes for the user.
    """
    names, width = tuple(trim_empty_cells(cells)), len(rows[0])
    if len(names) < 2:
        return None, ()
    if len(names) == width - 1:  # R writes no header cell for the column of row names.
        first = [row[0] for row in rows]
        if separator in ("\t", WHITESPACE) or len(set(first)) == len(first):
            return ("", *names), ()
    if separator == WHITESPACE:
        return None, ("the header is ignored because its column names contain spaces",) if len(names) > width else ()
    return names, ()


def parse_comment_header(above: list[str], width: int) -> tuple[str, ...] | None:
    """Return the column names from a NumPy-style comment ("# a,b") directly above the data rows, if there is one."""
    last = next((line.lstrip() for line in reversed(above) if line.strip()), "")
    if not (mark := COMMENT.match(last)):
        return None
    for separator in SEPARATORS:
        _, names = next(iter_records([last[mark.end() :]], separator), (0, list[str]()))
        if len(names) == width > 1 and not any(is_number(name) for name in names):
            return tuple(names)
    return None


_YEAR = re.compile(r"(?:1[89]|20)\d\d")
_MARKED_CELL = re.compile(r'(?<![^,;\t|"])(?:\(\d[\d.,]*\)|[<>≤≥]=? ?\d+)|\d-(?![^,;\t|"\r\n])')
_EXCEL = re.compile(r'"?sep=(.)"?[;,\t]*\n', re.IGNORECASE)
_ARFF = re.compile(r"^@data\b", re.IGNORECASE | re.MULTILINE)
_ATTRIBUTE = re.compile(r"@attribute\s+(?:'([^']*)'|\"([^\"]*)\"|([^\s{]+))", re.IGNORECASE)
_SAMPLED_ROWS = 400  # Number of rows from which the layout is detected.
_SAMPLED_COLUMNS = 200  # Wider tables are sampled at a stride that leaves at least this many columns.
_SEPARATOR_NAMES = {WHITESPACE: "spaces", "\t": "tabs"}
_MIN_IMPROVEMENT = 1.02  # A later separator must beat the best score by this factor.


@dataclass(frozen=True)
class _Candidate:
    """One possible way to parse a text table: a layout, the rows that it produces, and a plausibility score."""

    layout: TableLayout
    rows: tuple[list[str], ...] = ()
    score: float = 0.0

    @property
    def numbers(self) -> int:
        return sum(parse_any_number(cell) is not None for cells in self.rows for cell in cells)


def detect(text: str, header: Header | None = None) -> TableLayout:
    """Detect the layout of a text table from its first lines. `header` overrides the detection of a header row."""
    lines, names, quote = split_lines(text), tuple[str, ...](), '"'
    if arff := _ARFF.search(text):
        begin = text.count("\n", 0, arff.end()) + 1
        names, quote = tuple(next(filter(None, layout)) for layout in _ATTRIBUTE.findall(text[: arff.start()])), "'"
        lines[:begin] = ["\n"] * begin
    first = next((index for index, line in enumerate(lines) if line.strip()), 0)
    if excel_hint := _EXCEL.fullmatch(lines[first]) if lines else None:
        lines[first] = "\n"
    best = _Candidate(TableLayout(quote=quote, preamble_lines=len(lines)))
    separators = [excel_hint[1].replace(" ", WHITESPACE)] if excel_hint else SEPARATORS
    candidates = [
        _try_separator(lines, TableLayout(separator, quote), "no" if arff else header) for separator in separators
    ]
    tabbed = next(
        (option for option in candidates if option.layout.separator == "\t" and option.layout.width > 1), None
    )
    if tabbed and not excel_hint and candidates[-1].numbers <= tabbed.numbers > 0:
        candidates.pop()  # Splitting at whitespace would only break up the text within tab-separated cells.
    for candidate in candidates:
        if candidate.score > _MIN_IMPROVEMENT * best.score:
            best = candidate
    decimal = "," if infer_decimal_marks(cell for cells in best.rows for cell in cells) == {","} else "."
    layout = replace(best.layout, notes=(*best.layout.notes, *_describe_alternatives(best, candidates)))
    return replace(layout, decimal=decimal, names=names if len(names) == layout.width > 0 else layout.names)


def detect_with_marks(detect: Callable[[str], TableLayout], text: str) -> TableLayout:
    """Return the layout that `detect` finds, if rows with amounts such as (5) are not taken for titles."""
    layout = detect(text)
    if not (marked := {line for line in layout.titles if _MARKED_CELL.search(line)}):
        return layout
    return detect(
        "".join(_MARKED_CELL.sub("1", line) if line.strip() in marked else line for line in split_lines(text))
    )


def detect_with_years(text: str) -> TableLayout:
    """Like `detect`, but take a first row of rising years for the header if other rows rarely have such numbers."""
    if (layout := detect(text)).names:
        return layout
    lines = split_lines(text)[layout.preamble_lines :]
    first, *rows = [cells for _, cells in islice(iter_records(lines, layout.separator), _SAMPLED_ROWS)] or [[]]
    years = {index: cell for index, cell in enumerate(first) if is_number(cell)}
    below = [row[index] for row in rows for index in years if index < len(row)]
    is_rising = len(years) > 1 and all(before < after for before, after in pairwise(years.values()))
    are_rare = 10 * sum(map(bool, map(_YEAR.fullmatch, below))) < len(below)
    if not (is_rising and are_rare and all(map(_YEAR.fullmatch, years.values()))):
        return layout
    note = f"the first row has years, and is treated as the header. If it is data, use {flag('header', 'no')}"
    return replace(layout := detect(text, "yes"), notes=(*layout.notes, note))


def _describe_alternatives(best: _Candidate, candidates: Sequence[_Candidate]) -> Iterator[str]:
    """Yield a warning for each rejected column separator that fits the table about as well as the chosen one.

    Separators that give the same values are skipped.

    For example, `1 500,2 300` has two numbers if split at commas, and three if split at spaces.
    """
    selected = best.layout
    for other in candidates:
        if _MIN_IMPROVEMENT * other.score > best.score and other.layout.width > 1 and other.rows != best.rows:
            selected_name, other_name = (
                _SEPARATOR_NAMES.get(layout.separator, f"'{layout.separator}'") for layout in (selected, other.layout)
            )
            yield (
                f"splitting at {selected_name} gives {selected.width} columns, but splitting at {other_name} would "
                f"give {other.layout.width}. To split at {other_name}, add the first line "
                f"'sep={other.layout.separator.replace(WHITESPACE, ' ')}'"
            )


def _try_separator(lines: list[str], layout: TableLayout, header: Header | None) -> _Candidate:
    """Parse the first lines of a table with the separator in `layout`, find the header, and score the result."""
    all_rows = list(islice(iter_records(lines, layout.separator, layout.quote), _SAMPLED_ROWS))
    width, ragged = _infer_width([cells for _, cells in all_rows])
    if ragged:
        all_rows = [
            (line, cells + [""] * (width - len(cells)) if len(cells) > 1 else cells) for line, cells in all_rows
        ]
    rows = [row for row in all_rows if len(trim_empty_cells(row[1])) <= width <= len(row[1])]
    if not rows:
        return _Candidate(layout)
    column_indices = range(0, width, max(1, width // _SAMPLED_COLUMNS))
    columns = [
        ColumnStats([cells[index] for _, cells in rows[min(MAX_PREAMBLE_ROWS, len(rows) // 3) :]])
        for index in column_indices
    ]
    max_cells = max(len(cells) for _, cells in all_rows)
    layout = replace(layout, width=width, max_cells=max_cells, ragged=ragged, numeric_first_column=columns[0].numeric)
    all_rows = [row for row in all_rows if not layout.is_comment(row[1])]
    rows = [row for row in rows if not layout.is_comment(row[1])]
    above = [row for row in all_rows if row[0] < rows[0][0]] if rows else []
    # A line of text above the data may be the header even if it has a different number of cells.
    text_row = above[-1][1] if above and all(parse_any_number(cell) is None for cell in above[-1][1]) else []
    header_hint = None if header == "yes" and len(trim_empty_cells(text_row)) > 1 else header
    begin, header_index, notes = find_header([cells[:width] for _, cells in rows], column_indices, columns, header_hint)
    names = None if header_index is None else tuple(rows[header_index][1][:width])
    titles = [*above, *(row for index, row in enumerate(rows[:begin]) if index != header_index)]
    if begin == 0 and text_row and header != "no":
        names, header_notes = parse_uneven_header(text_row, [cells for _, cells in rows], layout.separator)
        notes, titles = (header_notes, titles[:-1]) if names or header_notes else (notes, titles)
    before = rows[begin][0] if begin < len(rows) else len(lines)
    if names is None and above and sum(parse_any_number(cell) is not None for cell in above[-1][1]) > 1:
        before = above[-1][0]  # This is a data row with too many or too few cells.
    if names is None:
        names = parse_comment_header(lines[:before], width)
    values = tuple([cells[index] for index in column_indices] for _, cells in rows[begin:])
    unexplained = sum(line >= before for line, _ in all_rows) - len(values)
    explained = len(rows) / (len(rows) + 0.3 * len(above) + 2 * unexplained) * (1 if width > 1 else 0.01)
    header_weight = 1 if names else 0.5 if above or begin else 0.95  # A line above the data is usually a header.
    score = explained**2 * header_weight * _mean_cell_score(values or tuple(cells for _, cells in rows))
    width = len(names or ()) or width  # Trailing empty columns may be omitted, or the rows may be malformed.
    skipped = tuple(lines[line].strip() for line, _ in titles if line < before)
    return _Candidate(
        replace(layout, width=width, names=names, preamble_lines=before, notes=notes, titles=skipped), values, score
    )


def _infer_width(rows: Sequence[list[str]]) -> tuple[int, bool]:
    """Return the number of columns in a table, and whether its rows may omit trailing empty cells.

    The most common row length after the first third is used, because titles and headers may differ in length. If the
    header is longer than most rows but as long as some of them, its length is used instead.
    """
    widths = [len(trim_empty_cells(cells)) for cells in rows]
    below, overall = Counter(widths[len(rows) // 3 :]), Counter(widths)
    common = max(below, key=lambda width: (below[width], overall[width], width), default=0)
    header, longest = next((width for width in widths if width >= common), 0), max(widths, default=0)
    if common < header == longest and all(len(cells) >= longest for cells in rows if len(cells) > 1):
        return longest, False  # The last columns have names but no values.
    if common < header == longest <= 2 * common and overall[longest] > 2:
        return longest, any(len(cells) < longest for cells in rows)
    return common, False


def _mean_cell_score(rows: Sequence[Sequence[str]]) -> float:
    """Score from 0 to 1 how cleanly a column separator has split `rows` into one value per cell."""
    sampled = [cell for cells in rows[:100] for cell in cells[:100]]
    return sum(map(_cell_score, sampled)) / max(len(sampled), 1)


def _cell_score(cell: str) -> float:
    if is_missing(cell) or parse_any_number(cell) is not None or is_date(cell):
        return 1
    if not re.search(r"[^\W\d_]", cell):
        return 0.2  # "1;2", or half of "5,1"
    return 0.5 if re.search(r"[;,\t|]", cell) else 0.9
