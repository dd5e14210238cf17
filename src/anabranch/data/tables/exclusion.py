"""Detection of what a model must not learn from: row counters, IDs, copies of the labels and a row of totals."""

import re
from functools import partial

import numpy as np
import pandas as pd

from anabranch.data.tables.evidence import is_related
from anabranch.data.tables.numerals import find_missing, parse_any_number, remove_marks, split_unit
from anabranch.data.tables.roles import distinct_fraction, has_label_name, is_id_column, is_one_to_one
from anabranch.data.tables.shapes import convert_numbers
from anabranch.data.tables.table import Table
from anabranch.data.tensors import Array

_MIN_ROWS = 20  # In fewer rows, a numeric feature may be distinct or follow the labels by chance.
_MIN_OFFSET_ROWS = 100  # Fewer consecutive numbers that start above 1 may be a measurement, such as an age.
_YEARS = range(1500, 2101)
_SAMPLED_ROWS = 256  # Number of rows that rule out most columns of a wide table at once.
_MIN_SUMMED_ROWS = 5
_MAX_ROUNDING = 0.01
_TOTAL = re.compile(r"\W*(?:grand )?(?:total|sum|gesamt)", re.IGNORECASE)
_KEY_NAME = re.compile(r"(?:.*[ _.-])?(?:no|nr|number|key|code|uuid)\.?|.*id", re.IGNORECASE)
_NOT_KEY_NAME = re.compile(r".*(?:paid|bid|acid|oid|lipid|liquid|fluid|solid|humid|grid|valid)", re.IGNORECASE)


def find_identifiers(table: Table, columns: list[int]) -> list[int]:
    """Return those of `columns` that number the rows or hold a different ID in each."""
    parsed = [index for index in columns if table.is_parsed(index)]
    head = np.sort(_head(table, parsed), axis=0)
    distinct = (head == np.round(head)).all(axis=0) & (head[1:] != head[:-1]).all(axis=0)
    # The only feature of a table is what the user wants to learn from, even if it is evenly spaced.
    candidates = set(np.array(parsed, int)[distinct].tolist()) if len(columns) > 1 and len(table) >= _MIN_ROWS else ()
    return [index for index in columns if is_id_column(table, index) or (index in candidates and _is_key(table, index))]


def _is_key(table: Table, index: int) -> bool:
    """Return whether a column has distinct integers that fill most of their range, or that are named like a key.

    Measurements that are so dense repeat. The order is irrelevant, because rows are often shuffled or filtered.
    """
    values, name = table.numbers(index), table.names[index].strip() if table.names else ""
    if distinct_fraction(table, index) < 1:
        return False
    if _KEY_NAME.fullmatch(name) and not _NOT_KEY_NAME.fullmatch(name):
        return True
    low, high = int(values.min()), int(values.max())
    if low < 0 or (low in _YEARS and high in _YEARS) or high - low >= 2 * len(values):
        return False
    return low <= 1 or len(values) >= _MIN_OFFSET_ROWS


def check_identifiers(
    table: Table, columns: list[int], y: Array, *, is_regression: bool
) -> tuple[list[int], list[int]]:
    """Return those of `columns` that look like IDs: first those to drop, and then those that predict the targets `y`.

    One that predicts them only because the rows are sorted by class is dropped too.
    """
    suspects = {*find_identifiers(table, columns), *filter(partial(_is_counter, table), columns if columns[1:] else ())}
    labels, useful = y.astype(np.float64) if is_regression else pd.factorize(y)[0], []
    is_sorted = not is_regression and np.count_nonzero(np.diff(labels)) == labels.max()
    for index in filter(table.is_parsed, sorted(suspects)):
        values = table.numbers(index).astype(np.float64)
        follows_rows = abs(np.sign(np.nan_to_num(np.diff(values))).mean()) > 0.9
        if not (is_sorted and follows_rows) and is_related(values, labels, is_regression=is_regression):
            useful.append(index)
    return sorted(suspects - set(useful)), [index for index in useful if _is_counter(table, index)]


def _is_counter(table: Table, index: int) -> bool:
    """Return whether nearly all values are distinct integers, which fill most of their range."""
    if len(table) < _MIN_ROWS or not table.is_parsed(index):
        return False
    head = next(frame for frame in table.frames if len(frame))[index].to_numpy()[:_SAMPLED_ROWS]
    if len(np.unique(head)) < 0.8 * len(head) or distinct_fraction(table, index) < 0.95:
        return False
    values = table.numbers(index).astype(np.float64)
    return bool(np.nanmax(values) - np.nanmin(values) < 2 * len(values))


def has_totals(table: Table) -> bool:
    """Return whether the last row holds the sums of two columns, or that of one and a word such as "Total"."""
    if len(table) < _MIN_SUMMED_ROWS:
        return False
    last = next(frame for frame in reversed(table.frames) if len(frame)).tail(2).to_dict("list")
    signs = any(_TOTAL.match(str(cells[-1])) for cells in last.values())
    sums = 0
    for index, cells in last.items():
        *before, total = map(_to_amount, cells)
        if abs(total) > max(map(abs, np.nan_to_num(before)), default=0):
            sums += _ends_with_sum(table, index)
    return bool(sums and sums + signs > 1)


def _ends_with_sum(table: Table, index: int) -> bool:
    if table.is_parsed(index):
        values = table.numbers(index).astype(np.float64)
    else:
        texts, codes = table.strings(index)
        values, missing = np.full(len(texts), np.nan), find_missing(texts)
        present = [text for text in texts if text not in missing]
        amounts = convert_numbers(present, ".", _parse_amount)
        values[[text not in missing for text in texts]] = list(map(_to_amount, present)) if amounts is None else amounts
        values = values[codes]
    total, others = values[-1], np.nan_to_num(values[:-1])
    has_fractions = (np.floor(values) < values).any()
    rounding = 0.005 * np.sqrt(len(others)) if has_fractions else 0.0  # of cells shown with two decimals
    rounding = min(rounding, _MAX_ROUNDING * abs(total))  # Small fractions would all pass for a total.
    return bool(np.count_nonzero(others) > 2 and abs(total - others.sum()) <= rounding + 1e-9 * abs(total))


def _parse_amount(text: str) -> float | None:
    return parse_any_number(split_unit(remove_marks(text))[0])


def _to_amount(cell: object) -> float:
    number = _parse_amount(str(cell).strip())
    return np.nan if number is None else float(number)


def find_label_copies(table: Table, columns: list[int], y: Array, *, is_regression: bool = False) -> list[int]:
    """Return those of `columns` that equal the targets `y`, or that have one value of their own for each class."""
    labels = pd.factorize(y)[0]
    parsed = [index for index in columns if table.is_parsed(index)]
    head = np.nan_to_num(_head(table, parsed))
    first_of_class = np.unique(labels[: len(head)], return_index=True)[1]
    follows = (head == head[first_of_class[labels[: len(head)]]]).all(axis=0)
    excluded = set(np.array(parsed, int)[~follows].tolist())
    copies = [index for index in columns if index not in excluded and _is_label_copy(table, index, y, labels)]
    if is_regression:  # A column that determines an amount is its cause.
        return [index for index in copies if table.is_parsed(index) and np.array_equal(table.numbers(index), y)]
    return copies


def _is_label_copy(table: Table, index: int, y: Array, labels: Array) -> bool:
    if not table.is_parsed(index):
        return is_one_to_one(table.strings(index)[1], labels)
    if len(table) < _MIN_ROWS and not has_label_name(table, index):
        return False
    values = table.numbers(index)
    is_equal = y.dtype.kind in "iuf" and labels.any() and np.array_equal(values, y)
    return is_equal or is_one_to_one(pd.factorize(values, use_na_sentinel=False)[0], labels)


def _head(table: Table, columns: list[int]) -> Array:
    frame = next(frame for frame in table.frames if len(frame))
    return np.asarray(frame.head(_SAMPLED_ROWS)[columns].to_numpy(np.float64))
