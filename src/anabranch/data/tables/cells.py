"""Conversion of a table column to numbers or category codes, as its `ColumnSchema` prescribes."""

import re
from collections.abc import Sequence
from functools import partial

import numpy as np

from anabranch.data.tables.dates import parse_compact_date, parse_date, parse_duration, series_to_seconds, to_seconds
from anabranch.data.tables.hidden_categories import reveal_categories
from anabranch.data.tables.numerals import find_missing, parse_any_number, parse_number, remove_marks, split_unit
from anabranch.data.tables.schema import ColumnSchema
from anabranch.data.tables.shapes import convert_dates, convert_numbers, pick_shapes
from anabranch.data.tables.table import Factors, Table, merge_equal, shorten_cell
from anabranch.data.tensors import Array
from anabranch.errors import DataError

BOOLEANS = {"false": 0, "true": 1}
DURATION, MARKED, COMPACT, MONTH_FIRST = "duration", "marked", "compact", "month first"
_ZERO_FRACTION = re.compile(r"(-?\d+)\.0")


def parse_cell(text: str, column: ColumnSchema) -> float | int | None:
    """Return the value of a cell in a numeric or date column, or None if it has none."""
    if column.type == "date":
        date = parse_compact_date(text) if column.notation == COMPACT else None
        date = date or parse_date(text, day_first=column.day_first)
        return None if date is None else to_seconds(date, column.zone)
    if column.unit == DURATION:
        return parse_duration(text)
    text = remove_marks(text) if column.notation == MARKED else text
    if (number := parse_number(text, column.decimal)) is not None:
        return number
    digits, unit = split_unit(text)
    return parse_number(digits, column.decimal) if unit and unit == column.unit else BOOLEANS.get(text.lower())


def read_numbers(table: Table, index: int, column: ColumnSchema) -> Array:
    """Return a numeric or date column as int64 if it has only integers, and otherwise as floats with NaN if missing.

    Raises `DataError` for a cell that is neither valid nor known to stand for a missing value.
    """
    kind = table.kind(index)
    if kind == ("M" if column.type == "date" else "m"):
        return series_to_seconds(table.column(index), column.zone)
    if table.is_parsed(index) and column.type == "numeric":
        return table.numbers(index)
    values, codes = table.strings(index)
    missing = find_missing(values).union(reveal_categories(column.missing_words, values))
    texts = [value for value in values if value not in missing] if missing else values
    numbers = table.seconds.get((index, column.day_first)) if column.type == "date" else None
    if numbers is None or len(numbers) != len(texts):
        numbers = convert_cells(texts, column)
    if numbers is None:
        parsed = [parse_cell(text, column) for text in texts]
        if None in parsed:
            code = values.index(texts[parsed.index(None)])
            raise invalid_cell_error(table, index, int(np.argmax(codes == code)), values[code], column)
        all_integers = all(isinstance(number, int) and abs(number) < 2**63 for number in parsed)
        numbers = np.array(parsed, np.int64 if all_integers else np.float64)
    if len(texts) == len(values):
        return numbers[codes]
    with_missing = np.full(len(values), np.nan)
    with_missing[[value not in missing for value in values]] = numbers
    return with_missing[codes]


def convert_cells(texts: Sequence[str], column: ColumnSchema) -> Array | None:
    """Return the result of `parse_cell` for all `texts` at once, or None unless they are valid and written alike."""
    if column.type == "date":
        return convert_dates(texts, pick_shapes(texts) or (), day_first=column.day_first)
    return (
        None if column.unit == DURATION else convert_numbers(texts, column.decimal, partial(parse_cell, column=column))
    )


def invalid_cell_error(table: Table, index: int, row: int, text: str, column: ColumnSchema) -> DataError:
    """Return the error for the cell `text`, which does not follow the conventions of its `column`."""
    expected, remedy = "a date" if column.type == "date" else "a number", "Correct it or remove that row"
    digits, unit = split_unit(text)
    if column.type == "date" and parse_date(text, day_first=not column.day_first):
        expected = f"a date with the {'day' if column.day_first else 'month'} first"
        remedy = "Write all dates in the same order, or as 2020-12-31"
    elif column.unit == DURATION:
        expected = "a time such as 01:30:00"
    elif column.type == "numeric" and parse_any_number(digits) is not None:
        other_unit = unit not in ("", column.unit)
        remedy = "Use the same unit in the whole column" if other_unit else "Use the same decimal mark throughout"
    return DataError(
        f"Expected {expected} in {table.describe_cell(index, row)}, but found '{shorten_cell(text)}'. {remedy}."
    )


def read_categories(table: Table, index: int, *, unify_spaces: bool = False) -> Factors:
    """Return the categories of a feature column, with "" for missing values, and the code of each row."""
    values, codes = table.factorize(index)
    if unify_spaces:  # such as no-break spaces
        values, codes = merge_equal([" ".join(value.split()) for value in values], codes)
    # pandas writes the integers of a column as floats as soon as one is missing.
    if all(_ZERO_FRACTION.fullmatch(value) for value in values if value):
        return merge_equal([value.removesuffix(".0") for value in values], codes)
    return values, codes
