"""Numbers to predict in place of classes, and weights of examples."""

from typing import Literal

import numpy as np
import torch
from torch import Tensor

from anabranch.data.lazy.samples import array_of
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.notices import notice

Problem = Literal["auto", "classification", "regression"]
"""What labels are. auto: a regression's if they have decimals, or are many different whole numbers."""

_MOST_CLASSES = 20  # of whole numbers, under auto
_FAULTY = 0.1  # of all labels: with fewer decimals they are classes, some of them wrong


def is_regression(y: Array | None, problem: Problem | None, what: str) -> bool:
    """Whether the labels `y` are amounts; a guess is said. Without a `problem` only decimals are.

    Raises:
        DataError: they are to be, but are no numbers.
    """
    if y is None or y.dtype.kind not in "biuf" or not y.size:
        if problem == "regression":
            odd = [] if y is None else [text for text in map(str, y.flat) if text.strip("+-.,0123456789")]
            found = f"has the target '{odd[0]}'" if odd else "has no targets"
            raise DataError(f"{what} {found}, but a regression needs numbers: name their column by {flag('target')}.")
        return False
    if problem in ("classification", "regression"):
        return problem == "regression"
    different = len(np.unique(y))
    decimals = y.dtype.kind == "f" and different > 2 and np.mean(np.isfinite(y) & (y != np.round(y))) > _FAULTY
    if not (decimals or (problem == "auto" and different > _MOST_CLASSES)):
        return False
    if not decimals:
        notice(
            f"the {different:,} different whole numbers of {what} are taken for a regression: if they are classes, "
            "give the option problem as classification."
        )
    return True


def weight_tensor(weights: object, examples: int) -> Tensor:
    """[examples] float64.

    Raises:
        UsageError: they are no such weights.
    """
    try:
        values = torch.tensor(np.array(array_of(weights), np.float64))
    except (TypeError, ValueError):
        values = torch.empty(0)
    if values.shape != (examples,) or not bool(((values >= 0) & values.isfinite()).all() and values.any()):
        raise UsageError(
            f"{flag('sample_weight')} needs a number for each of the {examples:,} examples: give weights that are not "
            "negative, nor all zero."
        )
    return values
