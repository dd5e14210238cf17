"""The cells of a table whose columns have no types."""

from collections.abc import Container, Iterable
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import numpy.typing as npt

from anabranch.data.tables.encoding import CategoryNames
from anabranch.data.tables.numerals import (
    MISSING_LABELS,
    has_unit,
    infer_decimal_marks,
    is_date,
    is_missing,
    is_number,
    parse_number,
)
from anabranch.data.tables.table import Factors, Table, shorten_cell
from anabranch.data.tensors import Array
from anabranch.errors import DataError, flag

_DATE_REMEDY = f"to numbers, such as the month or the days since the first date, or exclude it with {flag('ignore')}."
_LIST_REMEDY = "into one column per number, for example with table[column].str.split(expand=True) in pandas."
_TEXT_REMEDY = (
    f"to numbers (see pandas.get_dummies), remove it, or select it with {flag('labels')} if it contains the labels."
)
_BOOLEANS = {"false": 0, "true": 1}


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


class UntypedTable(Table):
    """A table in which all text is parsed with one decimal mark, and a column is either mostly text or numeric.

    Attributes:
        texts: Columns that pandas did not parse as numbers, by index.
    """

    def __init__(self, table: Table) -> None:
        vars(self).update(vars(table))  # The rows are shared, so that `pack` frees them.
        raw = {index: table.strings(index) for index in table.columns if not table.is_parsed(index)}
        decimal = self.decimal or self._infer_decimal_mark(raw)
        self.texts = {
            index: TextColumn(values, [parse_number(value, decimal) for value in values], codes)
            for index, (values, codes) in raw.items()
        }

    def _infer_decimal_mark(self, raw: dict[int, Factors]) -> str:
        """Infer the decimal mark of the table, raising `DataError` if a value such as "1,234" remains ambiguous."""
        if any(self.kind(index) == "f" for index in range(self.width)):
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

    def is_text(self, index: int) -> bool:
        """Return whether a column contains mostly non-numeric text."""
        return index in self.texts and self.texts[index].is_mostly_text

    def values(self, index: int) -> Array:
        """Return one column as an array of numbers or strings, for use as labels. Missing values raise `DataError`."""
        texts = self.texts.get(index)
        if texts is None:
            array = self.numbers(index)
            self.check_finite(array[:, None], [index])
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
        """Return the numeric `columns` as one feature matrix of the smallest dtype that fits, emptying the table."""
        self.check_numeric(columns)
        return self.pack(columns, {index: self.texts[index].to_numbers() for index in columns if index in self.texts})

    def has_missing_values(self, columns: list[int]) -> bool:
        """Return whether any of the columns has a missing value."""
        wanted = set(columns)
        if not wanted <= set(self.columns) or any(self.texts[index].missing[1] for index in wanted & self.texts.keys()):
            return True
        return self.has_nan(columns)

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
                x[:, position] = self.numbers(index)
        self.check_finite(x, columns, allow_missing=True)
        return x, categories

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
                raise DataError(
                    f"Found {'several numbers per cell' if several else 'text'} in {self.describe_column(index)} of "
                    f"{self.path} ('{shorten_cell(value)}' in {self.locate_row(row)}). "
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
        return self.missing_value_error(index, row, count, value)


def _remedy(value: str) -> str:
    if has_unit(value):
        return "Remove the unit from every value in the column"
    if is_number(value):
        return "Use the same decimal mark throughout the table"
    return "Correct it or remove that row"
