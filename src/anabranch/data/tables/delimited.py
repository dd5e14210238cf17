"""Readers for text tables: `.csv`, `.tsv`, `.txt`, `.data` and Weka's `.arff`.

`read_unknown_text` recognizes text whose extension does not identify a format, such as files of UCI (`.tra`), LIBSVM
(`.t` or no extension) and the UCR archive.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from itertools import chain, islice
from pathlib import Path
from typing import IO, Any

import numpy as np
import pandas as pd

from anabranch.data.formats.content import Content, Header, Schema, TableReader
from anabranch.data.labels import find_name_indices
from anabranch.data.tables.detection import detect as detect_layout
from anabranch.data.tables.detection import detect_with_marks, detect_with_years
from anabranch.data.tables.encoding import CategoryNames
from anabranch.data.tables.extraction import extract_content, extract_with_sidecar
from anabranch.data.tables.matching import find_text_columns
from anabranch.data.tables.numerals import is_number
from anabranch.data.tables.roles import check_width
from anabranch.data.tables.svmlight import read_svmlight
from anabranch.data.tables.table import Table, downcast_frame
from anabranch.data.tables.text import (
    BLOCK,
    TableLayout,
    find_encoding,
    has_padded_integer,
    iter_records,
    iter_text_blocks,
    open_decompressed,
    split_lines,
    translate_read_errors,
    trim_empty_cells,
)
from anabranch.data.tensors import Array, Origin
from anabranch.errors import DataError
from anabranch.utils.formatting import format_count
from anabranch.utils.status import with_progress

_PIECE = 6 * BLOCK  # Characters parsed at a time. Each number takes eight bytes until its column is downcast.
_MIN_CHUNK_ROWS = 100  # Minimum number of rows per chunk, because pandas has an overhead per column and chunk.
_MIN_SAMPLE_ROWS = 20  # Minimum number of rows from which the layout is detected.
_MIN_SAMPLE_CHARS = 50_000  # Minimum number of characters from which the layout is detected.
# Older pandas versions misround some numbers without this option, and newer versions warn if it is passed.
_EXACT_FLOAT_OPTIONS: dict[str, Any] = (
    {} if tuple(map(int, pd.__version__.split(".")[:2])) >= (3, 1) else {"float_precision": "round_trip"}
)


def read_table(
    path: Path,
    labels: str | None = None,
    schema: Schema | None = None,
    /,
    detect: Callable[[str], TableLayout] = detect_layout,
) -> Content:
    """Read features and labels from a text table, which may be compressed with gzip, bzip2, xz or zip.

    The separator, decimal mark, header and encoding are detected. Empty rows, titles, comments and footers are skipped.
    See `extraction.extract_content` for how the label and feature columns are selected.
    """
    schema = schema or Schema(encoding=None)
    if schema.table and detect is detect_layout:
        detect = partial(_detect_with_schema, schema, None)
    elif schema.is_typed and detect is detect_layout:
        detect = detect_with_years
    with translate_read_errors(path):
        encoding = find_encoding(path)
        parser = _TableParser(path, encoding, _allow_marks(detect, schema))
        table = parser.parse_table(schema)
        rows = len(table)
        content = extract_with_sidecar(table, labels, schema, _open_table)
        lines = parser.line_numbers(rows)
    origin = Origin("line", lines if content.rows is None else lines[content.rows])
    content = replace(content, notes=(*parser.notes, *content.notes), origin=origin)
    return content if encoding.startswith("utf") else _check_label_encoding(content, path, encoding)


def read_table_chunks(
    path: Path, labels: str | None, schema: Schema, header: Header | None = None
) -> Iterator[Content]:
    """Read a text table in chunks of a few megabytes.

    `schema` must fully determine the columns and their encoding, because no chunk sees all rows.
    """
    with translate_read_errors(path):
        parser = _TableParser(
            path, find_encoding(path), _allow_marks(partial(_detect_with_schema, schema, header), schema)
        )
        for table, lines in parser.iter_chunks(schema):
            content = extract_content(table, labels, schema)
            schema = replace(schema, table=content.table)  # A decimal mark that one chunk proves holds for the rest.
            lines = lines if content.rows is None else lines[content.rows]
            yield replace(content, notes=(*parser.notes, *content.notes), origin=Origin("line", lines))


def _allow_marks(detect: Callable[[str], TableLayout], schema: Schema) -> Callable[[str], TableLayout]:
    return partial(detect_with_marks, detect) if schema.is_typed else detect


def _detect_with_schema(schema: Schema, header: Header | None, text: str) -> TableLayout:
    """Detect the separator and header of a text table, using the training data's columns (`schema`) as a hint.

    With only a few rows, `schema` is needed to recognize a header and to tell a row of missing values from a footer.
    """
    with_names = detect_layout(text, header or "yes")
    names_match = schema.columns and None not in find_name_indices(schema.columns, with_names.names or ())
    layout = with_names if names_match or header else detect_layout(text)
    return replace(layout, first_column_categories=tuple(_categories(schema, layout).get(0, ())))


def _categories(schema: Schema, layout: TableLayout) -> CategoryNames:
    """Return the category names seen in training for each categorical column, keyed by column index."""
    indices = (
        find_name_indices(schema.columns, layout.names)
        if layout.names
        else range(layout.width * (layout.width == schema.width))
    )
    columns = zip(indices, schema.encoding or (), strict=False)
    return {index: column.categories for index, column in columns if index is not None and column.categories}


def make_reader_with_header(header: Header) -> TableReader:
    """Return a text table reader for which `header` specifies whether the table has a header row."""
    return partial(read_table, detect=partial(detect_layout, header=header))


def _open_table(path: Path) -> Table:
    """Parse a text table, such as a separate label file, without selecting features or labels."""
    with translate_read_errors(path):
        return _TableParser(path, find_encoding(path), detect_layout).parse_table()


def _check_label_encoding(content: Content, path: Path, encoding: str) -> Content:
    """Add a warning to the loaded data if its labels are not ASCII and their text encoding was guessed.

    Raises `DataError` if a label is valid UTF-8, which means that the file mixes encodings.
    """
    non_ascii = (
        [] if content.y is None else sorted(value for value in set(content.y.tolist()) if not str(value).isascii())
    )
    for label in non_ascii:
        with suppress(UnicodeError):
            as_utf8 = label.encode(encoding).decode("utf-8")
            raise DataError(
                f"{path} mixes UTF-8 (as in '{as_utf8}') with another text encoding. Save it entirely as UTF-8."
            )
    if not non_ascii:
        return content
    example = f"{encoding} ('{non_ascii[0]}')"
    note = f"{path} is not UTF-8, so its labels were decoded as {example}. If they look wrong, save it as UTF-8."
    return replace(content, notes=(*content.notes, note))


class _TextFeed:
    """A file-like object that feeds blocks of text to the pandas CSV parser.

    It stores any exception raised while reading, because pandas discards the details.

    It is not an `io.TextIOBase`, because pandas splits the output of those into small pieces and is ten times slower.
    """

    def __init__(self, text: Iterator[str]) -> None:
        self._text = text
        self.error: Exception | None = None

    def __iter__(self) -> Iterator[str]:
        return self._text

    def read(self, size: int = -1, /) -> str:  # noqa: ARG002 - pandas accepts more than `size` characters
        try:
            return next((text for text in self._text if text), "")
        except Exception as error:
            self.error = error
            raise


def _read_head(text: Iterator[str]) -> list[str]:
    """Return the first lines of a file, with enough data rows to detect the table layout."""
    lines: list[str] = []
    rows = characters = 0
    for line in chain.from_iterable(map(split_lines, text)):
        lines.append(line)
        if line[:1] not in "#%@\n":  # Skip possible comments: reading extra lines is harmless, but too few rows is not.
            rows, characters = rows + 1, characters + len(line)
        if rows >= _MIN_SAMPLE_ROWS and characters > _MIN_SAMPLE_CHARS:
            break
    return lines


class _TableParser:
    """A parser for one text table file, which detects its layout and maps rows to line numbers."""

    def __init__(self, path: Path, encoding: str, detect: Callable[[str], TableLayout]) -> None:
        self._path, self._encoding = path, encoding
        with open_decompressed(path) as file:
            lines = _read_head(iter_text_blocks(file, encoding, path))
        if "\0" in "".join(lines)[:4096]:  # pandas would silently cut the cell there.
            raise DataError(f"{path} is not a text table: it contains null bytes. Save it as CSV.")
        rows = [line for line in lines if line.strip()]
        if len(rows) == 1 and len(rows[0]) > BLOCK:
            raise DataError(f"{path} is a single line of {len(rows[0]):,} characters. Put each row on its own line.")
        check_width(1 + max(rows[-1].count(mark) for mark in ",;\t|") if rows else 0, path)  # Detection would be slow.
        self._layout = detect("".join(lines))
        self._skipped: list[str] = []
        self._line_count, self._padded = 0, False
        self._mean_line_length = max(1, sum(map(len, rows)) // max(len(rows), 1))

    @property
    def notes(self) -> tuple[str, ...]:
        """Messages for the user about the detected layout and about skipped lines."""
        messages = list(self._layout.notes)
        if self._skipped:
            messages.append(
                f"skipped {format_count(len(self._skipped), 'line')} without data, such as '{self._skipped[0]}'"
            )
        return tuple(f"{self._path}: {note}." for note in messages)

    def _data_blocks(self, file: IO[bytes], starts: list[int] | None = None) -> Iterator[str]:
        """Yield the text below the header in blocks, with comments and the footer replaced by empty lines."""
        skipped = list(self._layout.titles)
        below = self._layout.blank_skipped_lines(self._blocks_below_header(file), skipped, starts)
        last = next(below, "")
        for block in below:
            yield last
            last = block
        last, footer = self._layout.split_footer(last)
        self._skipped = skipped + footer
        yield last

    def _blocks_below_header(self, file: IO[bytes]) -> Iterator[str]:
        """Yield the file's text below the header in blocks, including comments and the footer."""
        text = iter_text_blocks(file, self._encoding, self._path)
        above = self._layout.preamble_lines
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

    def parse_table(self, schema: Schema | None = None) -> Table:
        """Parse all rows of the file into a `Table`. `schema` tells which columns must not be parsed as numbers."""
        layout = self._layout
        self.locate_row(0)  # This raises if the rows are shorter than the header.
        texts = find_text_columns(layout, schema.table) if schema and schema.table else []
        frames = list(self._parse_chunks(texts))
        kinds = [[_dtype_category(dtype) for dtype in frame.dtypes.sort_index()] for frame in frames]
        mixed = [index for index, column_kinds in enumerate(zip(*kinds, strict=True)) if len(set(column_kinds)) > 1]
        if mixed:  # A column has numbers in one chunk and text in another. Parse it as text to keep the spelling.
            frames = list(self._parse_chunks([*texts, *mixed]))
        return Table(
            self._path,
            frames,
            layout.names,
            self.locate_row,
            self._decimal,
            partial(self.locate_row, None),
            read_text=self._read_text,
            padded=self._padded,
        )

    def _read_text(self, columns: Sequence[int]) -> Iterator[pd.DataFrame]:
        return (frame[list(columns)] for frame in self._parse_chunks(columns))

    def iter_chunks(self, schema: Schema) -> Iterator[tuple[Table, Array]]:
        """Yield the file as one `Table` per chunk, each with the line numbers of its rows."""
        self.locate_row(0)
        starts, check_rows = list[int](), cache(partial(self.locate_row, None))
        # Parse categorical columns as text, because the category "1.10" differs from "1.1".
        if schema.table:
            texts = find_text_columns(self._layout, schema.table)
        else:
            categories = _categories(schema, self._layout).items()
            texts = [index for index, names in categories if not all(map(is_number, filter(None, names)))]
        again: dict[tuple[int, ...], Iterator[pd.DataFrame]] = {}

        def read_text(columns: Sequence[int], frame: pd.DataFrame) -> Iterator[pd.DataFrame]:
            """Return the rows of `frame` from a second parser, which follows the first through the file."""
            chunks = again.setdefault(tuple(columns), self._read_text(columns))
            return islice((chunk for chunk in chunks if chunk.index.equals(frame.index)), 1)

        for frame in self._parse_chunks(texts, starts):
            first, lines = int(frame.index[0]) if len(frame) else 0, np.array(starts[: len(frame)])
            del starts[: len(frame)]

            def locate(row: int, first: int = first) -> str:
                return self.locate_row(first + row)

            table = Table(self._path, [frame], self._layout.names, locate, self._decimal, check_rows)
            table.read_text = partial(read_text, frame=frame)
            yield table, lines

    @property
    def _decimal(self) -> str | None:
        return "," if self._layout.decimal == "," else None

    def _parse_chunks(self, texts: Sequence[int], starts: list[int] | None = None) -> Iterator[pd.DataFrame]:
        layout = self._layout
        size = self._path.stat().st_size
        with open_decompressed(self._path) as file:
            feed = _TextFeed(self._scan(self._data_blocks(file, starts)))
            try:
                chunks = pd.read_csv(
                    feed,
                    sep=layout.separator,
                    decimal=layout.decimal,
                    header=None,
                    names=range(layout.max_cells + 1),  # The extra column reveals rows that are too long.
                    index_col=False,
                    quotechar=layout.quote,
                    skipinitialspace=layout.separator != "\t",
                    na_filter=False,
                    low_memory=False,
                    chunksize=max(_MIN_CHUNK_ROWS, _PIECE // self._mean_line_length),
                    dtype=dict.fromkeys(texts, str) or None,
                    **_EXACT_FLOAT_OPTIONS,
                )
                for chunk in with_progress(chunks, -(-size // _PIECE), f"reading {self._path.name}"):
                    chunk = chunk.copy()  # Copying consolidates the columns of each dtype, which speeds up access.
                    beyond = chunk[range(layout.width, layout.max_cells + 1)]
                    if (long := (beyond != "").any(axis=1)).any():
                        self.locate_row(int(chunk.index[long.argmax()]))
                    yield downcast_frame(chunk, layout.width)
            except pd.errors.EmptyDataError:
                return
            except pd.errors.ParserError as error:
                if feed.error:
                    raise feed.error from None
                if "out of memory" in str(error):
                    raise MemoryError from error
                self.locate_row(None)
                reason = str(error).strip().rstrip(".")
                raise DataError(f"Cannot parse {self._path} as a table ({reason}). Save it again as CSV.") from error

    def _scan(self, text: Iterator[str]) -> Iterator[str]:
        """Pass on the blocks of `text`, counting their lines and looking for padded integers."""
        lines = 0
        for block in text:
            lines += block.count("\n") + (not block.endswith("\n"))
            self._padded = self._padded or has_padded_integer(block, self._layout)
            yield block
        self._line_count = lines

    def line_numbers(self, rows: int) -> Array:
        """Return the 1-based line number in the file at which each data row starts.

        `rows` is the number of data rows. Call `parse_table` first.
        """
        first = self._layout.preamble_lines + 1
        if self._line_count == rows:  # There are no skipped lines and no multi-line rows.
            return np.arange(first, first + rows)
        with open_decompressed(self._path) as file:
            lines = (line for text in self._data_blocks(file) for line in split_lines(text))
            return np.array(
                [first + offset for offset, _ in iter_records(lines, self._layout.separator, self._layout.quote)]
            )

    def locate_row(self, row: int | None) -> str:
        """Return the location of a data row in the file, such as "line 7".

        Raise `DataError` if the row has the wrong number of cells.

        If `row` is None, check the number of cells in every row.
        """
        layout = self._layout
        with open_decompressed(self._path) as file:
            lines = (line for text in self._data_blocks(file) for line in split_lines(text))
            for index, (offset, cells) in enumerate(iter_records(lines, layout.separator, layout.quote)):
                line = layout.preamble_lines + offset + 1
                if row not in (None, index):
                    continue
                if (len(cells) < layout.width and not layout.ragged) or len(trim_empty_cells(cells)) > layout.width:
                    if any("\n" in cell for cell in cells):
                        raise DataError(f"{self._path} has an unmatched quote in line {line}. Add the closing quote.")
                    other_rows_have = "the header has" if layout.names and index == 0 else "other rows have"
                    raise DataError(
                        f"Line {line} of {self._path} has {len(cells)} cell{'s' if len(cells) > 1 else ''}, but "
                        f"{other_rows_have} {layout.width}. Correct that line."
                    )
                if row is not None:
                    return f"line {line}"
        return "the last line"


def _dtype_category(dtype: Any) -> str:
    """Return "number" for an integer or float dtype, and the NumPy kind code for any other dtype.

    A column must have the same category in all chunks of a file.
    """
    return "number" if dtype.kind in "iuf" else str(dtype.kind)


_ARFF_DATA = re.compile(r"\s*@data\b", re.IGNORECASE)
_ARFF_ROW = re.compile(r"\s*[^\s%]")


def read_arff(path: Path, labels: str | None = None, schema: Schema | None = None, /) -> Content:
    """Read features and labels from a dense ARFF file.

    SciPy's reader is not used, because it supports neither quoted class names nor line numbers in errors.
    """
    with translate_read_errors(path), open_decompressed(path) as file:
        lines = chain.from_iterable(map(split_lines, iter_text_blocks(file, "latin-1", path)))
        if not any(_ARFF_DATA.match(line) for line in lines):
            raise DataError(f"{path} is not a valid ARFF file: it has no @data line. Save it again as ARFF or CSV.")
        if next((line for line in lines if _ARFF_ROW.match(line)), "").lstrip().startswith("{"):
            raise DataError(
                f"{path} is a sparse ARFF file, which is not supported. Convert it with Weka's SparseToNonSparse "
                "filter, or save it as CSV."
            )
    return read_table(path, labels, schema)


_SVMLIGHT_LINE = re.compile(r"\s*[-+\d.,eE]+(?:\s+\d+:[-+\d.eE]+)+\s*(?:#.*)?")
_SNIFFED_LINES = 20


def read_unknown_text(path: Path, labels: str | None = None, schema: Schema | None = None, /) -> Content | None:
    """Read a file with an unknown extension as an SVMlight or delimited text table. Return None if it is neither."""
    if (reader := _sniff_reader(path)) is None:
        return None
    is_ucr = labels is None and path.name.upper().endswith(("_TRAIN", "_TEST"))  # UCR rows start with the class.
    return reader(path, "first" if is_ucr else labels, schema)


def _sniff_reader(path: Path) -> TableReader | None:
    try:
        with open_decompressed(path) as file:
            first = next(iter_text_blocks(file, find_encoding(path), path), "")
    except (DataError, UnicodeDecodeError):
        return None
    lines = list(islice((line for line in split_lines(first) if line.strip()), _SNIFFED_LINES))
    if lines and all(map(_SVMLIGHT_LINE.fullmatch, map(str.rstrip, lines))):
        return read_svmlight
    layout = detect_layout("".join(lines))
    return read_table if len(lines) > 2 and layout.width > 1 and layout.numeric_first_column else None
