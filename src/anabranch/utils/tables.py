"""The layout of every table that is shown as text. No word or number is ever cut."""

import re
from collections.abc import Container, Iterable, Sequence
from itertools import chain, zip_longest

from rich.cells import cell_len

from anabranch.utils.formatting import escape_unprintable, wrap_lines
from anabranch.utils.output import get_terminal_width

_GAPS = (2, 1)  # Spaces between columns, in order of preference.
_MIN_TEXT_WIDTH = 16  # Narrower text is harder to read than a second table.
_INDENT = "  "  # Marks the further lines of a cell, so that they do not look like a new row.
_WORD = re.compile(r"--\S+ (?!--)\S+|\S*\d (?:[mµn]?s|h|[kMGT]B)\b\S*|\S+")  # Keeps "--every 16" and "1.2 s" together.

Row = Sequence[str] | str


def format_table(
    headers: Sequence[str],
    rows: Iterable[Row],
    *,
    title: str = "",
    left: Container[int] = (0,),
    keys: int = 1,
    width: int | None = None,
) -> list[str]:
    """Lay out a table, and return its lines. Only a single word that is longer than `width` can exceed it.

    If the table is too wide, its headers and then its text are wrapped at spaces. If that is not enough, it is split
    into several tables that repeat the first columns.

    Args:
        headers: Column headers.
        rows: The cells of each row, or a string that spans all columns.
        title: Text above the table.
        left: Indices of the text columns, which are left-aligned. The other cells are right-aligned and never wrapped.
        keys: Number of leading columns that identify a row.
        width: Number of available characters. Default: the width of the terminal.
    """
    width = width or get_terminal_width()
    body = [part for row in rows for part in _move_long_words(row, left, width // 2)]
    layout = _Layout([escape_unprintable(header) for header in headers], body, left, width)
    lines = wrap_lines(title, width)
    for number, columns in enumerate(layout.split_columns(keys)):
        lines += ([""] if number else []) + layout.format(columns)
    return lines


def _move_long_words(row: Row, left: Container[int], limit: int) -> list[Row]:
    """Escape the cells of `row`, and move text with a word of over `limit` characters to a line above the row."""
    if isinstance(row, str):
        return [escape_unprintable(row)]
    cells = [escape_unprintable(cell) for cell in row]
    moved = [index for index, cell in enumerate(cells) if index in left and _measure_longest_word(cell) > limit]
    return [*(cells[index] for index in moved), ["" if index in moved else cell for index, cell in enumerate(cells)]]


class _Layout:
    def __init__(self, headers: Sequence[str], rows: Sequence[Row], left: Container[int], width: int) -> None:
        self.headers, self.rows, self.left, self.width = headers, rows, left, width
        self.natural, self.wrapped_headers, self.wrapped_text = list[int](), list[int](), list[int]()
        for index, header in enumerate(headers):
            cells = [row[index] for row in rows if not isinstance(row, str)]
            widest = narrowest = max(map(cell_len, cells), default=0)
            if index in left:
                longest_word = max(map(_measure_longest_word, cells), default=0)
                narrowest = min(widest, max(_MIN_TEXT_WIDTH, longest_word + len(_INDENT)))
            self.natural.append(max(widest, cell_len(header)))
            self.wrapped_headers.append(max(widest, _measure_longest_word(header)))
            self.wrapped_text.append(max(narrowest, _measure_longest_word(header)))

    def split_columns(self, keys: int) -> list[list[int]]:
        """Return the column indices of each table, all of which begin with the first `keys` columns."""
        columns = list(range(len(self.headers)))
        if self._measure(columns, _GAPS[-1]) <= self.width:
            return [columns]
        first, others = columns[:keys], columns[keys:]
        for count in range(2, len(others)):
            size = -(-len(others) // count)
            tables = [first + others[start : start + size] for start in range(0, len(others), size)]
            if all(self._measure(table, _GAPS[0]) <= self.width for table in tables):
                return tables
        return [[*first, column] for column in others] or [columns]

    def format(self, columns: Sequence[int]) -> list[str]:
        """Return the lines of a table with these `columns`."""
        gap = next((gap for gap in _GAPS if self._measure(columns, gap) <= self.width), _GAPS[-1])
        widths = self._fit_widths(columns, self.width - gap * (len(columns) - 1))

        def align(cells: Sequence[str]) -> str:
            padded = []
            for (column, width), cell in zip(widths.items(), cells, strict=True):
                padding = " " * (width - cell_len(cell))
                padded.append(cell + padding if column in self.left else padding + cell)
            return (" " * gap).join(padded).rstrip()

        headers = [_wrap(self.headers[column], width)[::-1] for column, width in widths.items()]
        lines = [align(cells) for cells in zip_longest(*headers, fillvalue="")][::-1]
        lines.append("-" * min(self.width, sum(widths.values()) + gap * (len(columns) - 1)))
        for row in self.rows:
            if isinstance(row, str):
                lines += _wrap(row, self.width, _INDENT)
            else:
                wrapped = [_wrap(row[column], width, _INDENT) for column, width in widths.items()]
                lines += [align(cells) for cells in zip_longest(*wrapped, fillvalue="")]
        return lines

    def _measure(self, columns: Sequence[int], gap: int) -> int:
        return sum(self.wrapped_text[column] for column in columns) + gap * (len(columns) - 1)

    def _fit_widths(self, columns: Sequence[int], available: int) -> dict[int, int]:
        """Narrow the columns that have the most to spare, first by wrapping headers and then by wrapping text."""
        widths = {column: self.natural[column] for column in columns}
        for least in (self.wrapped_headers, self.wrapped_text):
            for _ in range(sum(widths.values()) - available):
                spare, column = max((widths[column] - least[column], column) for column in columns)
                widths[column] -= spare > 0
        return {column: self._measure_wrapped(column, width) for column, width in widths.items()}

    def _measure_wrapped(self, column: int, width: int) -> int:
        cells = (_wrap(row[column], width, _INDENT) for row in self.rows if not isinstance(row, str))
        return max(map(cell_len, chain(_wrap(self.headers[column], width), *cells)))


def _measure_longest_word(text: str) -> int:
    return max(map(cell_len, _WORD.findall(text)), default=0)


def _wrap(text: str, width: int, indent: str = "") -> list[str]:
    # `textwrap` counts characters, but East Asian ones are two columns wide.
    if cell_len(text) <= width:
        return [text]
    lines: list[str] = []
    for word in _WORD.findall(text):
        if lines and cell_len(f"{lines[-1]} {word}") <= width:
            lines[-1] += f" {word}"
        else:
            lines.append(indent + word if lines else word)
    return lines
