"""A run's data: loading, validation split, class and sample weights, and the check that all ranks have the same."""

import math
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, offstage
from anabranch.comm.tensors import share_text
from anabranch.data import Dataset, Examples, Note, Sketch, load, sketch, watched
from anabranch.data.division import FindIds
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.data.legacy.arrays import apply_legacy_scaling
from anabranch.errors import DataError, UsageError, flag, unknown_name
from anabranch.objectives.numerics import Numerics
from anabranch.objectives.outputs import with_weights
from anabranch.training.build import untried_model
from anabranch.training.config.schema import Config
from anabranch.training.input_types import id_finder
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.formatting import COLUMNS, separated, wrapped
from anabranch.utils.status import logger


def load_data(config: Config, noted: Note | None = None) -> Dataset:
    """Load the data and log what was read. `noted` is the data note of a run that is resumed."""
    options, looked_at = config.data, config.watched_fraction
    dataset = load(
        options.data,
        **config.reading,
        scale=options.scale,
        classes=options.classes,
        validation_fraction=0.0 if looked_at else options.validation_fraction,
        dtype=config.training.kept,
        binarise=options.binarise,
        narrow=True,
        find_ids=named_id_finder(config, noted),
    )
    tell_data(dataset)
    return with_validation(dataset, config)


def named_id_finder(config: Config, noted: Note | None) -> FindIds | None:
    """Return the `id_finder` of a model named as module:function, and None for a built-in model."""
    if config.model.description.kind != "function":
        return None
    numerics = Numerics("float64" if config.training.dtype == "float64" else "float32")
    build = partial(untried_model, config.model, config.training.seed, numerics)
    return id_finder(build, config.training.batch_size, noted, config.data.scale)


def with_validation(dataset: Dataset, config: Config) -> Dataset:
    """`dataset` with the validation part that training is to look at, if it is."""
    if not (fraction := config.watched_fraction):
        return dataset
    found = watched(dataset, fraction, config.training.seed)
    logger.info(
        f"{len(found.validation or ()):,} of the training examples are held out to choose when to stop, or which epoch "
        f"to keep; the result is measured on the {len(found.test):,} of the test part"
    )
    return found


def tell_data(dataset: Dataset) -> None:
    """Say what was read: in a line, or in several of a terminal's width."""
    if dataset.preparation:
        for line in wrapped(dataset.preparation.says, COLUMNS):
            logger.info(line)


def same_data(dataset: Dataset, comm: Communicator, folder: RunDirectory | None) -> Dataset:
    """`dataset`, compared with what is noted in `folder`, and with rank 0's. Collective.

    A run that began under release 0.1.0 gets the data scaled as they were there.
    """
    began = _noted(dataset, folder) if comm.rank == 0 and folder else _sketch(dataset)
    first = Sketch.from_json(share_text(offstage(comm), began.as_json()))
    same, difference = _as_in(first, dataset)
    if difference:
        raise DataError(
            f"{dataset.name} on rank {comm.rank} is not what rank 0 has ({difference}): give all ranks the same data. "
            "(anabranch.fit takes a part from each with partitioned=True.)"
        )
    return same


def check_noted(dataset: Dataset, folder: RunDirectory) -> None:
    """Refuse other data than those with which the run in `folder` began, if it did."""
    noted = folder.read_data_note()
    if noted is not None and (difference := _as_in(noted.sketch, dataset)[1]):
        raise DataError(
            f"{dataset.name} is not what the run in {folder.path} began with ({difference}): "
            f"put the data back as they were, say where they are now by {flag('data')}, or start a new run."
        )


def _noted(dataset: Dataset, folder: RunDirectory) -> Sketch:
    """The sketch with which the run in `folder` began; noted now, where it begins."""
    check_noted(dataset, folder)
    noted = folder.read_data_note()
    if noted is None:
        folder.write_data_note(noted := Note(_sketch(dataset), dataset.preparation))
    return noted.sketch


def _as_in(first: Sketch, dataset: Dataset) -> tuple[Dataset, str | None]:
    """`dataset` in the scaling that `first` was made of, and in words what tells it from that all the same."""
    difference = first.difference(_sketch(dataset))
    if difference and not first.difference(_sketch(legacy := apply_legacy_scaling(dataset))):
        return legacy, None
    return dataset, difference


def _sketch(dataset: Dataset) -> Sketch:
    return dataset.partitions.sketch if dataset.partitions else sketch(dataset.train, dataset.test, dataset.classes)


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
