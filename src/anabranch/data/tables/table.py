"""The in-memory representation of a parsed table, before its columns have types."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unicodedata import is_normalized, normalize

import numpy as np
import numpy.typing as npt
import pandas as pd

from anabranch.data.tables.numerals import MISSING_LABELS
from anabranch.data.tensors import Array
from anabranch.errors import DataError

_INTEGER_DTYPES: tuple[type[np.integer[Any]], ...] = (np.uint8, np.int16, np.int32)
_MAX_SHOWN_CHARS = 60  # Maximum number of characters of a cell that are quoted in a message.

Factors = tuple[list[str], npt.NDArray[np.int64]]
"""The distinct strings of a column, and an index into them for each row."""


def downcast_frame(frame: pd.DataFrame, width: int) -> pd.DataFrame:
    """Return the first `width` columns of `frame`, with each integer column cast to the smallest dtype that fits."""
    if not len(frame):
        return frame[range(width)]
    is_integer = np.array([dtype == np.int64 for dtype in frame.dtypes.array[:width]])
    integer_columns, others = np.flatnonzero(is_integer), np.flatnonzero(~is_integer)
    parts = [frame[others]] if len(others) else []
    if len(integer_columns):
        values = frame[integer_columns].to_numpy()
        minima, maxima = values.min(axis=0), values.max(axis=0)
        remaining = np.ones(len(integer_columns), dtype=bool)
        for dtype in (*_INTEGER_DTYPES, np.int64):
            fits = remaining & (minima >= np.iinfo(dtype).min) & (maxima <= np.iinfo(dtype).max)
            if fits.any():
                small = (values if fits.all() else values[:, fits]).astype(dtype)
                parts.append(pd.DataFrame(small, columns=integer_columns[fits], index=frame.index))
            remaining &= ~fits
    return pd.concat(parts, axis=1) if len(parts) > 1 else parts[0]


def column_dtypes(frame: pd.DataFrame) -> dict[int, np.dtype[Any]]:
    """Return the dtypes of all columns at once, which is much faster than querying a DataFrame column by column."""
    return dict(zip(frame.columns.tolist(), frame.dtypes.array, strict=True))


@dataclass
class Table:
    """A parsed table, before its columns are divided into features and labels.

    Attributes:
        path: File from which the table was read.
        frames: Chunks of rows, with columns numbered from 0.
        names: Column names, or None if the table has no header.
        locate_row: Function that describes the location of a row for messages, such as "line 7".
        decimal: Decimal mark, if known.
        check_rows: Function that raises if a row is too short, which would otherwise look like missing values.
        dtypes: Name of each column's dtype in a DataFrame or a Parquet file. None for a text file.
        originals: Columns of such a source whose dtype `frames` does not keep, by index.
        read_text: Function that reads the given columns of a text file again as strings, in the chunks of `frames`.
        padded: Whether a text file may have integers with leading zeros or a plus sign, which `frames` has lost.
        columns: Indices of the columns that are not entirely empty.
        seconds: The dates that type inference has converted, by column and by whether the day is first. Each array has
            a value for each of the column's `strings` that is no missing-value marker.
    """

    path: Path
    frames: list[pd.DataFrame]
    names: Sequence[str] | None
    locate_row: Callable[[int], str]
    decimal: str | None = None
    check_rows: Callable[[], object] = tuple
    dtypes: Sequence[str] | None = None
    originals: Mapping[int, pd.Series] = field(default_factory=dict)
    read_text: Callable[[Sequence[int]], Iterator[pd.DataFrame]] | None = None
    padded: bool = False
    columns: list[int] = field(init=False)
    seconds: dict[tuple[int, bool], Array] = field(init=False, default_factory=dict)

    def __post_init__(self) -> None:
        self._chunk_dtypes = list(map(column_dtypes, self.frames))
        self._factors = dict[int, Factors]()
        self.width = len(self._chunk_dtypes[0]) if self._chunk_dtypes else 0
        # A trailing separator on each line produces an empty column.
        self.columns = [index for index in range(self.width) if not self._is_empty(index)]

    def __len__(self) -> int:
        return sum(map(len, self.frames))

    def _is_empty(self, index: int) -> bool:
        if self.kind(index) in "mM":
            return not self.column(index).notna().any()
        return not (self.is_parsed(index) or any(self.strings(index)[0]))

    def kind(self, index: int) -> str:
        """Return the NumPy kind code of a column, which is "f" if any of its chunks has floats."""
        kinds = {dtypes[index].kind for dtypes in self._chunk_dtypes}
        return "f" if "f" in kinds else min(kinds)

    def is_parsed(self, index: int) -> bool:
        """Return whether a column already holds numbers or booleans, as opposed to text or dates."""
        return self._chunk_dtypes[0][index].kind in "biuf"

    def column(self, index: int) -> pd.Series:
        """Return all rows of a column."""
        return pd.concat([frame[index] for frame in self.frames])

    def numbers(self, index: int) -> Array:
        """Return all rows of a column for which `is_parsed` holds."""
        return np.concatenate([frame[index].to_numpy() for frame in self.frames])

    def strings(self, index: int) -> Factors:
        """Return the distinct cells of a column as strings, with "" for nulls, and the code of each row."""
        if index not in self._factors:
            self._factors[index] = _factorize_cells(self.column(index))
        return self._factors[index]

    def factorize(self, index: int) -> Factors:
        """Return the categories of a column, with "" for missing values, and the code of each row."""
        values, codes = self.strings(index)
        if self.dtypes and self.dtypes[index] == "bool" and self.kind(index) == "f":  # Nulls have made them floats.
            values = [value and str(value == "1.0") for value in values]
        elif self.is_parsed(index):
            values = [value.removesuffix(".0") for value in values]
        return merge_equal(["" if value.lower() in MISSING_LABELS else value for value in values], codes)

    def with_text(self, columns: Sequence[int]) -> "Table":
        """Return the table with these columns of a text file as they are written, instead of as numbers."""
        columns = [index for index in dict.fromkeys(columns) if self.is_parsed(index)]
        if not columns or self.read_text is None:
            return self
        pairs = zip(self.frames, self.read_text(columns), strict=True)
        return replace(self, frames=[pd.concat([frame.drop(columns=columns), text], axis=1) for frame, text in pairs])

    def take(self, rows: Array) -> "Table":
        """Return a table of the rows with the ascending indices `rows`. Messages still locate them in the source."""
        starts = np.cumsum([0, *map(len, self.frames)])
        parts = np.split(rows, np.searchsorted(rows, starts[1:-1]))
        frames = [frame.iloc[part - start] for frame, part, start in zip(self.frames, parts, starts, strict=False)]
        locate = self.locate_row
        return replace(self, frames=frames, locate_row=lambda row: locate(int(rows[row])), read_text=None)

    def describe_column(self, index: int) -> str:
        """Describe a column for messages, as "column 'age'" or, if it has no name, "column 3"."""
        return f"column '{self.names[index]}'" if self.names and self.names[index] else f"column {index + 1}"

    def describe_cell(self, index: int, row: int) -> str:
        """Describe the location of a cell for messages, as "line 7, column 'age' of people.csv"."""
        return f"{self.locate_row(row)}, {self.describe_column(index)} of {self.path}"

    def has_nan(self, columns: Sequence[int]) -> bool:
        """Return whether any of the columns that hold floats has a NaN."""
        floats = [index for index in columns if self.kind(index) == "f"]
        return bool(floats) and any(np.isnan(frame[floats].to_numpy()).any() for frame in self.frames)

    def pack(self, columns: list[int], converted: Mapping[int, Array], *, allow_missing: bool = False) -> Array:
        """Return `columns` as one feature matrix, freeing the table's memory in the process.

        `converted` has the values of the columns that are not to be taken from `frames`. The matrix is float64 with
        `allow_missing`, and otherwise has the smallest dtype that fits. The table is empty afterwards.
        """
        native = {index: position for position, index in enumerate(columns) if index not in converted}
        kinds = {array.dtype for array in converted.values()}
        kinds |= {kind for kinds in self._chunk_dtypes for index, kind in kinds.items() if index in native}
        dtype = np.result_type(*(np.uint8 if kind.kind == "b" else kind for kind in kinds))
        result = np.empty((len(self), len(columns)), np.float64 if allow_missing else dtype)
        for position, index in enumerate(columns):
            if index in converted:
                result[:, position] = converted[index]
        begin = 0
        while self.frames:  # Release each chunk after copying it, so that the data is never in memory twice.
            frame, frame_dtypes = self.frames.pop(0), self._chunk_dtypes.pop(0)
            part = result[begin : begin + len(frame)]
            for kind in {frame_dtypes[index] for index in native}:  # pandas would convert mixed dtypes to objects.
                same = [index for index in native if frame_dtypes[index] == kind]
                part[:, [native[index] for index in same]] = frame[same].to_numpy()
            self.check_finite(part, columns, begin, allow_missing=allow_missing)
            begin += len(frame)
        return _downcast(result) if converted else result

    def check_finite(self, part: Array, columns: list[int], begin: int = 0, *, allow_missing: bool = False) -> None:
        """Raise `DataError` for an infinite or missing value in `part`, the rows of `columns` from `begin` on."""
        if part.dtype.kind == "f" and (invalid := np.isinf(part) if allow_missing else ~np.isfinite(part)).any():
            row, position = np.argwhere(invalid)[0]
            if np.isnan(part[row, position]):
                raise self.missing_value_error(columns[position], begin + int(row), int(np.isnan(part).sum()))
            raise DataError(
                f"Found an infinite value in {self.describe_cell(columns[position], begin + int(row))}. Correct it or "
                "remove that row."
            )

    def missing_value_error(self, index: int, row: int, count: int, value: str = "") -> DataError:
        """Return the error for `count` missing values, the first of which is written as `value` in the given cell."""
        shown = f" ('{value}')" if value else ""
        more = f", and {count - 1} more elsewhere" if count > 1 else ""
        return DataError(
            f"Found a missing value{shown} in {self.describe_cell(index, row)}{more}. Fill in the missing values or "
            "remove those rows."
        )


def _factorize_cells(column: pd.Series) -> Factors:
    """Factorize a column as strings. Those that differ only in outer whitespace or Unicode composition are equal."""
    if isinstance(column.dtype, pd.StringDtype):  # This makes Python strings only of the distinct cells.
        codes, distinct = pd.factorize(column.fillna(""))
        texts = distinct.to_numpy(object).tolist()
        if is_normalized("NFC", "\n".join(texts)) and list(map(str.strip, texts)) == texts:
            return texts, codes
    else:
        column = column.astype(object)
        codes, distinct = pd.factorize(column.where(column.notna(), ""))
    return merge_equal([normalize("NFC", str(item)).strip() for item in distinct], codes)


def merge_equal(values: Sequence[str], codes: npt.NDArray[np.int64]) -> Factors:
    """Merge equal `values`, and return the distinct ones with the renumbered `codes`."""
    if len(set(values)) == len(values):
        return list(values), codes
    merged, distinct = pd.factorize(np.array(values, dtype=object))
    return distinct.tolist(), merged[codes]


def shorten_cell(value: str) -> str:
    """Shorten the text of a cell for a message."""
    return value if len(value) <= _MAX_SHOWN_CHARS else f"{value[:_MAX_SHOWN_CHARS]}…"


def table_from_frame(frame: pd.DataFrame, *, typed: bool) -> Table:
    """Convert a pandas DataFrame to a `Table`, ignoring its index.

    Unless `typed` is set, every column without a plain numeric dtype is treated as text.
    """
    names = None if isinstance(frame.columns, pd.RangeIndex) else tuple(map(str, frame.columns))
    convert = _to_plain_dtype if typed else lambda column: column.to_numpy(None if _is_plain(column) else object)
    source = [column for _, column in frame.items()]
    return Table(
        Path("the table"),
        [pd.DataFrame({index: convert(column) for index, column in enumerate(source)})],
        names,
        "row {}".format,
        ".",
        dtypes=list(map(_dtype_name, source)),
        originals={index: column for index, column in enumerate(source) if not _is_plain(column)},
    )


def _is_plain(column: pd.Series) -> bool:
    return isinstance(column.dtype, np.dtype) and column.dtype.kind in "biuf"


def _to_plain_dtype(column: pd.Series) -> Any:
    """Return the values of a column as NumPy numbers with NaN for nulls, as dates or time spans, or as objects."""
    if _is_plain(column):
        return column.to_numpy()
    if column.dtype.kind in "mM" and not isinstance(column.dtype, pd.ArrowDtype):
        return column.array
    if isinstance(column.dtype, pd.CategoricalDtype):
        return column.astype(object).to_numpy()
    objects = pd.Series(column.to_numpy(object), dtype=object)
    kind = pd.api.types.infer_dtype(objects.dropna())
    if kind in ("integer", "boolean") and objects.notna().all() and _is_plain(inferred := objects.infer_objects()):
        return inferred.to_numpy()
    if kind in ("integer", "boolean", "floating", "mixed-integer-float", "decimal"):
        return objects.where(objects.notna(), np.nan).to_numpy(np.float64)
    return pd.to_timedelta(objects).array if kind == "timedelta" else objects.to_numpy()


def _dtype_name(column: pd.Series) -> str:
    """Return the name of the NumPy dtype that holds the non-null values of a column, or else of its own dtype."""
    if isinstance(column.dtype, pd.CategoricalDtype):
        column = pd.Series(column.dtype.categories)
    if column.dtype == object:
        column = column.dropna().infer_objects()
    return str(getattr(column.dtype, "numpy_dtype", column.dtype) if column.dtype.kind in "biuf" else column.dtype)


def _downcast(array: Array) -> Array:
    if array.dtype.kind != "i" or not array.size:
        return array
    minimum, maximum = array.min(), array.max()
    fitting = (kind for kind in _INTEGER_DTYPES if np.iinfo(kind).min <= minimum and maximum <= np.iinfo(kind).max)
    return array.astype(next(fitting, np.int64))
