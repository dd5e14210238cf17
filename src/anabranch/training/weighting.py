"""Examples that count more than others: by their class, or each by its own weight."""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from anabranch.data import Dataset, Examples
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.errors import UsageError, flag, unknown_name
from anabranch.objectives.outputs import with_weights
from anabranch.utils.formatting import separated


def weighed(dataset: Dataset, class_weight: str | Mapping[Any, float] | None, *, usual_loss: bool) -> Dataset:
    """Multiply the weights of the training and validation examples by the weights of their classes.

    `class_weight` is a mapping, or the text of `--class-weight`. Weights are rejected where the run would ignore them,
    for example without a built-in loss (`usual_loss`).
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
    factors = _class_factors(dataset, class_weight)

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


def _class_factors(dataset: Dataset, class_weight: str | Mapping[Any, float]) -> Tensor:
    if not dataset.classes or dataset.train.labels is None:
        raise UsageError(f"{flag('class_weight')} is for classes, and {dataset.name} has none: leave it out.")
    if class_weight == "balanced":
        totals = dataset.train.labels.bincount(dataset.train.weights, dataset.classes).double()
        return torch.where(totals > 0, 1 / totals, 0)
    terms: list[tuple[str, str, Any]]  # name, "=" and weight
    if isinstance(class_weight, str):
        terms = [term.rpartition("=") for term in separated(class_weight)]
    else:
        terms = [(f"{name}", "=", weight) for name, weight in class_weight.items()]
    factors = torch.ones(dataset.classes, dtype=torch.float64)
    for name, equals, number in terms:
        try:
            weight = float(number)
        except (TypeError, ValueError):
            weight = math.nan
        if not (name and 0 <= weight < math.inf):
            term = f"{name}{equals}{number}"
            raise UsageError(
                f"{flag('class_weight')} has '{term}': give balanced, or such as {dataset.class_names[0]}=5."
            )
        if name not in dataset.class_names:
            raise unknown_name("class", name, dataset.class_names)
        factors[dataset.class_names.index(name)] = weight
    return factors
