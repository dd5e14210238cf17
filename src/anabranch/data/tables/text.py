"""Reading of text tables: decompression, decoding, and splitting into rows and cells."""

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
from functools import partial
from itertools import islice
from pathlib import Path
from typing import IO, cast

import numpy as np

from anabranch.data.tables.numerals import is_number, parse_any_number
from anabranch.errors import DataError, UsageError
from anabranch.utils.decoding import detect_encoding

BLOCK = 1 << 20
_SAMPLE_BLOCK = 1 << 14
MAX_LINE_LENGTH = 32 * BLOCK  # Maximum number of characters per line, enough for several million cells.

_CORRUPTION_ERRORS = (EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile, gzip.BadGzipFile, NotImplementedError)


@contextmanager
def translate_read_errors(path: Path) -> Iterator[None]:
    """Convert memory, decompression and OS errors raised while reading `path` to user-facing errors."""
    try:
        yield
    except MemoryError as error:
        raise UsageError(
            f"Not enough memory to read {path}. Use a machine with more memory or a subset of the file."
        ) from error
    except UnicodeDecodeError as error:
        raise DataError(
            f"{path} appears to be {error.encoding.upper()}, but contains bytes that are invalid. Save it as UTF-8."
        ) from error
    except _CORRUPTION_ERRORS as error:
        raise DataError(
            f"{path} is corrupt ({str(error).rstrip('.') or 'truncated'}). Save or download it again."
        ) from error
    except FileNotFoundError as error:
        raise UsageError(f"File {path} does not exist. Pass the path of a table.") from error
    except IsADirectoryError as error:
        raise UsageError(f"{path} is a folder. Pass the path of a file in it.") from error
    except OSError as error:
        if error.errno is None:  # bz2 reports invalid data as an OSError without errno.
            raise DataError(f"{path} is corrupt ({str(error).rstrip('.')}). Save or download it again.") from error
        raise UsageError(f"Cannot read {path} ({error.strerror}). Check its permissions.") from error


@contextmanager
def open_decompressed(path: Path) -> Iterator[IO[bytes]]:
    """Open a file as a decompressed binary stream. Compression is detected by content, as extensions can be wrong."""
    with ExitStack() as stack:
        raw = stack.enter_context(path.open("rb"))
        start = raw.read(8)
        raw.seek(0)
        stream: IO[bytes] = raw
        if start.startswith(b"\x1f\x8b"):
            stream = stack.enter_context(cast(IO[bytes], gzip.GzipFile(fileobj=raw)))
        elif start.startswith(b"BZh"):
            stream = stack.enter_context(cast(IO[bytes], bz2.BZ2File(raw)))
        elif start.startswith(b"\xfd7zXZ\0"):
            stream = stack.enter_context(cast(IO[bytes], lzma.open(raw)))  # noqa: SIM115 - the stack closes it
        elif start.startswith(b"PK\x03\x04"):
            archive = stack.enter_context(zipfile.ZipFile(raw))
            stream = stack.enter_context(archive.open(_only_member(archive, path)))
        elif start == b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1":
            raise DataError(f"{path} is an Excel workbook, despite its extension. Export it from Excel as CSV.")
        yield stream


def _only_member(archive: zipfile.ZipFile, path: Path) -> zipfile.ZipInfo:
    files = [file for file in archive.infolist() if not file.is_dir() and not file.filename.startswith("__MACOSX/")]
    if any(file.filename == "[Content_Types].xml" for file in files):
        raise DataError(f"{path} is an Excel workbook, despite its extension. Export it from Excel as CSV.")
    if len(files) != 1:
        names = ", ".join(file.filename for file in files[:5])
        raise DataError(f"The archive {path} contains {len(files)} files ({names}). Extract it and pass one of them.")
    if files[0].flag_bits & 1:
        raise DataError(f"The archive {path} is password-protected. Extract it first.")
    return files[0]


def find_encoding(path: Path) -> str:
    """Return the codec of the table at `path`."""
    with open_decompressed(path) as file:
        # The table need not fit into memory, and a late accent counts. So only the telling blocks are kept.
        first = file.read(_SAMPLE_BLOCK)
        telling = (block for block in iter(partial(file.read, _SAMPLE_BLOCK), b"") if not block.isascii())
        sample = b"".join([first, *islice(telling, BLOCK // _SAMPLE_BLOCK)])
    if not (encoding := detect_encoding(sample, BLOCK)):
        raise DataError(f"{path} is not a text table: it contains binary data. Save it as CSV.")
    return encoding


def iter_text_blocks(file: IO[bytes], encoding: str, path: Path) -> Iterator[str]:
    """Decode a binary stream and yield blocks of complete lines, with all line endings converted to LF."""
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(encoding)(), translate=True)
    rest, line = list[str](), 1
    while data := file.read(BLOCK):
        text = decoder.decode(data)
        if end := text.rfind("\n") + 1:
            block = "".join((*rest, text[:end]))
            yield block
            rest, line = [], line + block.count("\n")
        rest.append(text[end:])
        if len(rest) > MAX_LINE_LENGTH // BLOCK:
            raise DataError(
                f"Line {line} of {path} has more than {MAX_LINE_LENGTH >> 20} million characters. Put each row on its "
                "own line, and check for an unmatched quote."
            )
    if last := "".join((*rest, decoder.decode(b"", final=True))):
        yield last


WHITESPACE = r"\s+"
_GROUP_MARKS = list(b":/.-")  # None of them is a separator.
SEPARATORS = (",", ";", "\t", "|", WHITESPACE)
COMMENT = re.compile(r"(?:#|%|//|@)[ \t]*")  # Text cells and Excel errors such as #N/A can also start this way.

Row = tuple[int, list[str]]
"""The 0-based line number at which a table row starts, and the cells of the row."""


@dataclass(frozen=True)
class TableLayout:
    """The format of a text table: its separator, quoting, decimal mark and header.

    Attributes:
        separator: Cell separator.
        quote: Quote character around cells that contain the separator.
        decimal: Decimal mark.
        width: Number of cells per row, excluding trailing empty cells.
        max_cells: Number of cells per row, including trailing empty cells.
        names: Column names from the header, or None if there is no header.
        preamble_lines: Number of lines before the first data row.
        ragged: Whether rows may omit trailing empty cells.
        numeric_first_column: Whether the first column is numeric, so that no data row starts with a comment marker.
        notes: Messages about decisions made during detection.
        titles: Lines above the data that are neither the header nor comments.
        first_column_categories: Known categories of the first column. A final line that contains only one of them is
            a data row, not a footer.
    """

    separator: str = ","
    quote: str = '"'
    decimal: str = "."
    width: int = 0
    max_cells: int = 0
    names: tuple[str, ...] | None = None
    preamble_lines: int = 0
    ragged: bool = False
    numeric_first_column: bool = False
    notes: tuple[str, ...] = ()
    titles: tuple[str, ...] = ()
    first_column_categories: tuple[str, ...] = ()

    def is_comment(self, cells: Sequence[str]) -> bool:
        """Return whether the line with these `cells` is a comment rather than a data row.

        A comment starts with a comment marker, and its number of cells does not match the table's width.

        A commented-out data row also counts, if the first column is numeric and a number follows the marker.
        """
        if not (mark := COMMENT.match(cells[0])):
            return False
        return len(trim_empty_cells(cells)) != self.width or (
            self.numeric_first_column and is_number(cells[0][mark.end() :])
        )

    def is_skippable(self, line: str) -> bool:
        """Return whether a line contains no data: it is empty, has only separators, or is a comment."""
        separator = "" if self.separator == WHITESPACE else self.separator
        stripped = line.strip(f" \t{self.quote}{separator}")
        if not stripped or not COMMENT.match(stripped):
            return not stripped
        cells = next(iter_records([line], self.separator, self.quote), (0, []))[1]
        return not cells or self.is_comment(cells)

    def blank_skipped_lines(
        self, blocks: Iterable[str], skipped: list[str], starts: list[int] | None = None
    ) -> Iterator[str]:
        """Yield the text blocks with comment lines and other non-data lines replaced by empty lines.

        Lines inside multi-line cells are left unchanged.

        Skipped comments are appended to `skipped`, and the 1-based line number of each data row to `starts`.
        """
        first_chars = {"#", "%", "/", "@", " ", "\t", self.quote, self.separator}  # A fast first check for most lines.
        separator = self.separator if self.separator == WHITESPACE else re.escape(self.separator)
        opening, in_quotes = re.compile(rf"(?:^|{separator}) *{self.quote}"), False
        first = self.preamble_lines + 1
        for block in blocks:
            lines = block.split("\n")
            for index, line in enumerate(lines):
                if not in_quotes and line[:1] in first_chars and self.is_skippable(line):
                    skipped += [line.strip()] if COMMENT.match(line.lstrip()) else []
                    lines[index] = ""
                    continue
                if starts is not None and line and not in_quotes:
                    starts.append(first + index)
                if self.quote in line and line.count(self.quote) % 2:
                    in_quotes = not in_quotes and bool(opening.search(line))
            first += len(lines) - 1
            yield "\n".join(lines)

    def split_footer(self, block: str) -> tuple[str, list[str]]:
        """Separate a footer, such as a source note, from the last block of text in a table file.

        Return the block with the footer blanked out, and the footer.
        """
        lines, footer = block.split("\n"), list[str]()
        for index in reversed(range(len(lines))):
            cells = next(iter_records([lines[index]], self.separator, self.quote), (0, []))[1]
            in_quotes = lines[index].count(self.quote) % 2  # The line is part of a multi-line cell.
            # In a two-column table, a line with one cell may be a data row that lacks its second cell.
            may_be_footer = self.width > 2 or index == 0 or not lines[index - 1].strip()
            is_data = cells and (
                not may_be_footer or parse_any_number(cells[0]) is not None or cells[0] in self.first_column_categories
            )
            if in_quotes or len(trim_empty_cells(cells)) > 1 or is_data:
                break
            footer += [lines[index].strip()] if cells else []
            lines[index] = ""
        return "\n".join(lines), footer[::-1]


def has_padded_integer(text: str, layout: TableLayout) -> bool:
    """Return whether a cell of `text` is an integer with a leading zero or plus sign, such as 00501 or +1."""
    codes = np.frombuffer(f"\n{text}\n\n".encode(), np.uint8)
    is_digit = codes - np.uint8(ord("0")) < 10
    in_number = (
        is_digit | (codes == ord(layout.decimal)) | (codes == ord("-")) | (codes == ord("+")) | (codes == ord("e"))
    )
    # These tests are many times faster than the regular expression, and rule out most tables.
    is_start = ((codes[1:-1] == ord("0")) | (codes[1:-1] == ord("+"))) & is_digit[2:] & ~in_number[:-2]
    starts = np.flatnonzero(is_start) + 1
    ends = starts + 2 + is_digit[starts + 2]  # Dates, times and amounts have groups of two or three digits.
    if (np.isin(codes[starts - 1], _GROUP_MARKS) | np.isin(codes[ends], _GROUP_MARKS)).all():
        return False
    edge = r"\s" if layout.separator == WHITESPACE else rf"\n{re.escape(layout.separator)}"
    return bool(re.search(rf"[{edge}] *{layout.quote}?[0+]\d+{layout.quote}? *[{edge}]", f"\n{text}\n"))


def split_lines(text: str) -> list[str]:
    """Split text into lines at line feed characters only.

    `str.splitlines` also splits at characters that can occur inside cells.
    """
    return io.StringIO(text).readlines()


def iter_records(lines: Iterable[str], separator: str, quote: str = '"') -> Iterator[Row]:
    """Split lines into cells, and yield each nonempty row with the 0-based line number at which it starts."""
    if separator == WHITESPACE:
        for index, line in enumerate(lines):
            if cells := re.findall(r'"[^"]*"|\S+', line):
                yield index, [cell.strip('"') for cell in cells]
        return
    start = 0
    reader = csv.reader(lines, delimiter=separator, quotechar=quote, skipinitialspace=separator != "\t")
    with suppress(csv.Error):  # Stop at an unterminated cell. The preceding rows are sufficient.
        for cells in reader:
            if any(cell.strip() for cell in cells):
                yield start, [cell.strip() for cell in cells]
            start = reader.line_num


def trim_empty_cells(cells: Sequence[str]) -> list[str]:
    """Return a row without its trailing empty cells, which spreadsheets often add."""
    end = len(cells)
    while end and not cells[end - 1]:
        end -= 1
    return list(cells[:end])
