"""Examples that count more than others: by their class, or each by its own weight."""

import math
from dataclasses import replace

import torch
from torch import Tensor

from anabranch.data import Dataset, Examples
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.errors import UsageError, flag, unknown_name
from anabranch.objectives.outputs import with_weights
from anabranch.utils.formatting import separated


def weighed(dataset: Dataset, class_weight: str | None, *, usual_loss: bool) -> Dataset:
    """With the weights of the training and validation examples times those of their classes.

    Raises:
        UsageError: there are weights, which the run would not use: it trains nothing by a `usual_loss`, say.
    """
    if class_weight is None and dataset.train.weights is None:
        return dataset
    if not usual_loss or isinstance(dataset.train, Asked) or dataset.partitions:
        raise UsageError(
            f"{flag('class_weight')} and {flag('sample_weight')} are for training with labels, by Anabranch's own "
            "loss, on arrays or files that every rank has: leave them out."
        )
    if class_weight is None:
        return dataset
    factors = _of_classes(dataset, class_weight)

    def times(part: Examples) -> Examples:
        weights = factors[part.labels] * (1 if part.weights is None else part.weights)
        if not weights.any():
            raise UsageError(f"{flag('class_weight')} leaves no example that counts: give a class a weight above 0.")
        return replace(part, weights=weights)

    return replace(dataset, train=times(dataset.train), validation=dataset.validation and times(dataset.validation))


def packed(examples: Examples) -> Examples:
    """With their weights, if they have any, in their labels."""
    if examples.weights is None or examples.labels is None:
        return examples
    return replace(examples, labels=with_weights(examples.labels, examples.weights))


def _of_classes(dataset: Dataset, text: str) -> Tensor:
    if not dataset.classes or dataset.train.labels is None:
        raise UsageError(f"{flag('class_weight')} is for classes, and {dataset.name} has none: leave it out.")
    if text == "balanced":
        totals = dataset.train.labels.bincount(dataset.train.weights, dataset.classes).double()
        return torch.where(totals > 0, 1 / totals, 0)
    factors = torch.ones(dataset.classes, dtype=torch.float64)
    for term in separated(text):
        name, _, number = term.rpartition("=")
        try:
            weight = float(number)
        except ValueError:
            weight = math.nan
        if not (name and 0 <= weight < math.inf):
            raise UsageError(
                f"{flag('class_weight')} has '{term}': give balanced, or such as {dataset.class_names[0]}=5."
            )
        if name not in dataset.class_names:
            raise unknown_name("class", name, dataset.class_names)
        factors[dataset.class_names.index(name)] = weight
    return factors
