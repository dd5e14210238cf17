"""Checks on a table's values: whether a column predicts the target, and whether rows repeat or belong together."""

import numpy as np
import pandas as pd

from anabranch.data.tensors import Array

_SIGNIFICANT = 2.5  # standard deviations
_MIN_GROUPS = 20


def _measure_gaps(labels: Array, others: Array, *, is_regression: bool) -> Array:
    return np.asarray(np.square(labels - others) if is_regression else labels != others, np.float64)


def is_related(values: Array, labels: Array, *, is_regression: bool) -> bool:
    """Return whether the `labels` have a trend in the distinct `values`, or are similar where those are close."""
    ordered = labels[np.argsort(values, kind="stable")]
    series = [pd.Series(ordered).rank()] if is_regression else [ordered == k for k in np.unique(ordered)[-10:]]
    position = np.linspace(-(3**0.5), 3**0.5, len(ordered))
    for each in (np.asarray(x, np.float64) for x in series):
        z = (each - each.mean()) / (each.std() or 1.0)
        if max(abs(z @ position), z[1:] @ z[:-1]) > _SIGNIFICANT * np.sqrt(len(z)):
            return True
    return False


def identifies_groups(values: Array, labels: Array, *, is_regression: bool) -> bool:
    """Return whether rows with equal `values` have nearly equal `labels`, and rows with neighboring ones do not."""
    # Ties are shuffled. In a file that is sorted by its labels, they would look alike in any column.
    order = np.lexsort((np.random.default_rng(0).permutation(len(values)), values))
    gaps, is_same = (
        _measure_gaps(labels[order][1:], labels[order][:-1], is_regression=is_regression),
        np.diff(values[order]) == 0,
    )
    if min(is_same.sum(), (~is_same).sum()) < _MIN_GROUPS:
        return False
    by_chance = _measure_gaps(labels, np.random.default_rng(0).permutation(labels), is_regression=is_regression).mean()
    within, between = gaps[is_same], gaps[~is_same]
    is_telling = is_regression or len(within) * by_chance >= _MIN_GROUPS / 2  # A rare class is often absent by chance.
    return bool(is_telling and within.mean() < 0.2 * by_chance < 0.4 * between.mean())


def number_rows(columns: Array, *, shuffled: bool = False) -> Array:
    """Return a number from 0 for each row of `columns`, which equal rows share.

    `shuffled` first permutes each column on its own, which shows how many rows are equal by chance.
    """
    hashes, rng = np.zeros(len(columns), np.uint64), np.random.default_rng(0)
    for column in columns.T:
        values = np.ascontiguousarray(rng.permutation(column) if shuffled else column)
        hashes = hashes * np.uint64(1_000_003) ^ pd.util.hash_array(values)
    return np.asarray(pd.factorize(hashes)[0])
