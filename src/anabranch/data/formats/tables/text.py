"""Decompression and decoding of a text file, and its division into rows and cells by a `TableLayout`."""

import bz2
import codecs
import csv
import gzip
import io
import lzma
import re
import zipfile
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, cast

from anabranch.data.formats.tables.numerals import any_number, is_number
from anabranch.errors import DataError, UsageError

BLOCK = 1 << 20
LONGEST = 32 * BLOCK  # letters of a line: a row of some million cells
LEGACY = ("cp1252", "latin-1")  # what bytes that are not UTF-8 are taken for; the second has a letter for every byte

_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_DAMAGE = (EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile, gzip.BadGzipFile, NotImplementedError)
_WORKBOOK = "is an Excel workbook, whatever its name says: save it as CSV from Excel."


@contextmanager
def reading(path: Path) -> Iterator[None]:
    """Say in a sentence why a file cannot be read, where the system has no memory for it or gives no access."""
    try:
        yield
    except MemoryError as error:
        raise UsageError(
            f"there is not enough memory for {path}: free some, use a larger machine, or a part of the file."
        ) from error
    except _DAMAGE as error:
        raise DataError(
            f"{path} is damaged ({str(error).rstrip('.') or 'cut off'}): save or fetch it again."
        ) from error
    except FileNotFoundError as error:
        raise UsageError(f"there is no file {path}: give the path of a table.") from error
    except IsADirectoryError as error:
        raise UsageError(f"{path} is a folder: give the path of a file in it.") from error
    except OSError as error:
        if error.errno is None:  # bz2 says so that the content is wrong
            raise DataError(f"{path} is damaged ({str(error).rstrip('.')}): save or fetch it again.") from error
        raise UsageError(f"{path} cannot be read ({error.strerror}): check its permissions.") from error


@contextmanager
def uncompressed(path: Path) -> Iterator[IO[bytes]]:
    """The bytes of a file; its first ones say how it is compressed, for names change on the way."""
    with ExitStack() as stack:
        raw = stack.enter_context(path.open("rb"))
        start = raw.read(8)
        raw.seek(0)
        opened: IO[bytes] = raw
        if start.startswith(b"\x1f\x8b"):
            opened = stack.enter_context(cast(IO[bytes], gzip.GzipFile(fileobj=raw)))
        elif start.startswith(b"BZh"):
            opened = stack.enter_context(cast(IO[bytes], bz2.BZ2File(raw)))
        elif start.startswith(b"\xfd7zXZ\0"):
            opened = stack.enter_context(cast(IO[bytes], lzma.open(raw)))  # noqa: SIM115 - the stack closes it
        elif start.startswith(b"PK\x03\x04"):
            archive = stack.enter_context(zipfile.ZipFile(raw))
            opened = stack.enter_context(archive.open(_only_member(archive, path)))
        elif start == b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1":
            raise DataError(f"{path} {_WORKBOOK}")
        yield opened


def _only_member(archive: zipfile.ZipFile, path: Path) -> zipfile.ZipInfo:
    files = [file for file in archive.infolist() if not file.is_dir() and not file.filename.startswith("__MACOSX/")]
    if any(file.filename == "[Content_Types].xml" for file in files):
        raise DataError(f"{path} {_WORKBOOK}")
    if len(files) != 1:
        names = ", ".join(file.filename for file in files[:5])
        raise DataError(f"{path} holds {len(files)} files ({names}): unpack it, and give the one that you want.")
    if files[0].flag_bits & 1:
        raise DataError(f"{path} is locked with a password: unpack it first.")
    return files[0]


def encoding_of(file: IO[bytes], path: Path) -> str:
    """What the first bytes say about the encoding; UTF-8 where they say nothing. The file goes back to its start."""
    start = file.read(4096)
    file.seek(0)
    for mark, encoding in _MARKS:
        if start.startswith(mark):
            return encoding
    if b"\0" not in start:
        return "utf-8"
    # Letters of Western languages have a zero byte in UTF-16: the second one where the lower comes first.
    even, odd = start[::2].count(0), start[1::2].count(0)
    if max(even, odd) > 0.7 * len(start) / 2 and min(even, odd) == 0:
        return "utf-16-le" if odd else "utf-16-be"
    raise DataError(f"{path} is no table of text (it has zero bytes): save it as CSV.")


def blocks(file: IO[bytes], encoding: str, path: Path) -> Iterator[str]:
    """The text in blocks of whole lines, which end with LF whatever they end with in the file."""
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(encoding)(), translate=True)
    rest, line = list[str](), 1
    while read := file.read(BLOCK):
        text = decoder.decode(read)
        if end := text.rfind("\n") + 1:
            block = "".join((*rest, text[:end]))
            yield block
            rest, line = [], line + block.count("\n")
        rest.append(text[end:])
        if len(rest) > LONGEST // BLOCK:
            raise DataError(
                f"{path} has more than {LONGEST >> 20} million letters in line {line}: write each row in a line of its "
                "own, and look there for a lone quotation mark."
            )
    if last := "".join((*rest, decoder.decode(b"", final=True))):
        yield last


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
