"""Recognition of the columns that tie rows together: one that names groups, such as patients, or one of dates."""

from typing import NamedTuple

import numpy as np

from anabranch.data.tensors import Array

_MIN_GROUPS = 20
_MAX_NAMED_SHARE = 0.9  # A column with more distinct values names the rows, and not groups of them.
_MAX_TREND = 0.3  # Fractions whose ranks correlate more strongly with the labels are measurements.
_MIN_DATES = 5
_MIN_ORDERED_STEPS = 0.95  # A log has a few late entries, and may hold several series one after another.


class SideColumn(NamedTuple):
    """A column of a table that is no feature, but may name groups or hold dates.

    Attributes:
        title: Name of the column.
        values: Numbers, seconds since 1970 or hashes of text, with NaN for missing values.
        is_date: Whether the values are dates.
    """

    title: str
    values: Array
    is_date: bool


def has_repeated_ids(values: Array) -> bool:
    """Return whether `values` are many different IDs, most of which occur in several rows."""
    present = values[~np.isnan(values)]
    return _MIN_GROUPS <= len(np.unique(present)) < _MAX_NAMED_SHARE * len(present)


def identifies_groups(values: Array, labels: Array, *, is_regression: bool) -> bool:
    """Return whether rows with equal `values` have nearly equal `labels`, and rows with neighboring ones do not.

    The rows must be in a random order. If they were sorted by their labels, ties would look alike in any column.
    """
    is_present = ~np.isnan(values)
    values, labels = values[is_present], labels[is_present]
    is_same = np.diff(np.sort(values)) == 0
    if min(is_same.sum(), (~is_same).sum()) < _MIN_GROUPS:
        return False
    if is_regression:
        labels = _rank(labels)  # Otherwise a few extreme targets would decide.

    def measure_gaps(ordered: Array) -> Array:
        return np.asarray(np.square(np.diff(ordered)) if is_regression else ordered[1:] != ordered[:-1], np.float64)

    gaps, by_chance = measure_gaps(labels[np.argsort(values, kind="stable")]), measure_gaps(labels).mean()
    within, between = gaps[is_same], gaps[~is_same]
    is_telling = is_regression or len(within) * by_chance >= _MIN_GROUPS / 2  # A rare class is often absent by chance.
    if not (is_telling and within.mean() < 0.2 * by_chance < 0.4 * between.mean()):
        return False
    # A total often gives away a part of it, such as a tip. A patient's weight gives away the label without exception.
    is_measurement = (values % 1 > 0).any() and abs(np.corrcoef(_rank(values), labels)[0, 1]) > _MAX_TREND
    return bool(not is_measurement or within.mean() < 0.01 * by_chance)


def _rank(values: Array) -> Array:
    """Return twice the rank of each of the `values`. Equal ones share their mean rank."""
    ordered = np.sort(values)
    return np.asarray(np.searchsorted(ordered, values) + np.searchsorted(ordered, values, "right"))


def is_in_order(dates: Array) -> bool:
    """Return whether the rows are sorted by these `dates`, from the earliest or from the latest."""
    present = dates[~np.isnan(dates)]
    steps = np.diff(present)
    rising, falling = np.count_nonzero(steps > 0), np.count_nonzero(steps < 0)
    is_sorted = max(rising, falling) >= _MIN_ORDERED_STEPS * (rising + falling)
    return bool(is_sorted and 2 * len(present) > len(dates) and len(np.unique(present)) >= _MIN_DATES)
