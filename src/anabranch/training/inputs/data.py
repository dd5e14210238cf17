"""Data setup for a run: loading, the validation split, example weights, and consistency checks between ranks."""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from anabranch.comm.base import Communicator, get_untimed
from anabranch.comm.tensors import broadcast_text
from anabranch.data import (
    DataRecord,
    Dataset,
    Examples,
    Fingerprint,
    Preparation,
    sources,
    with_validation_split,
)
from anabranch.data.division import FindIds
from anabranch.data.holdout.plan import HoldoutPlan
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.errors import DataError, UsageError, flag, unknown_name
from anabranch.migrations.data import find_stored_holdout
from anabranch.migrations.first_release import match_first_scaling
from anabranch.objectives.numerics import Numerics
from anabranch.objectives.outputs import append_sample_weights
from anabranch.training.build import build_unchecked_model
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX
from anabranch.training.config.schema import Config
from anabranch.training.initial_weights import is_needed, open_source_run
from anabranch.training.inputs.learned import read_learned, write_learned
from anabranch.training.inputs.text_data import load_text_data
from anabranch.training.inspection.input_types import make_id_finder
from anabranch.training.model_advice import suggesting_language_model
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.formatting import split_names
from anabranch.utils.notices import hiding_notices
from anabranch.utils.status import log_wrapped, logger

load: Callable[..., Dataset] = cast(Any, sources.load).__wrapped__  # The wrapper would spell options as in Python.


def load_data(config: Config, data_note: DataRecord | None = None, shared: Preparation | None = None) -> Dataset:
    """Load the dataset of `config`, log a description of it, and split off a validation set if one is needed.

    When a run is resumed, `data_note` is the record of the data that it started with. A new site passes the
    preparation that is `shared` in its job.
    """
    if config.model.description.is_language_model:
        log_dataset(dataset := load_text_data(config, config.data.data, record=data_note))
        return dataset
    with suggesting_language_model(config, config.data.data, is_adopted=shared is not None):
        dataset = _load(config, data_note, data_note.preparation if data_note else shared, read_source_plan(config))
    dataset = match_first_scaling(dataset, data_note)
    log_dataset(dataset)
    return with_validation(dataset, config)


def read_source_plan(config: Config) -> HoldoutPlan | None:
    """Return the plan of the run whose weights `config` starts from, with what it has learned if that can be found."""
    if not is_needed(config) or (record := (folder := open_source_run(config)[0]).read_data_record()) is None:
        return None
    source, stored = folder.read_config(), record.preparation
    rule = find_stored_holdout(source.data.holdout, source.data.reader, stored)
    plan = (stored and stored.holdout) or HoldoutPlan(rule, source.training.seed)
    if (learned := read_learned(folder)) is not None:
        return replace(plan, learned=learned)
    if source.data.data.startswith(PYTHON_OBJECT_PREFIX) or source.model.description.is_language_model:
        return plan
    with suppress(UsageError, DataError), hiding_notices():  # That run has no hashes, but its data may still exist.
        dataset = _load(source, record, stored, replace(plan, learned=np.empty(0, np.int64)))
        dataset = _split_validation(match_first_scaling(dataset, record), source)
        if dataset.ranking and dataset.matches(record):
            return replace(plan, learned=dataset.ranking.list_learned())
    return plan


def _load(
    config: Config, data_note: DataRecord | None, shared: Preparation | None, source: HoldoutPlan | None
) -> Dataset:
    options, held_out_fraction = config.data, config.monitored_fraction
    return load(
        options.data,
        **config.load_arguments,
        scale=options.scale,
        classes=options.listed_classes,
        shared=shared,
        source=source,
        validation_fraction=0.0 if held_out_fraction else options.validation_fraction,
        dtype=config.training.feature_dtype,
        binarise=options.binarise,
        narrow=True,
        find_ids=make_config_id_finder(config, data_note),
    )


def make_config_id_finder(config: Config, data_note: DataRecord | None) -> FindIds | None:
    """Return a function that detects whether a user-defined model takes integer ids, such as tokens, as input.

    Return None unless the model is given as `module:function`.
    """
    if config.model.description.kind != "function":
        return None
    numerics = Numerics("float64" if config.training.dtype == "float64" else "float32")
    build = partial(build_unchecked_model, config.model, config.training.seed, numerics)
    return make_id_finder(build, config.training.batch_size, data_note, config.data.scale)


def with_validation(dataset: Dataset, config: Config) -> Dataset:
    """Split a validation set off the training set if the run needs one to stop early or to select an epoch."""
    if not config.monitored_fraction or config.model.description.is_language_model:
        return dataset  # `load_text_data` has already held out consecutive text.
    split_dataset = _split_validation(dataset, config)
    logger.info(
        f"Holding out {len(split_dataset.validation or ()):,} training examples to choose when to stop or which epoch "
        f"to keep. The result is measured on the {len(split_dataset.test):,} test examples."
    )
    return split_dataset


def _split_validation(dataset: Dataset, config: Config) -> Dataset:
    fraction = config.monitored_fraction
    return with_validation_split(dataset, fraction, config.training.seed, config.data.holdout) if fraction else dataset


def is_run_data(config: Config, record: DataRecord, dataset: Dataset) -> bool:
    """Return whether `dataset`, with or without the validation set of `config`, is that of a run with this `record`."""
    return dataset.matches(record) or _split_validation(dataset, config).matches(record)


def log_dataset(dataset: Dataset) -> None:
    """Log the description of the loaded dataset and the types of a table's columns, wrapped for a terminal."""
    if preparation := dataset.preparation:
        for text in (preparation.description, *preparation.file_roles):
            log_wrapped(text)
        for line in preparation.describe_columns():
            logger.info(line)


def check_same_data(dataset: Dataset, comm: Communicator, folder: RunDirectory | None) -> None:
    """Check that this rank has the same dataset as rank 0 and as when the run started. Collective."""
    if comm.rank == 0 and folder:
        check_data_unchanged(dataset, folder)
        if folder.read_data_record() is None:
            write_learned(dataset, folder)
            folder.write_data_record(DataRecord(dataset.fingerprint, dataset.preparation))
    expected = Fingerprint.from_json(broadcast_text(get_untimed(comm), dataset.fingerprint.as_json()))
    if difference := expected.difference(dataset.fingerprint):
        raise DataError(
            f"{_describe(dataset)} on rank {comm.rank} differs from the one on rank 0 ({difference}). Give all "
            "ranks the same data, or call anabranch.fit with partitioned=True to train on one partition per rank."
        )


def _describe(dataset: Dataset) -> str:
    """Return "The dataset NAME" to begin an error message, or "The dataset" for unnamed in-memory data."""
    return "The dataset" if dataset.name == "the data" else f"The dataset {dataset.name}"


def check_data_unchanged(dataset: Dataset, folder: RunDirectory) -> None:
    """Raise `DataError` if the run in `folder` was started with a different dataset."""
    data_note = folder.read_data_record()
    if data_note is None or not (difference := data_note.find_difference(dataset.fingerprint)):
        return
    advice = f"Restore the original data, pass its new location with {flag('data')}, or start a new run."
    if folder.find_newest_model() and folder.config.is_file() and folder.read_config().model.description.kind != "dbn":
        advice += f" With {flag('init_from', folder.path)}, a new run starts from this run's weights."
    raise DataError(f"{_describe(dataset)} has changed since the run in {folder.path} started ({difference}). {advice}")


def apply_class_weights(
    dataset: Dataset, class_weight: str | Mapping[Any, float] | None, *, builtin_loss: bool
) -> Dataset:
    """Multiply the weights of the training and validation examples by the weights of their classes.

    `class_weight` is a mapping, or the value of `--class-weight`. Weights are rejected if the run would ignore them,
    for example if it does not use a built-in loss (`builtin_loss`).
    """
    if class_weight is None and dataset.train.weights is None:
        return dataset
    if not builtin_loss or isinstance(dataset.train, LazyExamples) or dataset.partitions:
        raise UsageError(
            f"This run cannot weight its examples. {flag('class_weight')} and {flag('sample_weight')} require "
            "supervised training with a built-in loss, and unpartitioned data from arrays or files. Remove these "
            "options."
        )
    if class_weight is None:
        return dataset
    factors = _parse_class_weights(dataset, class_weight)

    def apply_weights(examples: Examples) -> Examples:
        weights = factors[examples.labels] * (1 if examples.weights is None else examples.weights)
        if not weights.any():
            raise UsageError(
                f"{flag('class_weight')} gives every example a weight of 0. Give at least one class a positive weight."
            )
        return replace(examples, weights=weights)

    return replace(
        dataset, train=apply_weights(dataset.train), validation=dataset.validation and apply_weights(dataset.validation)
    )


def pack_sample_weights(examples: Examples) -> Examples:
    """Return `examples` with their sample weights, if any, packed into the label tensor."""
    if examples.weights is None or examples.labels is None:
        return examples
    return replace(examples, labels=append_sample_weights(examples.labels, examples.weights))


def _parse_class_weights(dataset: Dataset, class_weight: str | Mapping[Any, float]) -> Tensor:
    if not dataset.classes or dataset.train.labels is None:
        raise UsageError(f"{flag('class_weight')} needs class labels, but {dataset.name} has none. Remove the option.")
    if class_weight == "balanced":
        totals = dataset.train.labels.bincount(dataset.train.weights, dataset.classes).double()
        return torch.where(totals > 0, 1 / totals, 0)
    entries: list[tuple[str, str, Any]]  # name, "=" and weight
    if isinstance(class_weight, str):
        entries = [entry.rpartition("=") for entry in split_names(class_weight)]
    else:
        entries = [(f"{name}", "=", weight) for name, weight in class_weight.items()]
    factors = torch.ones(dataset.classes, dtype=torch.float64)
    for name, equals, number in entries:
        try:
            weight = float(number)
        except (TypeError, ValueError):
            weight = math.nan
        if not (name and 0 <= weight < math.inf):
            entry = f"{name}{equals}{number}"
            raise UsageError(
                f"Invalid {flag('class_weight')} entry '{entry}'. Use 'balanced', or non-negative weights such as "
                f"{dataset.class_names[0]}=5."
            )
        if name not in dataset.class_names:
            raise unknown_name("class", name, dataset.class_names)
        factors[dataset.class_names.index(name)] = weight
    return factors
