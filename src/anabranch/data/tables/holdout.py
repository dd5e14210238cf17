"""The choice of a table's test rows, so that the test score is that of new examples."""

import zlib
from collections.abc import Sequence

import numpy as np
import torch
from pandas.util import hash_array
from torch import Tensor

from anabranch.data.examples import Examples
from anabranch.data.tables.columns import CategoryNames
from anabranch.data.tables.evidence import identifies_groups, number_rows
from anabranch.data.tables.roles import has_id_name
from anabranch.data.tables.schema import TableSchema
from anabranch.data.tensors import Array
from anabranch.errors import flag
from anabranch.utils.notices import notice

_MAX_COLUMNS, _MAX_ROWS = 200, 20_000  # that are examined for identifiers
_REMEDY = f"the test score may be too good. For an honest one, split the rows yourself and pass {flag('test_data')}."


def order_by_content(examples: Examples, categories: CategoryNames, seed: int) -> Tensor:
    """Return a random order of the rows that follows from their values and `seed`, and not from their positions.

    Equal rows are spread over it like any others. Editing a few rows leaves the rest in their order.
    """
    hashes = np.zeros(len(examples), np.uint64)
    for index, column in enumerate(examples.features.numpy().T):
        values = np.nan_to_num(column.astype(np.float64) + 0.0, nan=-np.inf)  # NaN and 0 each have several forms.
        if index in categories:  # Their codes depend on the other rows.
            values = np.array([zlib.crc32(ascii(name).encode()) for name in categories[index]])[values.astype(int)]
        hashes = hash_array(hashes ^ hash_array(values))
    labels = () if examples.labels is None else examples.labels.numpy().reshape(len(examples), -1).T
    rows = np.lexsort([*labels, hashes])
    hashes = hashes[rows]
    copies = (np.arange(len(rows)) - np.searchsorted(hashes, hashes)).astype(np.uint64)
    keys = hash_array(hashes ^ hash_array(copies ^ hash_array(np.array([seed % 2**64], np.uint64))))
    return torch.from_numpy(rows[np.argsort(keys, kind="stable")])


def choose_test_rows(examples: Examples, names: Sequence[str], order: Tensor, count: int) -> Tensor:
    """Return a mask of about `count` rows, the first in the random `order`, and warn if they are like training rows.

    Each class gets its share, and duplicates stay together unless rows are often equal by chance.
    """
    rows, x = len(examples), examples.features.numpy()
    y = np.zeros(rows) if examples.labels is None else examples.labels.numpy().reshape(rows, -1)[:, 0]
    distinct, by_chance = (_number_examples(x, y, shuffled=shuffled) for shuffled in (False, True))
    groups = distinct if by_chance.max() + 1 >= 0.95 * rows and distinct.max() >= 10 else np.arange(rows)
    classes = np.zeros(rows, np.int64) if examples.has_targets else np.unique(y, return_inverse=True)[1]
    ordered = order.numpy()[np.sort(np.unique(groups[order.numpy()], return_index=True)[1])]  # one row of each group
    sizes, chosen = np.bincount(groups), np.zeros(groups.max() + 1, bool)
    shares = np.bincount(classes) * count / rows
    quotas = shares.astype(np.int64)
    quotas[np.argsort(quotas - shares, kind="stable")[: count - quotas.sum()]] += 1
    by_class = groups[ordered[np.argsort(classes[ordered], kind="stable")]]
    for members, quota in zip(np.split(by_class, np.cumsum(np.bincount(classes[ordered]))[:-1]), quotas, strict=True):
        chosen[members[sizes[members].cumsum() - sizes[members] / 2 <= quota]] = True
    is_test = chosen[groups]
    if is_test.all() or not is_test.any():
        is_test = np.isin(np.arange(rows), order[:count].numpy())
    if (seen := _count_seen(distinct, is_test)) and distinct.max() < 0.8 * by_chance.max():
        notice(f"{seen:,} of the {is_test.sum():,} test rows also occur in the training set, so {_REMEDY}")
    elif examples.labels is not None:
        sample = np.sort(order.numpy()[np.sort(np.unique(distinct[order.numpy()], return_index=True)[1])][:_MAX_ROWS])
        _warn_of_identifier(x, y, names, sample, is_test, is_regression=examples.has_targets)
    return torch.from_numpy(is_test)


def warn_of_times(table: TableSchema) -> None:
    """Warn that random test rows lie between the training rows in time, if `table` has a column of dates or times."""
    if column := next((each for each in table.columns if each.type == "date"), None):
        notice(
            f"The test rows are drawn at random, so their '{column.title}' lies between those of the training rows. If "
            "the model is to predict later rows, the test score may be too good. For an honest one, pass the latest "
            f"rows as {flag('test_data')}."
        )


def _number_examples(x: Array, y: Array, *, shuffled: bool) -> Array:
    return number_rows(np.column_stack([number_rows(x, shuffled=shuffled), number_rows(y[:, None])]))


def _count_seen(values: Array, is_test: Array) -> int:
    return int(np.isin(values[is_test], values[~is_test]).sum())


def _warn_of_identifier(
    x: Array, y: Array, names: Sequence[str], sample: Array, is_test: Array, *, is_regression: bool
) -> None:
    """Warn if a column seems to name something that has several rows, such as a patient. `sample` has no duplicates."""
    columns = sorted(range(x.shape[1]), key=lambda index: not (names and has_id_name(names[index])))[:_MAX_COLUMNS]
    for index in columns:
        values, name = x[sample, index].astype(np.float64), names[index] if names else f"column {index + 1}"
        is_named = has_id_name(name) and 20 <= len(np.unique(values)) < 0.9 * len(values)
        if is_named or identifies_groups(values, y[sample], is_regression=is_regression):
            notice(
                f"{_count_seen(x[:, index], is_test):,} of the {is_test.sum():,} test rows share their '{name}' with "
                f"training rows. If rows with one value belong to one subject, such as a patient, {_REMEDY}"
            )
            return
