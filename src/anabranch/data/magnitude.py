"""Warnings about data that would train poorly, such as unscaled inputs or targets and suspicious labels.

The module also computes the statistics behind these warnings.
"""

from typing import Protocol

import torch
from torch import Tensor

from anabranch.data.dataset import Dataset
from anabranch.types import Batch
from anabranch.utils.notices import notice

MAX_INPUT_RMS = 2.0  # Standardized inputs have a root mean square of 1, and images in [0, 1] have less.
_MAX_TARGET_RMS = 100.0  # Larger targets need weights so large that the updates overshoot.
_UNIT_INTERVAL_SLACK = 0.1  # Values scaled by the range of other examples can lie slightly outside [0, 1].
_SAMPLE_ROWS = 100  # No more than a minibatch, because sparse rows are converted to dense.


class Rows(Protocol):
    """Protocol for examples that can be read by index."""

    def __len__(self) -> int: ...

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """Return the batch of examples selected by the int64 tensor `index`."""
        ...


def warn_large_inputs(rows: Rows, name: str, remedy: str, *, binary: bool = False) -> None:
    """Warn if the inputs are so large that updates at the default learning rates overshoot.

    With `binary` visible units, also warn if inputs lie clearly outside [0, 1], as standardized inputs do. `remedy` is
    the advice that ends the warning.
    """
    x = _sample_features(rows)
    if x is None:
        return
    low, high = (float(value) for value in torch.aminmax(x))
    if float(x.double().square().mean().sqrt()) > MAX_INPUT_RMS:
        notice(f"The values of {name} range from {low:g} to {high:g}, which is too large to train well: {remedy}.")
    elif binary and (low < -_UNIT_INTERVAL_SLACK or high > 1 + _UNIT_INTERVAL_SLACK):
        notice(f"The values of {name} range from {low:g} to {high:g}, but binary units require [0, 1]: {remedy}.")


def mean_feature_variance(rows: Rows) -> float:
    """Estimate the mean variance of the features from a sample of `rows`.

    Return 1 for integer features, such as token IDs.
    """
    x = _sample_features(rows)
    return 1.0 if x is None else float(x.double().var(0, correction=0).mean())


def squared_mean_norm(rows: Rows) -> float:
    """Estimate the squared norm of the mean feature vector from a sample of `rows`.

    Return 0 for integer features, such as token IDs.
    """
    x = _sample_features(rows)
    return 0.0 if x is None else float(x.double().flatten(1).mean(0).square().sum())


def _sample_features(rows: Rows) -> Tensor | None:
    """Return the features of a small sample of `rows`, or None for integer features such as token IDs."""
    if getattr(rows, "ids", None):
        return None
    x = rows.take(sample_rows(rows), torch.float32).x
    if not (x.is_floating_point() and x.numel()):
        return None
    return x if x.ndim > 1 else x.reshape(-1, 1)  # A collate function may return any shape.


def sample_rows(rows: Rows) -> Tensor:
    """Return the indices of up to 100 evenly spaced examples, or of the first examples of a stream."""
    count = min(_SAMPLE_ROWS, len(rows))
    last = count if getattr(rows, "is_stream", False) else len(rows)  # a stream would have to be read to its end
    return torch.linspace(0, last - 1, count, dtype=torch.float64).long()


def warn_large_targets(targets: Tensor, name: str) -> None:
    """Warn if the regression `targets` are so large that training is likely to stall or diverge."""
    if targets.is_floating_point() and float(targets.double().square().mean().sqrt()) > _MAX_TARGET_RMS:
        low, high = (float(value) for value in torch.aminmax(targets))
        notice(
            f"The targets of {name} range from {low:g} to {high:g}, which is too large for the default learning rates. "
            "Standardize them: subtract their mean and divide by their standard deviation."
        )


_MAX_LISTED_CLASSES = 5
_FEW_CLASSES = 20  # Up to this many distinct labels always count as classes.
_MAX_TABLE_CLASSES = 100  # A table with more distinct labels looks like a regression, however many rows it has.
_MIN_ROWS_PER_CLASS = 5  # With fewer rows per distinct label, the data look like a regression.


def warn_unseen_classes(dataset: Dataset) -> None:
    """Warn if the test set contains classes that do not occur in the training set."""
    train_labels, test_labels = dataset.train.labels, dataset.test.labels
    if not dataset.classes or train_labels is None or test_labels is None:
        return
    counts = [torch.bincount(labels, minlength=dataset.classes) for labels in (train_labels, test_labels)]
    absent = ((counts[0] == 0) & (counts[1] > 0)).nonzero().view(-1).tolist()
    if absent:
        names = ", ".join(f"'{dataset.class_names[number]}'" for number in absent[:_MAX_LISTED_CLASSES])
        more = f" and {len(absent) - _MAX_LISTED_CLASSES} more" if len(absent) > _MAX_LISTED_CLASSES else ""
        notice(
            f"The test set of {dataset.name} has classes that are not in the training set: {names}{more}. Add "
            "training examples of these classes, or remove them from the test set."
        )


def warn_if_regression(dataset: Dataset) -> bool:
    """Warn if integer class labels look like regression targets, and return whether a warning was issued."""
    train_labels, test_labels = dataset.train.labels, dataset.test.labels
    if not dataset.classes or train_labels is None or test_labels is None:
        return False
    if any(not name.lstrip("-").isdecimal() for name in dataset.class_names):
        return False
    rows, distinct = (
        len(train_labels) + len(test_labels),
        int(torch.bincount(torch.cat([train_labels, test_labels])).count_nonzero()),
    )
    is_table = dataset.preparation is not None and dataset.preparation.kind == "table"
    if distinct <= _FEW_CLASSES or (
        _MIN_ROWS_PER_CLASS * distinct <= rows and not (is_table and distinct > _MAX_TABLE_CLASSES)
    ):
        return False
    notice(
        f"The {rows:,} rows of {dataset.name} have {distinct:,} distinct integer labels. This looks like a "
        "regression, but each value is treated as a class. Set the problem option to regression, or use the labels "
        "option to select the column or array that holds the classes."
    )
    return True
