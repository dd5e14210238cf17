"""Detection of the columns that a model must not learn from: row counters, IDs and copies of the labels."""

import re

import numpy as np
import pandas as pd

from anabranch.data.tables.roles import distinct_fraction, has_label_name, is_id_column, is_one_to_one
from anabranch.data.tables.table import Table
from anabranch.data.tensors import Array

_MIN_ROWS = 20  # In fewer rows, a numeric feature may be distinct or follow the labels by chance.
_MIN_OFFSET_ROWS = 100  # Fewer consecutive numbers that start above 1 may be a measurement, such as an age.
_YEARS = range(1500, 2101)
_SAMPLED_ROWS = 256  # Number of rows that rule out most columns of a wide table at once.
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


def find_label_copies(table: Table, columns: list[int], y: Array) -> list[int]:
    """Return those of `columns` that equal the targets `y`, or that have one value of their own for each class."""
    labels = pd.factorize(y)[0]
    parsed = [index for index in columns if table.is_parsed(index)]
    head = np.nan_to_num(_head(table, parsed))
    first_of_class = np.unique(labels[: len(head)], return_index=True)[1]
    follows = (head == head[first_of_class[labels[: len(head)]]]).all(axis=0)
    excluded = set(np.array(parsed, int)[~follows].tolist())
    return [index for index in columns if index not in excluded and _is_label_copy(table, index, y, labels)]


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
