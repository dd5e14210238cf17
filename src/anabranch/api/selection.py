"""Evaluation of a finished run: selecting and scaling a data split, predicting, and estimating likelihoods."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
from torch import nn

from anabranch.api.density import require_generative_model
from anabranch.api.loading import (
    TrainedRun,
    choose_scaling,
    find_run_outputs,
    get_output_class_names,
    load_preprocessing,
    load_run_data,
)
from anabranch.api.predictions import PROBABILITY_FORMAT, tabulate_batches
from anabranch.data import DataRecord, DataSplits, Examples, Preparation, Scale, Scaling, fit, load_unscaled
from anabranch.data.formats.catalogue import format_suffix
from anabranch.data.scaling import check_unscaled
from anabranch.data.tables.encoding import Encoding, is_typed, keep_indicators, without_scaling
from anabranch.errors import DataError, UsageError, flag
from anabranch.migrations.first_release import was_left_unscaled
from anabranch.objectives.base import weight_dtype
from anabranch.objectives.evaluation.measures import EVAL_BATCH_SIZE, count_batches, evaluation_batches
from anabranch.objectives.evaluation.partition import summarize_likelihood
from anabranch.training.callbacks.progress import log_progress
from anabranch.training.config.schema import Config
from anabranch.training.inspection.model_checks import find_input_shape, run_trial_forward, trial_rows
from anabranch.training.plans import evaluation_batch_size
from anabranch.training.resume import is_data_missing
from anabranch.types import Batch
from anabranch.utils.cores import choose_thread_count, count_usable_cores
from anabranch.utils.status import logger
from anabranch.utils.table_writer import is_parquet, write_table

SplitName = Literal["train", "validation", "test"]


@dataclass(frozen=True, eq=False)
class Selection:
    """The preprocessed examples on which a model is evaluated, such as a dataset's test split.

    Attributes:
        name: Name of the dataset and the split, such as "digits, test set".
        examples: The scaled examples.
        classes: Number of classes in the entire dataset, or 0 if it has no labels.
        image_shape: (height, width) in pixels, if each row is an image.
        class_names: Name of each class in the data.
        shape: (channels, height, width) of an image.
        scaling: Scaling that was applied to the examples.
        encoding: Encoding of the table columns that was applied before the scaling.
    """

    name: str
    examples: Examples
    classes: int
    image_shape: tuple[int, int] | None
    class_names: tuple[str, ...] = ()
    shape: tuple[int, ...] | None = None
    scaling: Scaling | None = None
    encoding: Encoding = ()


def load_run_split(
    config: Config, part: SplitName | None = None, *, width: int | None = None, data_note: DataRecord | None = None
) -> Selection:
    """Load one split of the dataset that a run was trained on, scaled as in training.

    Args:
        config: Configuration of the run.
        part: Split to load. Default: the split on which the run was evaluated.
        width: Number of input features of the model, if known.
        data_note: Dataset fingerprint and preprocessing stored in the run directory.
    """
    split: SplitName = part or config.evaluation_split
    division = load_run_data(config, data_note)
    if width is not None and division.train.width != width:
        raise UsageError(
            f"The model has {width} inputs, but {division.name} has {division.train.width} features, so the data has "
            "changed since training. Restore the original data."
        )
    return _select_and_scale(division, split, load_preprocessing(config, data_note, division).scaling, config)


def load_other_split(
    config: Config,
    data: str,
    part: SplitName | None = None,
    *,
    labels: str | None = None,
    test_fraction: float | None = None,
    scale: Scale | None = None,
    width: int | None = None,
    data_note: DataRecord | None = None,
) -> Selection:
    """Load one split of a dataset other than the run's training data, preprocessed for the run's model.

    If the run's data is missing and `data` turns out to be the same data at a new path, the run's splits are used.

    Args:
        config: Configuration of the run.
        data: Dataset name or path, as for `anabranch.data.load`.
        part: Split to load. Default: the test set, or all examples if there is none.
        labels: Column or array that holds the labels. Default: the same as in the run.
        test_fraction: Fraction to hold out as a test set, with the run's seed, if the data has no test set.
        scale: Scaling method to fit to this data. Default: the scaling of the run's training data.
        width: Number of input features of the model, if known.
        data_note: Dataset fingerprint and preprocessing stored in the run directory.
    """
    if data_note and is_data_missing(config) and (labels, test_fraction, scale) == (None, None, None):
        moved = config.with_options(data=data)
        with suppress(UsageError, DataError):
            return load_run_split(moved, part, width=width, data_note=data_note)
    preparation, reason = None, ""
    try:
        preparation = load_preprocessing(config, data_note)
    except (UsageError, DataError) as error:
        reason = error.marked.rstrip(".")
    if preparation and scale is not None:
        preparation = replace(preparation, encoding=without_scaling(preparation.encoding))
    read = partial(
        load_unscaled,
        data,
        seed=config.training.seed,
        holdout=config.data.holdout if test_fraction else "random",
        test_fraction=test_fraction or None,
        header=config.data.header if format_suffix(Path(data)) == format_suffix(Path(config.data.data)) else None,
        names=preparation.class_names if preparation and preparation.class_names else None,
        columns=preparation.columns if preparation else (),
        label_column=preparation.label_column if preparation else None,
        known=preparation,
        dtype=config.training.feature_dtype if scale is None else torch.float64,
        problem="regression" if preparation and preparation.targets else "classification",
        ignore=() if preparation and preparation.columns else config.load_arguments["ignore"],
    )
    division = read(labels=labels) if labels else _read_with_labels(read, _get_run_labels(config, preparation))
    feature_count = division.train.width
    if width is not None and feature_count != width:
        raise UsageError(
            f"The model has {width} inputs, but {data} has {feature_count} features. Use data with the same features "
            f"as the training data ({config.data.data})."
        )
    if preparation is not None and preparation.scaling.ids:
        if scale not in (None, "auto", "none"):
            check_unscaled(preparation.scaling.ids, flag("scale", scale))
        scaling = preparation.scaling
    elif scale is not None:
        scaling = keep_indicators(fit(scale, division.train, division.kind), division.encoding)
    elif preparation is not None and is_typed(preparation.encoding):
        scaling = preparation.scaling  # the encoding has scaled each column, and reported values out of range
    elif preparation is not None:
        _check_width(division, preparation.scaling, config)
        scaling = choose_scaling(division, preparation.scaling, config.data.scale)
    elif was_left_unscaled(data_note, config.data.scale, division.train.features.dtype):
        scaling = fit(config.data.scale, division.train)
    else:
        raise UsageError(
            f"Cannot scale {division.name} like the training data, because the run's scaling is unavailable "
            f"({reason}). Choose a scaling with {flag('scale')}."
        )
    scaling = replace(scaling, binary=config.data.binarise)
    split = part or ("train" if division.test is None else "test")
    return _select_and_scale(division, split, scaling, config, allow_unsplit=part is None)


def _get_run_labels(config: Config, preparation: Preparation | None) -> str | None:
    """Return the name of the column or array that held the run's labels, or None if the user specified none.

    A table column is returned by name, because its position may differ in another file.
    """
    column_name = preparation.label_column if preparation else None
    configured = config.data.target or config.data.labels
    return column_name if column_name and configured else configured


def _read_with_labels(read: Callable[..., DataSplits], labels: str | None) -> DataSplits:
    """Load a dataset by calling `read`, taking its labels from the column or array named `labels`.

    If that fails, detect the labels automatically or load the data without any.
    """
    if labels is not None:
        with suppress(UsageError):
            return read(labels=labels)
    return read()


def _check_width(new_data: DataSplits, run_scaling: Scaling, config: Config) -> None:
    """Raise a `UsageError` if `new_data` has a different number of features than the run's fitted scaler.

    This check also covers custom modules, whose input size is unknown.
    """
    if run_scaling.scale.ndim and len(run_scaling.scale) != new_data.train.width:
        raise UsageError(
            f"{new_data.name} has {new_data.train.width} features, but the training data ({config.data.data}) has "
            f"{len(run_scaling.scale)}. Use data with the same features."
        )


def _select_and_scale(
    division: DataSplits, part: SplitName, scaling: Scaling, config: Config, *, allow_unsplit: bool = False
) -> Selection:
    examples = {"train": division.train, "test": division.test, "validation": division.validation}[part]
    undivided = part == "train" and division.test is None
    split_name = "training" if part == "train" else part
    if examples is None or (undivided and not allow_unsplit):
        or_hold_out_test_set = "" if part == "validation" else f", or hold out a test set with {flag('test_fraction')}"
        raise UsageError(
            f"{division.name} has no separate {split_name} set. Remove {flag('part')}{or_hold_out_test_set}."
        )
    description = "all examples" if undivided else f"{split_name} set"
    return Selection(
        f"{division.name}, {description}",
        replace(scaling.apply(examples, config.training.feature_dtype), max_batch=evaluation_batch_size(config)),
        division.classes,
        division.image_shape,
        division.class_names,
        division.shape,
        scaling,
        division.encoding,
    )


def reshape_for_network(trained: TrainedRun, selection: Selection) -> Selection:
    """Return `selection` with its examples in the shape that a custom or convolutional network takes."""
    if trained.network is None or trained.config.model.description.is_built_in:
        return selection
    dtype = weight_dtype(trained.config.training.precision)
    shape = find_input_shape(trained.network, selection.examples, selection.shape, dtype)
    return replace(selection, examples=replace(selection.examples, shape=shape))


def iterate_batches(trained: TrainedRun, selection: Selection) -> Iterator[Batch]:
    """Iterate over the selected examples in batches of the run's dtype, and log the progress."""
    examples = selection.examples
    batches = evaluation_batches(examples, weight_dtype(trained.config.training.precision))
    return log_progress(
        batches, count_batches(examples), f"chunks of {examples.max_batch or EVAL_BATCH_SIZE:,} examples"
    )


def estimate_likelihood(
    trained: TrainedRun, examples: Examples, name: str, *, with_training: bool, runs: int, steps: int
) -> dict[str, Any]:
    """Estimate the log-likelihood of `examples` under the run's DBN.

    Args:
        trained: The finished run.
        examples: Examples to evaluate.
        name: Key of these examples in the result.
        with_training: Whether to evaluate the run's training set too.
        runs: Number of runs of annealed importance sampling.
        steps: Number of annealing steps in each run.
    """
    dbn, parts = require_generative_model(trained.dbn, trained.config), {name: examples}
    if with_training:
        parts = {
            "training": load_run_split(trained.config, "train", data_note=trained.folder.read_data_record()).examples
        } | parts
    torch.set_num_threads(choose_thread_count(dbn.layers[-1].weight.numel(), runs, count_usable_cores()))
    return summarize_likelihood(dbn, parts, runs=runs, steps=steps)


def write_predictions(trained: TrainedRun, selection: Selection, path: Path) -> None:
    """Write the predicted class of each example to a CSV or Parquet file."""
    if trained.network is None:
        raise UsageError(
            f"--predictions requires a classifier, but the run in {trained.folder.path} has only RBMs. Remove "
            "--predictions."
        )
    if trained.config.model.outputs == "linear":
        raise UsageError(
            "--predictions requires a classifier, but this run trained a regression model. Use `anabranch predict RUN "
            "DATA` instead."
        )
    outputs = count_outputs(trained.network, selection, trained.config)
    names = get_output_class_names(trained.folder.read_data_record(), selection.class_names, outputs)
    batches = iterate_batches(trained, selection)
    kind, origin = find_run_outputs(trained.config, trained.network, selection.examples), selection.examples.origin
    chunks = tabulate_batches(trained.network, batches, names, kind, origin, typed=is_parquet(path))
    write_table(chunks, path, PROBABILITY_FORMAT)
    logger.info(f"Predictions written to {path}")


def count_outputs(network: nn.Module, selection: Selection, config: Config) -> int:
    """Return the number of output classes of `network`, found with a trial forward pass on the selected data.

    Raise a `UsageError` if the network fails on these examples or has too few outputs.
    """
    first = selection.examples.take(trial_rows(selection.examples), weight_dtype(config.training.precision))
    try:
        outputs = int(run_trial_forward(network, first, selection.examples.max_batch).shape[1])
    except Exception as error:  # a custom module may raise anything
        reason = (str(error).strip().splitlines() or [type(error).__name__])[0]
        raise UsageError(
            f"The model failed on {selection.name} ({reason}). Use data in the same format as the training data."
        ) from error
    if selection.classes > outputs:
        raise UsageError(
            f"{selection.name} has {selection.classes} classes, but the model has only {outputs} outputs. Use data "
            f"with the same classes as the training data ({config.data.data})."
        )
    return outputs
