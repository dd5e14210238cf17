"""Inference of the type and the writing conventions of a table column from its values."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from itertools import islice
from typing import Literal

import numpy as np
import pandas as pd

from anabranch.data.formats.content import Schema
from anabranch.data.tables.cells import BOOLEANS, COMPACT, DURATION, MARKED, MONTH_FIRST, parse_cell
from anabranch.data.tables.dates import (
    find_day_orders,
    guess_day_first,
    has_open_order,
    parse_compact_date,
    parse_date,
    parse_duration,
    zone_name,
)
from anabranch.data.tables.numerals import (
    find_missing,
    infer_decimal_marks,
    is_currency,
    is_missing,
    is_number,
    parse_any_number,
    parse_number,
    remove_marks,
    split_unit,
)
from anabranch.data.tables.schema import ColumnSchema
from anabranch.data.tables.shapes import convert_dates, pick_shapes
from anabranch.data.tables.table import Table, shorten_cell
from anabranch.data.tensors import Array
from anabranch.errors import DataError, flag

Override = Literal["numeric", "categorical"] | None

PADDED = re.compile(r"0\d+")
MAX_PADDED_COLUMNS = 20  # If more columns have leading zeros, the file has numbers of a fixed width and not codes.
_FEW_VALUES = 20  # A column with at most this many distinct values may be categorical although most are numbers.
_MAX_PLACEHOLDERS = 3  # Number of distinct words, such as "unknown", that may fill any share of a numeric column.
_STRAY_SHARE, _RARE_SHARE = 0.05, 0.01  # Share of other words allowed among many, and among few, distinct numbers.
_ALWAYS_CATEGORIES = 12  # A column with at most this many distinct texts is never an identifier.
_SAMPLED_VALUES = 200  # Number of distinct cells that decide whether it is worth parsing all of them.
_BRACKET = re.compile(r"[<>≤≥]=? ?\d+|\d+ ?(?:\+|plus|(?:or |and )?(?:more|less|over))|\d+ ?[-–] ?\d+", re.IGNORECASE)
_PLAIN = re.compile(r"-?\d+(?:\.\d+)?(?:e[-+]?\d+)?", re.ASCII)
_GROUPED = re.compile(r"\d\.\d{3}(?!\d)")


class _CellCounts(Mapping[str, int]):
    """The number of rows of each text that is not missing. A long column of dates or amounts needs only the texts."""

    def __init__(self, values: list[str], codes: Array) -> None:
        self._values, self._codes, missing = values, codes, find_missing(values)
        self._texts = [value for value in values if value not in missing] if missing else values

    def __iter__(self) -> Iterator[str]:
        return iter(self._texts)

    def __len__(self) -> int:
        return len(self._texts)

    def __getitem__(self, text: str) -> int:
        return self._counts[text]

    @cached_property
    def _counts(self) -> dict[str, int]:
        counts = zip(self._values, np.bincount(self._codes).tolist(), strict=True)
        return {value: count for value, count in counts if not is_missing(value)}


class TypeInference:
    """Infers the types of the columns of one table, and collects notes about doubtful decisions in `notes`."""

    def __init__(self, table: Table, notes: list[str], schema: Schema | None = None) -> None:
        self.table, self.notes, self._schema = table, notes, schema or Schema()

    def infer(self, index: int, override: Override = None, *, is_target: bool = False) -> ColumnSchema:
        """Return the schema of a column, judging by its own values only. A target is numeric or categorical."""
        table, kind = self.table, self.table.kind(index)
        dtype = "bool" if kind == "b" and not is_target else table.dtypes[index] if table.dtypes else ""
        column = ColumnSchema(table.names[index] if table.names else "", index, "numeric", dtype=dtype)
        declared = index in table.originals and isinstance(table.originals[index].dtype, pd.CategoricalDtype)
        if override == "categorical" or (declared and not override):
            return self._categorical(replace(column, reason="as requested" if override else ""))
        if index not in table.columns or (table.dtypes and kind == "f" and np.isnan(table.numbers(index)).all()):
            return replace(column, type="ignored", reason="no values")
        if is_target and not override and (kind in "bM" or dtype == "bool"):
            return self._categorical(column)
        if kind == "m":
            return replace(column, unit=DURATION)
        if kind == "M" and not override:
            return replace(column, type="date", zone=zone_name(table.column(index).dt.tz))
        if not (override or is_target) and self.has_compact_dates(index):
            return replace(column, type="date", notation=COMPACT)
        if table.is_parsed(index):
            return replace(column, decimal=table.decimal or ".")
        cells = _CellCounts(*table.strings(index))
        if not cells and not any(table.factorize(index)[0]):
            return replace(column, type="ignored", reason="no values")
        return self._infer_text(column, cells, override, is_target=is_target)

    def _infer_text(
        self, column: ColumnSchema, cells: Mapping[str, int], override: Override, *, is_target: bool
    ) -> ColumnSchema:
        """Infer the type of a text column from `cells`, the number of rows of each text that is not missing."""
        if cells and all(text.lower() in BOOLEANS for text in cells):
            return self._categorical(column) if is_target and not override else replace(column, dtype="bool")
        codes = "" if override else self._describe_codes(column, cells, is_target=is_target)
        if not codes:
            examples = pick_shapes(list(cells)) or list(cells)
            may_be_marked = any(remove_marks(text) != text for text in examples)
            typed = self._as_marked(column, cells) if may_be_marked else None
            deciding = dict.fromkeys(examples, 1) if _are_alike_amounts(examples) else cells
            if typed := typed or self._as_numbers(column, deciding, forced=bool(override)):
                return typed
            if override:
                raise DataError(
                    f"Found no numbers in {self.table.describe_column(column.position)} of {self.table.path}. Remove "
                    f"it from {flag('numeric')}."
                )
            if not is_target and (typed := self._as_dates(column, cells, examples)):
                return typed
        if is_target and not codes:
            self._reject_mixed_target(column, cells)
        if not is_target and len(cells) > max(_ALWAYS_CATEGORIES, sum(cells.values()) // 2):
            self._reject_lists(column.position, cells)
            hint = f". If they are amounts, use {flag('numeric')}" if codes else ""
            return replace(column, type="identifier", reason=f"different text in most rows{hint}")
        return self._categorical(replace(column, reason=codes))

    def _categorical(self, column: ColumnSchema) -> ColumnSchema:
        values, codes = self.table.strings(column.position)
        share = float(np.mean(codes == values.index("None"))) if "None" in values else 0.0
        return replace(column, type="categorical", fragile_share=share)

    def _describe_codes(self, column: ColumnSchema, cells: Mapping[str, int], *, is_target: bool) -> str:
        """Return the reason why a column of digits holds codes and not amounts, or "" if there is none."""
        if not cells or not all(text.isascii() and text.isdecimal() for text in cells):
            return ""
        if any(map(PADDED.fullmatch, cells)) and (is_target or self._padded_columns <= MAX_PADDED_COLUMNS):
            return "codes with leading zeros"
        if is_target and len(cells) > max(_FEW_VALUES, sum(cells.values()) // 2):
            return ""  # These cannot be classes.
        # A placeholder such as "?" explains why pandas left the numbers as text. Otherwise the user chose that dtype.
        original = self.table.originals.get(column.position)
        texts = [None] if original is None else original.dropna().unique()
        return (
            "stored as text" if all(isinstance(text, str) and (text.isdecimal() or not text) for text in texts) else ""
        )

    @cached_property
    def _padded_columns(self) -> int:
        texts = (self.table.strings(index)[0] for index in self.table.columns if self.table.kind(index) == "O")
        return sum(any(map(PADDED.fullmatch, values)) for values in texts)

    def has_compact_dates(self, index: int) -> bool:
        """Return whether all cells are dates such as 20240131. Few other numbers of eight digits are valid dates."""
        first = str(next(frame for frame in self.table.frames if len(frame))[index].iloc[0]).strip()
        if not (is_missing(first) or parse_compact_date(first)):
            return False
        cells = [text for text in self.table.strings(index)[0] if not is_missing(text)]
        return len(cells) > 2 and all(map(parse_compact_date, cells))

    def _as_marked(self, column: ColumnSchema, cells: Mapping[str, int]) -> ColumnSchema | None:
        """Return the column as numeric if some of its amounts are written as (5), 5- or <5."""
        marked = [text for text in cells if remove_marks(text) != text]
        # Among a few integers, such cells are grades or age groups.
        if not marked or (len(cells) <= _FEW_VALUES and not any(re.search(r"\d[.,]\d", text) for text in cells)):
            return None
        plain = Counter[str]()
        for text, count in cells.items():
            plain[remove_marks(text)] += count
        if not (typed := self._as_numbers(column, plain, forced=False)):
            return None
        subject = f"{self.table.describe_column(column.position)} of {self.table.path}"
        self.notes.append(f"Reading cells such as '{marked[0]}' in {subject} as {remove_marks(marked[0])}")
        return replace(typed, notation=MARKED)

    def _as_numbers(self, column: ColumnSchema, cells: Mapping[str, int], *, forced: bool) -> ColumnSchema | None:
        """Return the column as numeric, or None if too many of its cells are not numbers."""
        if cells and self._table_mark != "," and all(map(_PLAIN.fullmatch, cells)):
            return column  # This shortcut serves the common case of a numeric column with missing values.
        sample = list(islice(cells, _SAMPLED_VALUES))
        if 2 * sum(parse_duration(text) is not None for text in sample) > len(sample):
            column = replace(column, unit=DURATION)
            return self._accept(column, cells, forced=forced)
        if not forced and not any(parse_any_number(split_unit(text)[0]) is not None for text in sample):
            return None
        amounts = {text: parts for text in cells if parse_any_number((parts := split_unit(text))[0]) is not None}
        if not amounts or not (forced or _has_few_strays(cells, [text for text in cells if text not in amounts])):
            return None
        units = Counter(unit for _, unit in amounts.values() if unit)
        unit = units.most_common(1)[0][0] if units else ""
        # Cells such as "2GB" and "512MB", or "12A" among house numbers, are names rather than amounts.
        has_bare = not (unit == "%" or is_currency(unit)) and 0 < units.total() < len(amounts)
        if (len(units) > 1 or has_bare) and not forced and len(cells) <= _FEW_VALUES:
            return None
        if has_bare and 2 * units.total() < len(amounts):
            amounts, unit = {text: parts for text, parts in amounts.items() if not parts[1]}, ""
            if not (forced or _has_few_strays(cells, [text for text in cells if text not in amounts])):
                return None
        digits = {text: parts[0] for text, parts in amounts.items()}
        decimal = self._infer_decimal_mark(column.position, digits, unit)
        grouped = decimal == "," and any(map(_GROUPED.search, digits.values()))
        column = replace(column, decimal=decimal, grouped=grouped, unit=unit)
        return self._with_missing_words(column, cells, [text for text in cells if text not in amounts])

    def _infer_decimal_mark(self, index: int, digits: dict[str, str], unit: str) -> str:
        """Return the decimal mark of a column, or of the table if the column's `digits` (by cell) allow both."""
        if self.table.dtypes is None and self._has_floats and not (self.table.decimal or unit):
            return "."  # A file has one decimal mark, so a cell with the other one is reported.
        if marks := infer_decimal_marks(digits.values()):
            return max(
                sorted(marks), key=lambda mark: sum(parse_number(text, mark) is not None for text in digits.values())
            )
        ambiguous = next((text for text, number in digits.items() if "," in number), None)
        if self._table_mark or ambiguous is None or is_currency(unit):  # Prices do not have three decimals.
            return self._table_mark or "."
        location = self._locate(index, ambiguous)
        raise DataError(
            f"The value '{ambiguous}' in {location} is ambiguous, because the comma could be a thousands separator or "
            f"a decimal mark. Write it as either {parse_number(digits[ambiguous], '.')} or "
            f"{parse_number(digits[ambiguous], ',')}."
        )

    @cached_property
    def _has_floats(self) -> bool:
        return any(self.table.kind(index) == "f" for index in self.table.columns)

    @cached_property
    def _table_mark(self) -> str:
        """The decimal mark that the numbers of the whole table prove, or "" if they prove none."""
        table = self.table
        if table.dtypes is None and (table.decimal or self._has_floats):
            return table.decimal or "."
        texts = (table.strings(index)[0] for index in table.columns if table.kind(index) == "O")
        marks = infer_decimal_marks(split_unit(text)[0] for values in texts for text in values[:_SAMPLED_VALUES])
        return "," if marks == {","} else "." if marks or table.dtypes is not None else ""

    def _as_dates(self, column: ColumnSchema, cells: Mapping[str, int], examples: list[str]) -> ColumnSchema | None:
        """Return the column as dates, or None if too many of its cells are not. `examples` has each of their shapes."""
        sample = [
            parse_date(text, day_first=True) or parse_date(text, day_first=False)
            for text in islice(cells, _SAMPLED_VALUES)
        ]
        dates = list(filter(None, sample))
        if 2 * len(dates) <= len(sample):
            return None
        orders, example = find_day_orders(cells if any(map(has_open_order, examples)) else ())
        day_first = min(orders) if orders else guess_day_first(example, self._table_mark if example else "")
        if orders == {False}:
            column = replace(column, notation=MONTH_FIRST)
        column = replace(column, type="date", day_first=day_first, zone=zone_name(dates[0].tzinfo))
        if (seconds := convert_dates(list(cells), examples, day_first=day_first)) is not None:
            self.table.seconds[column.position, day_first] = seconds
        accepted = self._accept(column, cells) if seconds is None else column
        if accepted and example and not orders:
            self.notes.append(
                f"The dates in {self.table.describe_column(column.position)} of {self.table.path}, such as "
                f"'{example}', are ambiguous and are read with the {'day' if day_first else 'month'} first. If that is "
                "wrong, write them as 2020-12-31"
            )
        return accepted

    def _accept(self, column: ColumnSchema, cells: Mapping[str, int], *, forced: bool = False) -> ColumnSchema | None:
        """Return a column of dates or times with its stray words as missing values, or None if it has too many."""
        other = replace(column, day_first=not column.day_first)  # Dates in the other order are errors, not words.
        strays = [text for text in cells if parse_cell(text, column) is None and parse_cell(text, other) is None]
        return self._with_missing_words(column, cells, strays) if forced or _has_few_strays(cells, strays) else None

    def _with_missing_words(self, column: ColumnSchema, cells: Mapping[str, int], strays: list[str]) -> ColumnSchema:
        if strays:
            location = self._locate(column.position, strays[0])
            others = sum(cells[text] for text in strays) - 1
            more = (
                f", like {others:,} more {'cells that are' if others > 1 else 'cell that is'} not"
                if others
                else ", because it is not"
            )
            self.notes.append(
                f"Treating '{shorten_cell(strays[0])}' in {location} as missing{more} "
                f"{'a date' if column.type == 'date' else 'a number'}. If the column has categories, use "
                f"{flag('categorical')}"
            )
        return replace(column, missing_words=tuple(strays))

    def _reject_mixed_target(self, column: ColumnSchema, cells: Mapping[str, int]) -> None:
        """Raise `DataError` if a target has too many words for a regression, and too many numbers to be classes."""
        words = [text for text in cells if parse_any_number(split_unit(text)[0]) is None]
        if words and len(cells) - len(words) > max(_FEW_VALUES, sum(cells.values()) // 4):
            raise DataError(
                f"Found '{shorten_cell(words[0])}' and other text among the numeric targets, in "
                f"{self._locate(column.position, words[0])}. Use {flag('numeric')} to drop those rows, or "
                f"{flag('categorical')} if the values are classes."
            )

    def _locate(self, index: int, text: str) -> str:
        """Describe the first cell of a column that contains `text`."""
        values, codes = self.table.strings(index)
        code = next(code for code, value in enumerate(values) if text in (value, remove_marks(value)))
        return self.table.describe_cell(index, int(np.argmax(codes == code)))

    def _reject_lists(self, index: int, cells: Mapping[str, int]) -> None:
        """Raise `DataError` if each cell has several numbers, which are features and not an identifier."""
        if all(len(parts := text.split()) > 1 and all(map(is_number, parts)) for text in cells):
            text, (values, codes) = next(iter(cells)), self.table.strings(index)
            raise DataError(
                f"Found several numbers per cell in {self.table.describe_column(index)} of {self.table.path} "
                f"('{shorten_cell(text)}' in {self.table.locate_row(int(np.argmax(codes == values.index(text))))}). "
                "Split it into one column per number, for example with table[column].str.split(expand=True) in "
                f"pandas, or exclude it with {flag('ignore')}."
            )


def _are_alike_amounts(texts: list[str]) -> bool:
    """Return whether all `texts` are numbers with one unit and one decimal mark, so that no majority must decide."""
    if any(parse_any_number(split_unit(text)[0]) is None for text in texts):
        return False
    amounts = list(map(split_unit, texts))
    return len({unit for _, unit in amounts}) == 1 and len(infer_decimal_marks(x for x, _ in amounts)) < 2


def _has_few_strays(cells: Mapping[str, int], strays: list[str]) -> bool:
    """Return whether the `strays` among a column's `cells` are mistakes or placeholders, and not categories."""
    if not strays:
        return True
    rows, stray_rows, distinct = sum(cells.values()), sum(cells[text] for text in strays), len(cells) - len(strays)
    if distinct > _FEW_VALUES:
        return len(strays) <= _MAX_PLACEHOLDERS or stray_rows <= _STRAY_SHARE * rows
    if 2 * stray_rows >= rows or any(map(_BRACKET.fullmatch, strays)):  # "3+" among 0, 1 and 2 is a category.
        return False
    rarely_repeat = 2 * distinct > rows - stray_rows and len(strays) == 1
    return rarely_repeat or stray_rows <= max(1, _RARE_SHARE * rows)
