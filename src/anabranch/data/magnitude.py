"""How large a network's inputs and targets are, for large ones keep it from learning without any error."""

from typing import Protocol

import torch
from torch import Tensor

from anabranch.data.dataset import Dataset
from anabranch.types import Batch
from anabranch.utils.notices import notice

LEARNABLE = 2.0  # root mean square: standardised inputs have 1, and pictures of [0, 1] less
_TARGETS = 100.0  # likewise: weights that must grow so far make steps too long on the way
_BESIDE = 0.1  # by which a few probabilities may be out of [0, 1]: those scaled by the range of other examples are
_ROWS = 100  # looked at, spread evenly: no more than a minibatch, for sparse rows are made dense


class Rows(Protocol):
    """Examples that are read by their numbers."""

    def __len__(self) -> int: ...

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """The examples at `index` [batch] int64."""
        ...


def tell_large_inputs(rows: Rows, name: str, remedy: str, *, binary: bool = False) -> None:
    """A notice if a network would hardly learn from `rows`: at the usual rates its first steps are too long by far.

    With `binary` visible units also if they are no probabilities, nor nearly: there standardised inputs do harm, too.
    """
    x = _magnitudes(rows)
    if x is None:
        return
    low, high = (float(value) for value in torch.aminmax(x))
    if float(x.double().square().mean().sqrt()) > LEARNABLE:
        notice(f"{name} runs from {low:g} to {high:g}, where a network hardly learns: {remedy}.")
    elif binary and (low < -_BESIDE or high > 1 + _BESIDE):
        notice(f"{name} runs from {low:g} to {high:g}, but binary units take values in [0, 1]: {remedy}.")


def variance_of(rows: Rows) -> float:
    """Of the columns of `rows`, on average; 1 of what are no numbers."""
    x = _magnitudes(rows)
    return 1.0 if x is None else float(x.double().var(0, correction=0).mean())


def offset_of(rows: Rows) -> float:
    """The squared length of the mean of `rows`; 0 of what are no numbers."""
    x = _magnitudes(rows)
    return 0.0 if x is None else float(x.double().flatten(1).mean(0).square().sum())


def _magnitudes(rows: Rows) -> Tensor | None:
    """Read the features of a few examples. Return None for ids, whose size means nothing."""
    if getattr(rows, "ids", None):
        return None
    x = rows.take(sample_rows(rows), torch.float32).x
    return x if x.is_floating_point() else None


def sample_rows(rows: Rows) -> Tensor:
    """Return the indices of a few examples, spread evenly."""
    count = min(_ROWS, len(rows))
    last = count if getattr(rows, "in_turn", False) else len(rows)  # a stream would have to be read to its end
    return torch.linspace(0, last - 1, count, dtype=torch.float64).long()


def tell_large_targets(targets: Tensor, name: str) -> None:
    """A notice if a regression on `targets` [n, …] will hardly find them, or diverge."""
    if targets.is_floating_point() and float(targets.double().square().mean().sqrt()) > _TARGETS:
        low, high = (float(value) for value in torch.aminmax(targets))
        notice(
            f"the targets of {name} run from {low:g} to {high:g}, which a network hardly reaches at the usual rates: "
            "divide them by their standard deviation first, and take off their mean."
        )


_MOST = 5  # that the sentence names
_FEW = 20  # classes, of which nobody takes numbers for amounts
_MANY = 100  # classes of a table, which are amounts, however many rows have each
_LOOKED_AT = 5  # for each class, or these are amounts


def tell_absent_classes(dataset: Dataset) -> None:
    """A notice if the test part asks for classes that the training part has not got."""
    learnt, asked = dataset.train.labels, dataset.test.labels
    if not dataset.classes or learnt is None or asked is None:
        return
    counts = [torch.bincount(labels, minlength=dataset.classes) for labels in (learnt, asked)]
    absent = ((counts[0] == 0) & (counts[1] > 0)).nonzero().view(-1).tolist()
    if absent:
        names = ", ".join(f"'{dataset.class_names[number]}'" for number in absent[:_MOST])
        more = f" and {len(absent) - _MOST} more" if len(absent) > _MOST else ""
        notice(
            f"{dataset.name} has {names}{more} in its test part alone, which nothing can learn: add training examples "
            "of that, or leave it out."
        )


def tell_regression(dataset: Dataset) -> bool:
    """A notice if the classes are so many different numbers that these are amounts; whether there was one."""
    learnt, asked = dataset.train.labels, dataset.test.labels
    if not dataset.classes or learnt is None or asked is None:
        return False
    if any(not name.lstrip("-").isdecimal() for name in dataset.class_names):
        return False
    rows, different = len(learnt) + len(asked), int(torch.bincount(torch.cat([learnt, asked])).count_nonzero())
    of_table = dataset.preparation is not None and dataset.preparation.kind == "table"
    if different <= _FEW or (_LOOKED_AT * different <= rows and not (of_table and different > _MANY)):
        return False
    notice(
        f"{rows:,} rows of {dataset.name} whose labels are {different:,} different whole numbers are a regression, and "
        "here each number becomes a class of its own: to foretell numbers, give the option problem as regression; if "
        "another "
        "column or array has the classes, name it with the option labels."
    )
    return True
