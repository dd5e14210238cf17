"""Readers for text tables: `.csv`, `.tsv`, `.txt`, `.data` and Weka's `.arff`.

`read_unnamed` recognizes text whose extension does not identify a format, such as the files of UCI (`.tra`), LIBSVM
(`.t` or no extension) and the UCR archive.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from itertools import chain, islice
from pathlib import Path
from typing import IO, Any

import numpy as np
import pandas as pd

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.encoding import Words
from anabranch.data.formats.content import Content, Header, Reader, Schema, TableReader
from anabranch.data.formats.tables import roles
from anabranch.data.formats.tables.detection import detect
from anabranch.data.formats.tables.numerals import is_number
from anabranch.data.formats.tables.roles import extract_with_sidecar
from anabranch.data.formats.tables.svmlight import read_svmlight
from anabranch.data.formats.tables.table import Table, shrunk
from anabranch.data.formats.tables.text import (
    BLOCK,
    LEGACY,
    TableLayout,
    blocks,
    encoding_of,
    lines_of,
    reading,
    records,
    trimmed,
    uncompressed,
)
from anabranch.data.labels import places
from anabranch.data.tensors import Array, Origin
from anabranch.errors import DataError
from anabranch.utils.formatting import counted
from anabranch.utils.status import with_progress

_PIECE = 6 * BLOCK  # of text that is parsed at once: its numbers need eight bytes each until they are looked at
_ROWS = 100  # at least, whatever their length: each column of each piece takes its time
_HEAD = 20  # rows that the layout is found out from, however long they are
_LOOKED_AT = 50_000  # letters, if these are more rows
# The parser of older versions is a last bit off for some numbers unless told so; newer ones warn of being told.
_EXACT: dict[str, Any] = (
    {} if tuple(map(int, pd.__version__.split(".")[:2])) >= (3, 1) else {"float_precision": "round_trip"}
)


def read_table(
    path: Path,
    labels: str | None = None,
    schema: Schema | None = None,
    /,
    detect: Callable[[str], TableLayout] = detect,
    *,
    behavior: Behavior = CURRENT,
) -> Content:
    """Features and labels of a table of text, which may be compressed with gzip, bzip2, xz or zip.

    What parts the cells, the decimal sign, the header and the encoding are found out from the file. Empty rows, titles
    above the header, comments and what stands below the rows are passed over. `roles.content` says which columns hold
    the labels and the features.
    """
    with reading(path):
        with uncompressed(path) as file:
            marked = encoding_of(file, path)
        for encoding in _encodings(marked):
            try:
                written = _Written(path, encoding, detect)
                found = extract_with_sidecar(written.table(), labels, schema, _opened, behavior)
            except UnicodeDecodeError:
                continue
            origin = Origin("line", written.lines(len(found.x)))
            found = replace(found, notes=(*written.notes, *found.notes), origin=origin)
            return _with_doubts(found, path, encoding) if encoding in LEGACY else found
    name = marked.removesuffix("-sig").upper()
    raise DataError(f"{path} is marked as {name}, and has other letters too: save it again as UTF-8.")


def read_in_parts(path: Path, labels: str | None, schema: Schema, header: Header | None = None) -> Iterator[Content]:
    """As `read_table`, some megabytes at a time, for a `schema` that leaves nothing to be decided by all rows."""
    with reading(path):
        written = _Written(path, _encoding(path), partial(_expected, schema, header))
        for table, lines in written.parts(schema):
            found = roles.content(table, labels, schema)
            yield replace(found, notes=(*written.notes, *found.notes), origin=Origin("line", lines))


def _expected(schema: Schema, header: Header | None, text: str) -> TableLayout:
    """As `detect`. A few rows cannot tell a header, or a row of gaps from a footer: what the run has learnt can."""
    named = detect(text, header or "yes")
    known = schema.columns and None not in places(schema.columns, named.names or ())
    layout = named if known or header else detect(text)
    return replace(layout, first_words=tuple(_categories(schema, layout).get(0, ())))


def _categories(schema: Schema, layout: TableLayout) -> Words:
    """Of the columns that had words in training, by their places here."""
    found = (
        places(schema.columns, layout.names) if layout.names else range(layout.width * (layout.width == schema.width))
    )
    columns = zip(found, schema.encoding or (), strict=False)
    return {at: column.categories for at, column in columns if at is not None and column.categories}


def _encoding(path: Path) -> str:
    """The first in which all of the file can be read."""
    with uncompressed(path) as file:
        marked = encoding_of(file, path)
    for encoding in _encodings(marked):
        with suppress(UnicodeDecodeError), uncompressed(path) as file:
            deque(blocks(file, encoding, path), 0)
            return encoding
    raise DataError(f"{path} has letters of several encodings: save it again as UTF-8.")


def with_header(header: Header, behavior: Behavior = CURRENT) -> TableReader:
    """The reader of tables that are said to have names, or none."""
    return partial(read_table, detect=partial(detect, header=header), behavior=behavior)


def _encodings(marked: str) -> tuple[str, ...]:
    return (marked, *(LEGACY if marked == "utf-8" else ()))


def _opened(path: Path) -> Table:
    """Another table of text."""
    with reading(path):
        return _Written(path, _encoding(path), detect).table()


def _with_doubts(found: Content, path: Path, encoding: str) -> Content:
    """The same with a note that the labels' letters are a guess."""
    strange = [] if found.y is None else sorted(each for each in set(found.y.tolist()) if not str(each).isascii())
    for label in strange:
        with suppress(UnicodeError):
            right = label.encode(encoding).decode("utf-8")
            raise DataError(
                f"{path} has letters of two encodings, UTF-8 (as in '{right}') and another: save it as UTF-8."
            )
    if not strange:
        return found
    read = f"{encoding} ('{strange[0]}')"
    note = f"{path} is not UTF-8, and its labels are read as {read}: save it as UTF-8 if they look wrong."
    return replace(found, notes=(*found.notes, note))


class _Feed:
    """What pandas reads from; it keeps what went wrong, of which pandas tells only that something did.

    No `io.TextIOBase`: pandas cuts what those give into small pieces, which takes it ten times as long.
    """

    def __init__(self, text: Iterator[str]) -> None:
        self._text = text
        self.error: Exception | None = None

    def __iter__(self) -> Iterator[str]:
        return self._text

    def read(self, size: int = -1, /) -> str:  # noqa: ARG002 - pandas takes more as well
        try:
            return next((text for text in self._text if text), "")
        except Exception as error:
            self.error = error
            raise


def _head(text: Iterator[str]) -> list[str]:
    """The first lines, of which enough are neither empty nor comments."""
    lines: list[str] = []
    rows = letters = 0
    for line in chain.from_iterable(map(lines_of, text)):
        lines.append(line)
        if line[:1] not in "#%@\n":  # more lines do no harm, fewer rows would
            rows, letters = rows + 1, letters + len(line)
        if rows >= _HEAD and letters > _LOOKED_AT:
            break
    return lines


class _Written:
    """A table as it is written in a file."""

    def __init__(self, path: Path, encoding: str, detect: Callable[[str], TableLayout]) -> None:
        self._path, self._encoding = path, encoding
        with uncompressed(path) as file:
            lines = _head(blocks(file, encoding, path))
        rows = [line for line in lines if line.strip()]
        if len(rows) == 1 and len(rows[0]) > BLOCK:
            raise DataError(f"{path} has its {len(rows[0]):,} letters in one line: write each row in one of its own.")
        self._layout = detect("".join(lines))
        self._passed: list[str] = []
        self._line = max(1, sum(map(len, rows)) // max(len(rows), 1))  # its usual length

    @property
    def notes(self) -> tuple[str, ...]:
        """What was decided about lines."""
        told = list(self._layout.notes)
        if self._passed:
            told.append(f"passed over {counted(len(self._passed), 'line')} without a row, such as '{self._passed[0]}'")
        return tuple(f"{self._path}: {note}." for note in told)

    def _body(self, file: IO[bytes], starts: list[int] | None = None) -> Iterator[str]:
        """The rows below the header."""
        passed = list(self._layout.titles)
        below = self._layout.rows_of(self._below(file), passed, starts)
        last = next(below, "")
        for block in below:
            yield last
            last = block
        last, footer = self._layout.without_footer(last)
        self._passed = passed + footer
        yield last

    def _below(self, file: IO[bytes]) -> Iterator[str]:
        """All lines below the header."""
        text = blocks(file, self._encoding, self._path)
        above = self._layout.before
        for block in text:
            lines = block.count("\n")
            if above <= lines:
                begin = 0
                for _ in range(above):
                    begin = block.index("\n", begin) + 1
                yield block[begin:]
                break
            above -= lines
        yield from text

    def table(self) -> Table:
        """All rows."""
        layout = self._layout
        self.place(0)  # where all rows are shorter than the header
        frames = list(self._parsed({}))
        kinds = [[_kind(dtype) for dtype in frame.dtypes.sort_index()] for frame in frames]
        mixed = [at for at, found in enumerate(zip(*kinds, strict=True)) if len(set(found)) > 1]
        if mixed:  # words below numbers: these must stay as they were written
            frames = list(self._parsed({"dtype": dict.fromkeys(mixed, str)}))
        return Table(self._path, frames, layout.names, self.place, self._decimal, partial(self.place, None))

    def parts(self, schema: Schema) -> Iterator[tuple[Table, Array]]:
        """As `table`, piece by piece, with the line of each row."""
        self.place(0)
        starts, check_rows = list[int](), cache(partial(self.place, None))
        words = [
            at
            for at, known in _categories(schema, self._layout).items()
            if not all(map(is_number, filter(None, known)))
        ]
        for frame in self._parsed({"dtype": dict.fromkeys(words, str)} if words else {}, starts):  # 1.10 is not 1.1
            first, lines = int(frame.index[0]) if len(frame) else 0, np.array(starts[: len(frame)])
            del starts[: len(frame)]

            def place(row: int, first: int = first) -> str:
                return self.place(first + row)

            yield Table(self._path, [frame], self._layout.names, place, self._decimal, check_rows), lines

    @property
    def _decimal(self) -> str | None:
        return "," if self._layout.decimal == "," else None

    def _parsed(self, options: dict[str, Any], starts: list[int] | None = None) -> Iterator[pd.DataFrame]:
        layout = self._layout
        size = self._path.stat().st_size
        with uncompressed(self._path) as file:
            feed = _Feed(self._counted(self._body(file, starts)))
            try:
                pieces = pd.read_csv(
                    feed,
                    sep=layout.separator,
                    decimal=layout.decimal,
                    header=None,
                    names=range(layout.cells + 1),  # one more, which shows rows that are too long
                    index_col=False,
                    quotechar=layout.quote,
                    skipinitialspace=layout.separator != "\t",
                    na_filter=False,
                    low_memory=False,
                    chunksize=max(_ROWS, _PIECE // self._line),
                    **{**_EXACT, **options},
                )
                for piece in with_progress(pieces, -(-size // _PIECE), f"reading {self._path.name}"):
                    piece = piece.copy()  # columns of one type lie together then, and are found at once
                    beyond = piece[range(layout.width, layout.cells + 1)]
                    if (long := (beyond != "").any(axis=1)).any():
                        self.place(int(piece.index[long.argmax()]))
                    yield shrunk(piece, layout.width)
            except pd.errors.EmptyDataError:
                return
            except pd.errors.ParserError as error:
                if feed.error:
                    raise feed.error from None
                if "out of memory" in str(error):
                    raise MemoryError from error
                self.place(None)
                reason = str(error).strip().rstrip(".")
                raise DataError(f"{self._path} cannot be read as a table ({reason}): save it again as CSV.") from error

    def _counted(self, text: Iterator[str]) -> Iterator[str]:
        self._lines = 0
        for block in text:
            self._lines += block.count("\n") + (not block.endswith("\n"))
            yield block

    def lines(self, rows: int) -> Array:
        """The line in which each of the `rows` begins, counted from 1 as editors do; after `table`."""
        first = self._layout.before + 1
        if self._lines == rows:  # nothing lies between them, and none has several
            return np.arange(first, first + rows)
        with uncompressed(self._path) as file:
            lines = (line for text in self._body(file) for line in lines_of(text))
            return np.array([first + at for at, _ in records(lines, self._layout.separator, self._layout.quote)])

    def place(self, row: int | None) -> str:
        """The line in which a row is, counted from 1 as editors do; with None only the rows are looked at."""
        layout = self._layout
        with uncompressed(self._path) as file:
            lines = (line for text in self._body(file) for line in lines_of(text))
            for at, (begins, cells) in enumerate(records(lines, layout.separator, layout.quote)):
                line = layout.before + begins + 1
                if row not in (None, at):
                    continue
                if (len(cells) < layout.width and not layout.ragged) or len(trimmed(cells)) > layout.width:
                    if any("\n" in cell for cell in cells):
                        raise DataError(f"{self._path} has a lone quotation mark in line {line}: add the second one.")
                    others = "the header" if layout.names and at == 0 else "others"
                    raise DataError(
                        f"{self._path} has {len(cells)} cell{'s' * (len(cells) > 1)} in line {line}, but "
                        f"{layout.width} in {others}: correct that line."
                    )
                if row is not None:
                    return f"line {line}"
        return "its last line"


def _kind(dtype: Any) -> str:
    """What may not change within a column."""
    return "number" if dtype.kind in "iuf" else str(dtype.kind)


_ARFF_DATA = re.compile(r"\s*@data\b", re.IGNORECASE)
_ARFF_ROW = re.compile(r"\s*[^\s%]")


def read_arff(
    path: Path, labels: str | None = None, schema: Schema | None = None, /, *, behavior: Behavior = CURRENT
) -> Content:
    """Features and labels, as `read_table` reads them: SciPy's reader knows no quoted classes, and no lines."""
    with reading(path), uncompressed(path) as file:
        lines = chain.from_iterable(map(lines_of, blocks(file, "latin-1", path)))
        if not any(_ARFF_DATA.match(line) for line in lines):
            raise DataError(f"{path} is no ARFF file, for it has no line @data: save it again, or as CSV.")
        if next((line for line in lines if _ARFF_ROW.match(line)), "").lstrip().startswith("{"):
            raise DataError(f"{path} is a sparse ARFF file: save it with Weka's filter SparseToNonSparse, or as CSV.")
    return read_table(path, labels, schema, behavior=behavior)


_SVMLIGHT_LINE = re.compile(r"\s*[-+\d.,eE]+(?:\s+\d+:[-+\d.eE]+)+\s*(?:#.*)?")
_SNIFFED_LINES = 20


def read_unnamed(path: Path, labels: str | None = None, /, *, behavior: Behavior = CURRENT) -> Content | None:
    """What is stored in `path`; None if it is no table of text."""
    if (reader := _sniff_reader(path, behavior)) is None:
        return None
    of_ucr = labels is None and path.name.upper().endswith(("_TRAIN", "_TEST"))  # time series, behind their class
    return reader(path, "first" if of_ucr else labels)


def _sniff_reader(path: Path, behavior: Behavior) -> Reader | None:
    try:
        with uncompressed(path) as file:
            first = next(blocks(file, encoding_of(file, path), path), "")
    except (DataError, UnicodeDecodeError):
        return None
    lines = list(islice((line for line in lines_of(first) if line.strip()), _SNIFFED_LINES))
    if lines and all(map(_SVMLIGHT_LINE.fullmatch, map(str.rstrip, lines))):
        return read_svmlight
    layout = detect("".join(lines))
    return partial(read_table, behavior=behavior) if len(lines) > 2 and layout.width > 1 and layout.numeric else None
