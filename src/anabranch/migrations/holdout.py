"""The test rows of a table in stored runs whose `holdout` is "stratified" (0.3 to 0.5) or "content" (0.6 to 0.8)."""

import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd
from pandas.util import hash_array

Array = npt.NDArray[Any]


def order_by_content(x: Array, labels: Array | None, categories: Mapping[int, Sequence[str]], seed: int) -> Array:
    """Return a random order of the rows `x` that follows from their values and `seed`, and not from their positions."""
    hashes = np.zeros(len(x), np.uint64)
    for index, column in enumerate(x.T):
        values = np.nan_to_num(column.astype(np.float64) + 0.0, nan=-np.inf)  # NaN and 0 each have several forms.
        if index in categories:  # Their codes depend on the other rows.
            values = np.array([zlib.crc32(ascii(name).encode()) for name in categories[index]])[values.astype(int)]
        hashes = hash_array(hashes ^ hash_array(values))
    rows = np.lexsort([*(() if labels is None else labels.reshape(len(x), -1).T), hashes])
    hashes = hashes[rows]
    copies = (np.arange(len(rows)) - np.searchsorted(hashes, hashes)).astype(np.uint64)
    keys = hash_array(hashes ^ hash_array(copies ^ hash_array(np.array([seed % 2**64], np.uint64))))
    return np.asarray(rows[np.argsort(keys, kind="stable")])


def choose_test_rows(x: Array, labels: Array | None, order: Array, count: int, *, has_targets: bool) -> Array:
    """Return a mask of about `count` of the rows `x`, the first in the random `order`.

    Each class gets its share, and duplicates stay together unless rows are often equal by chance.
    """
    rows = len(x)
    y = np.zeros(rows) if labels is None else labels.reshape(rows, -1)[:, 0]
    distinct, by_chance = (_number_examples(x, y, shuffled=shuffled) for shuffled in (False, True))
    groups = distinct if by_chance.max() + 1 >= 0.95 * rows and distinct.max() >= 10 else np.arange(rows)
    classes = np.zeros(rows, np.int64) if has_targets else np.unique(y, return_inverse=True)[1]
    ordered = order[np.sort(np.unique(groups[order], return_index=True)[1])]  # one row of each group
    sizes, chosen = np.bincount(groups), np.zeros(groups.max() + 1, bool)
    shares = np.bincount(classes) * count / rows
    quotas = shares.astype(np.int64)
    quotas[np.argsort(quotas - shares, kind="stable")[: count - quotas.sum()]] += 1
    by_class = groups[ordered[np.argsort(classes[ordered], kind="stable")]]
    for members, quota in zip(np.split(by_class, np.cumsum(np.bincount(classes[ordered]))[:-1]), quotas, strict=True):
        chosen[members[sizes[members].cumsum() - sizes[members] / 2 <= quota]] = True
    is_test = chosen[groups]
    return np.isin(np.arange(rows), order[:count]) if is_test.all() or not is_test.any() else is_test


def _number_examples(x: Array, y: Array, *, shuffled: bool) -> Array:
    return _number_rows(np.column_stack([_number_rows(x, shuffled=shuffled), _number_rows(y[:, None])]))


def _number_rows(columns: Array, *, shuffled: bool = False) -> Array:
    """Return a number from 0 for each row of `columns`, which equal rows share.

    `shuffled` first permutes each column on its own, which shows how many rows are equal by chance.
    """
    hashes, rng = np.zeros(len(columns), np.uint64), np.random.default_rng(0)
    for column in columns.T:
        values = np.ascontiguousarray(rng.permutation(column) if shuffled else column)
        hashes = hashes * np.uint64(1_000_003) ^ hash_array(values)
    return np.asarray(pd.factorize(hashes)[0])
