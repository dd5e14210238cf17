"""How a table of text is written, and its rows by that."""

import csv
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from anabranch.data.formats.tables.numerals import any_number, is_number

BLANKS = r"\s+"
SEPARATORS = (",", ";", "\t", "|", BLANKS)
COMMENT = re.compile(r"(?:#|%|//|@)[ \t]*")  # its mark; or before a cell that is text, or one of Excel's errors

Row = tuple[int, list[str]]
"""The line in which a row begins, from 0, and its cells."""


@dataclass(frozen=True)
class TableLayout:
    """How a table is written.

    Attributes:
        separator: of the cells.
        quote: the mark around cells with separators.
        decimal: the sign before decimals.
        width: how many cells a row has, without empty ones at its end.
        cells: how many it has with them.
        names: of the columns, as the header has them; None where there is none.
        before: how many lines precede the first row.
        ragged: whether empty cells at the end of a row may be missing.
        numeric: whether the first column has numbers: then no row begins with the mark of a comment.
        notes: sentences about what was decided.
        titles: lines above the rows that are neither names nor comments.
        first_words: known of the first column: a last line with one of them alone is a row, and no footer.
    """

    separator: str = ","
    quote: str = '"'
    decimal: str = "."
    width: int = 0
    cells: int = 0
    names: tuple[str, ...] | None = None
    before: int = 0
    ragged: bool = False
    numeric: bool = False
    notes: tuple[str, ...] = ()
    titles: tuple[str, ...] = ()
    first_words: tuple[str, ...] = ()

    def is_comment(self, cells: Sequence[str]) -> bool:
        """Whether cells are a comment, and no row: they begin with its mark, and are too many or too few for one.

        So are those of a row that was commented out, where its first cell is a number behind the mark.
        """
        if not (mark := COMMENT.match(cells[0])):
            return False
        return len(trimmed(cells)) != self.width or (self.numeric and is_number(cells[0][mark.end() :]))

    def is_idle(self, line: str) -> bool:
        """Whether a line holds no row: it is empty, has separators only, or is a comment."""
        parting = "" if self.separator == BLANKS else self.separator
        there = line.strip(f" \t{self.quote}{parting}")
        if not there or not COMMENT.match(there):
            return not there
        cells = next(records([line], self.separator, self.quote), (0, []))[1]
        return not cells or self.is_comment(cells)

    def rows_of(self, blocks: Iterable[str], passed: list[str], starts: list[int] | None = None) -> Iterator[str]:
        """Whole lines, of which those that hold no row are empty now; within a cell of several lines all stay.

        `passed` gets the comments among them, and `starts` the line in which each row begins, counted from 1.
        """
        begins = {"#", "%", "/", "@", " ", "\t", self.quote, self.separator}  # most lines are not looked at any further
        parting = self.separator if self.separator == BLANKS else re.escape(self.separator)
        opening, inside = re.compile(rf"(?:^|{parting}) *{self.quote}"), False
        first = self.before + 1
        for block in blocks:
            lines = block.split("\n")
            for at, line in enumerate(lines):
                if not inside and line[:1] in begins and self.is_idle(line):
                    passed += [line.strip()] if COMMENT.match(line.lstrip()) else []
                    lines[at] = ""
                    continue
                if starts is not None and line and not inside:
                    starts.append(first + at)
                if self.quote in line and line.count(self.quote) % 2:
                    inside = not inside and bool(opening.search(line))
            first += len(lines) - 1
            yield "\n".join(lines)

    def without_footer(self, block: str) -> tuple[str, list[str]]:
        """The last lines of a file without what stands below the rows, such as a source; and that."""
        lines, footer = block.split("\n"), list[str]()
        for at in reversed(range(len(lines))):
            cells = next(records([lines[at]], self.separator, self.quote), (0, []))[1]
            within = lines[at].count(self.quote) % 2  # a cell of several lines
            alone = self.width > 2 or at == 0 or not lines[at - 1].strip()  # else a row may lack its second cell
            value = cells and (not alone or any_number(cells[0]) is not None or cells[0] in self.first_words)
            if within or len(trimmed(cells)) > 1 or value:
                break
            footer += [lines[at].strip()] if cells else []
            lines[at] = ""
        return "\n".join(lines), footer[::-1]


def lines_of(text: str) -> list[str]:
    """The lines as editors count them; `splitlines` knows other ends, which cells may hold."""
    return io.StringIO(text).readlines()


def records(lines: Iterable[str], separator: str, quote: str = '"') -> Iterator[Row]:
    """The rows that are not empty."""
    if separator == BLANKS:
        for at, line in enumerate(lines):
            if cells := re.findall(r'"[^"]*"|\S+', line):
                yield at, [cell.strip('"') for cell in cells]
        return
    begins = 0
    reader = csv.reader(lines, delimiter=separator, quotechar=quote, skipinitialspace=separator != "\t")
    with suppress(csv.Error):  # a cell without an end: what came before it says enough
        for cells in reader:
            if any(cell.strip() for cell in cells):
                yield begins, [cell.strip() for cell in cells]
            begins = reader.line_num


def trimmed(cells: Sequence[str]) -> list[str]:
    """The cells without the empty ones at the end, which spreadsheets add."""
    end = len(cells)
    while end and not cells[end - 1]:
        end -= 1
    return list(cells[:end])
