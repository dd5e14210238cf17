"""The in-memory representation of a parsed table and of its text columns.

Text columns may hold numbers in a localized format.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np
import numpy.typing as npt
import pandas as pd

from anabranch.data.encoding import CategoryNames
from anabranch.data.formats.tables.numerals import (
    MISSING_LABELS,
    has_unit,
    infer_decimal_marks,
    is_date,
    is_missing,
    is_number,
    parse_number,
)
from anabranch.data.tensors import Array
from anabranch.errors import DataError, flag

_DATE_REMEDY = f"to numbers, such as the month or the days since the first date, or exclude it with {flag('ignore')}."
_LIST_REMEDY = "into one column per number, for example with table[column].str.split(expand=True) in pandas."
_TEXT_REMEDY = (
    f"to numbers (see pandas.get_dummies), remove it, or select it with {flag('labels')} if it contains the labels."
)
_BOOLEANS = {"false": 0, "true": 1}
_MAX_SHOWN_CHARS = 60  # Maximum number of characters of a cell that are quoted in a message.
_INTEGER_DTYPES: tuple[type[np.integer[Any]], ...] = (np.uint8, np.int16, np.int32)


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
class TextColumn:
    """A text column of a table, stored as its distinct strings and one code per row.

    Attributes:
        values: Distinct strings in the column.
        numbers: Numeric value of each distinct string, or None if it is not a number.
        codes: Index into `values` for each row.
    """

    values: list[str]
    numbers: list[float | int | None]
    codes: npt.NDArray[np.int64]

    def find_rows(self, mask: Iterable[bool]) -> tuple[int, int]:
        """Return the index of the first row whose string is selected by `mask`, and the number of such rows.

        The index is -1 if there is no such row.

        `mask` has one flag per distinct string.
        """
        rows = np.flatnonzero(np.asarray(list(mask), dtype=bool)[self.codes])
        return (int(rows[0]) if rows.size else -1), int(rows.size)

    @cached_property
    def missing(self) -> tuple[int, int]:
        """The index of the first row with a missing value, and the number of such rows."""
        return self.find_rows(is_missing(value) for value in self.values)

    @cached_property
    def non_numeric(self) -> tuple[int, int]:
        """The index of the first row that is neither numeric nor missing, and the number of such rows."""
        pairs = zip(self.values, self.numbers, strict=True)
        return self.find_rows(parsed is None and not is_missing(value) for value, parsed in pairs)

    @property
    def is_mostly_text(self) -> bool:
        """Whether most non-missing values are text, as opposed to a numeric column with a few invalid cells."""
        return 2 * self.non_numeric[1] > len(self.codes) - self.missing[1]

    @property
    def is_constant_text(self) -> bool:
        """Whether every row has the same string, and that string contains no digits."""
        return len(self.values) == 1 and not any(sign.isdigit() for sign in self.values[0])

    def to_numbers(self) -> Array:
        """Convert the column to an int64 or float64 array. Every value must be a number."""
        all_integers = all(isinstance(value, int) and abs(value) < 2**63 for value in self.numbers)
        return np.asarray(self.numbers, dtype=np.int64 if all_integers else np.float64)[self.codes]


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
        texts: Columns that pandas did not parse as numbers, by index.
        columns: Indices of the columns that are not entirely empty.
    """

    path: Path
    frames: list[pd.DataFrame]
    names: Sequence[str] | None
    locate_row: Callable[[int], str]
    decimal: str | None = None
    check_rows: Callable[[], object] = tuple
    texts: dict[int, TextColumn] = field(init=False)
    columns: list[int] = field(init=False)

    def __post_init__(self) -> None:
        self._dtypes = list(map(column_dtypes, self.frames))
        all_columns = sorted(self._dtypes[0]) if self._dtypes else []
        raw = {index: self._factorize_raw(index) for index in all_columns if self._dtypes[0][index].kind not in "biuf"}
        decimal = self.decimal or self._infer_decimal_mark(raw)
        self.texts = {
            index: TextColumn(values, [parse_number(value, decimal) for value in values], codes)
            for index, (values, codes) in raw.items()
            if any(values)  # A trailing separator on each line produces an empty column.
        }
        self.columns = [index for index in all_columns if index not in raw or index in self.texts]

    def __len__(self) -> int:
        return sum(map(len, self.frames))

    def _factorize_raw(self, index: int) -> tuple[list[str], npt.NDArray[np.int64]]:
        column = pd.concat([frame[index] for frame in self.frames]).astype(object)
        codes, distinct = pd.factorize(column.where(column.notna(), ""))
        # Strings that differ only in surrounding whitespace or Unicode composition are the same value.
        merged, values = pd.factorize(
            np.array([normalize("NFC", str(item)).strip() for item in distinct], dtype=object)
        )
        return [str(value) for value in values], merged[codes]

    def _infer_decimal_mark(self, raw: dict[int, tuple[list[str], npt.NDArray[np.int64]]]) -> str:
        """Infer the decimal mark of the table, raising `DataError` if a value such as "1,234" remains ambiguous."""
        if any(kind.kind == "f" for kinds in self._dtypes for kind in kinds.values()):
            return "."
        marks = infer_decimal_marks(value for values, _ in raw.values() for value in values)
        for index, (values, codes) in raw.items():
            for code, value in enumerate(values):
                if not marks and "," in value and parse_number(value, ".") != parse_number(value, ","):
                    row = int(np.argmax(codes == code))
                    raise DataError(
                        f"The value '{value}' in {self.locate_row(row)}, {self.describe_column(index)} of {self.path} "
                        "is ambiguous, because the comma could be a thousands separator or a decimal mark. Write it "
                        f"as either {parse_number(value, '.')} or {parse_number(value, ',')}."
                    )
        return "," if marks == {","} else "."

    def describe_column(self, index: int) -> str:
        """Describe a column for messages, as "column 'age'" or, if it has no name, "column 3"."""
        return f"column '{self.names[index]}'" if self.names and self.names[index] else f"column {index + 1}"

    def is_text(self, index: int) -> bool:
        """Return whether a column contains mostly non-numeric text."""
        return index in self.texts and self.texts[index].is_mostly_text

    def values(self, index: int) -> Array:
        """Return one column as an array of numbers or strings, for use as labels. Missing values raise `DataError`."""
        texts = self.texts.get(index)
        if texts is None:
            array = np.concatenate([frame[index].to_numpy() for frame in self.frames])
            self._check_finite(array[:, None], [index], 0)
            if array.dtype.kind == "b":
                return array.astype(np.str_)
            wide = {"f": np.float64, "i": np.int64, "u": np.uint64 if array.dtype == np.uint64 else np.int64}
            return array.astype(wide[array.dtype.kind])
        if texts.non_numeric[1] == 0:
            self.check_numeric([index])
            return texts.to_numbers()
        row, count = texts.find_rows(value.lower() in MISSING_LABELS for value in texts.values)
        if count:
            raise self._missing_value_error(index, row, count)
        return np.asarray(texts.values, dtype=np.str_)[texts.codes]

    def features(self, columns: list[int]) -> Array:
        """Return the numeric `columns` as one feature matrix, freeing the table's memory in the process.

        The array has the smallest dtype that fits. The table is empty afterwards.
        """
        self.check_numeric(columns)
        from_text = {index: self.texts[index].to_numbers() for index in columns if index in self.texts}
        native = {index: position for position, index in enumerate(columns) if index not in from_text}
        kinds = {array.dtype for array in from_text.values()}
        kinds |= {kind for kinds in self._dtypes for index, kind in kinds.items() if index in native}
        dtype = np.result_type(*(np.uint8 if kind.kind == "b" else kind for kind in kinds))
        result = np.empty((len(self), len(columns)), dtype)
        for position, index in enumerate(columns):
            if index in from_text:
                result[:, position] = from_text[index]
        begin = 0
        while self.frames:  # Release each chunk after copying it, so that the data is never in memory twice.
            frame, frame_dtypes = self.frames.pop(0), self._dtypes.pop(0)
            part = result[begin : begin + len(frame)]
            for kind in set(frame_dtypes.values()):  # pandas would convert mixed numbers and booleans to objects.
                same = [index for index in native if frame_dtypes[index] == kind]
                part[:, [native[index] for index in same]] = frame[same].to_numpy()
            self._check_finite(part, columns, begin)
            begin += len(frame)
        return _downcast(result) if from_text else result

    def has_missing_values(self, columns: list[int]) -> bool:
        """Return whether any of the columns has a missing value."""
        wanted = set(columns)
        if not wanted <= set(self.columns) or any(self.texts[index].missing[1] for index in wanted & self.texts.keys()):
            return True
        floats = [index for index in columns if any(kinds[index].kind == "f" for kinds in self._dtypes)]
        return bool(floats) and any(np.isnan(frame[floats].to_numpy()).any() for frame in self.frames)

    def has_categories(self, index: int) -> bool:
        """Return whether a column contains categorical text.

        Dates, numbers with units and lists of numbers are not categorical.
        """
        if not self.is_text(index):
            return False
        texts = self.texts[index]
        non_numeric = [
            value for value, n in zip(texts.values, texts.numbers, strict=True) if n is None and not is_missing(value)
        ]
        return not all(is_date(value) or has_unit(value) or all(map(is_number, value.split())) for value in non_numeric)

    def factorize(self, index: int) -> tuple[list[str], npt.NDArray[np.int64]]:
        """Return the distinct values of a column as strings, with "" for missing values, and the code of each row."""
        values, codes = (
            (self.texts[index].values, self.texts[index].codes) if index in self.texts else self._factorize_raw(index)
        )
        values = [value if index in self.texts else value.removesuffix(".0") for value in values]
        merged, distinct = pd.factorize(
            np.array(["" if value.lower() in MISSING_LABELS else value for value in values], object)
        )
        return distinct.tolist(), merged[codes]

    def encode_features(self, columns: list[int], categorical: Container[int]) -> tuple[Array, CategoryNames]:
        """Return the given columns as one float array, with category codes for the `categorical` columns.

        Missing values become NaN.

        The second result maps the position of each categorical column to its category names. Raises `DataError` if
        another column contains text or an infinite value, or if a row is too short.
        """
        if self.has_missing_values(self.columns[-1:]):
            self.check_rows()
        x, categories = np.full((len(self), len(columns)), np.nan), dict[int, list[str]]()
        for position, index in enumerate(columns):
            if index in categorical:
                categories[position], x[:, position] = self.factorize(index)
            elif texts := self.texts.get(index):
                booleans = [_BOOLEANS.get(value.lower()) for value in texts.values]
                is_boolean = all(
                    n is not None or is_missing(value) for value, n in zip(texts.values, booleans, strict=True)
                )
                if texts.non_numeric[1] and not is_boolean:
                    self.check_numeric([index])
                x[:, position] = np.array(booleans if is_boolean else texts.numbers, np.float64)[texts.codes]
            elif index in self.columns:
                x[:, position] = np.concatenate([frame[index].to_numpy() for frame in self.frames])
        self._check_finite(np.where(np.isnan(x), 0, x), columns, 0)
        return x, categories

    def _check_finite(self, part: Array, columns: list[int], begin: int) -> None:
        if part.dtype.kind == "f" and not (finite := np.isfinite(part)).all():
            row, position = np.argwhere(~finite)[0]
            if np.isnan(part[row, position]):
                raise self._missing_value_error(columns[position], begin + int(row), int(np.isnan(part).sum()))
            raise DataError(
                f"Found an infinite value in {self.locate_row(begin + int(row))}, "
                f"{self.describe_column(columns[position])} of {self.path}. Correct it or remove that row."
            )

    def check_numeric(self, columns: list[int]) -> None:
        """Raise `DataError` if any of the columns contains non-numeric text or missing values."""
        text_columns = [index for index in columns if index in self.texts]
        for index in text_columns:
            texts = self.texts[index]
            row, count = texts.non_numeric
            value = texts.values[texts.codes[row]]
            if texts.is_mostly_text and not has_unit(value) and not is_number(value):
                several = len(parts := value.split()) > 1 and all(map(is_number, parts))
                remedy = _LIST_REMEDY if several else _DATE_REMEDY if is_date(value) else _TEXT_REMEDY
                shown = value if len(value) <= _MAX_SHOWN_CHARS else f"{value[:_MAX_SHOWN_CHARS]}…"
                raise DataError(
                    f"Found {'several numbers per cell' if several else 'text'} in {self.describe_column(index)} of "
                    f"{self.path} ('{shown}' in {self.locate_row(row)}). "
                    f"{'Split it' if several else 'Convert the column'} {remedy}"
                )
            if count:
                raise DataError(
                    f"Expected a number in {self.locate_row(row)}, {self.describe_column(index)} of {self.path}, but "
                    f"found '{value}'. {_remedy(value)}."
                )
        incomplete = [index for index in text_columns if self.texts[index].missing[1]]
        if incomplete:
            raise self._missing_value_error(
                incomplete[0],
                self.texts[incomplete[0]].missing[0],
                sum(self.texts[index].missing[1] for index in incomplete),
            )

    def _missing_value_error(self, index: int, row: int, count: int) -> DataError:
        value = self.texts[index].values[self.texts[index].codes[row]] if index in self.texts else ""
        shown = f" ('{value}')" if value else ""
        more = f", and {count - 1} more elsewhere" if count > 1 else ""
        return DataError(
            f"Found a missing value{shown} in {self.locate_row(row)}, {self.describe_column(index)} of "
            f"{self.path}{more}. Fill in the missing values or remove those rows."
        )


def table_from_frame(frame: pd.DataFrame) -> Table:
    """Convert a pandas DataFrame to a `Table`, ignoring its index."""
    names = None if isinstance(frame.columns, pd.RangeIndex) else tuple(map(str, frame.columns))
    columns = {
        index: column.to_numpy(None if isinstance(column.dtype, np.dtype) and column.dtype.kind in "biuf" else object)
        for index, (_, column) in enumerate(frame.items())
    }
    return Table(Path("the table"), [pd.DataFrame(columns)], names, "row {}".format, ".")


def _remedy(value: str) -> str:
    if has_unit(value):
        return "Remove the unit from every value in the column"
    if is_number(value):
        return "Use the same decimal mark throughout the table"
    return "Correct it or remove that row"


def _downcast(array: Array) -> Array:
    if array.dtype.kind != "i" or not array.size:
        return array
    minimum, maximum = array.min(), array.max()
    fitting = (kind for kind in _INTEGER_DTYPES if np.iinfo(kind).min <= minimum and maximum <= np.iinfo(kind).max)
    return array.astype(next(fitting, np.int64))
