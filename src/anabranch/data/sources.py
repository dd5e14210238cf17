"""Reading of named datasets, files and directories, and of test sets that come separately."""

import importlib.util
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import Any, cast, get_args
from weakref import WeakKeyDictionary

import numpy as np
import torch

from anabranch.data.adoption import read_like
from anabranch.data.config import DataConfig, Holdout, LogTarget, Upgrade
from anabranch.data.dataset import Dataset
from anabranch.data.division import FindIds, assemble, split_and_encode
from anabranch.data.downloads import load_coursera_digits, mnist_folder
from anabranch.data.formats.arrays.stored import NO_MEMORY
from anabranch.data.formats.catalogue import (
    FORMATS,
    TABLE_SUFFIXES,
    format_suffix,
    read_content,
)
from anabranch.data.formats.content import Content, Header, Schema
from anabranch.data.formats.images.idx import read_idx_folder
from anabranch.data.holdout.plan import HoldoutPlan
from anabranch.data.labels import Problem, weight_tensor
from anabranch.data.parts import from_arrays, from_content, widen_integers
from anabranch.data.preparation import Preparation
from anabranch.data.scaling import Binary, Scale
from anabranch.data.splits import DataSplits, RawSplits
from anabranch.data.tables.separate_test import add_test_file
from anabranch.data.tensors import Array
from anabranch.errors import EntryPoint, UsageError, flag, unknown_name, using_python_option_names
from anabranch.utils.fields import DefaultStr
from anabranch.utils.files import path_exists
from anabranch.utils.formatting import shell_quote
from anabranch.utils.notices import notice
from anabranch.utils.torch_modes import with_default_modes

_DEFAULT_PROBLEM = cast(Problem, DefaultStr("classification"))
_RUN_FILES = "config.toml", "steps.jsonl"  # Every run directory contains these files.


_LOADERS: WeakKeyDictionary[Dataset, Callable[..., Dataset]] = WeakKeyDictionary()
"""For each result of `load`, `as_dataset` or `from_torch`, a function that loads it again with some other arguments.

A modified copy of the dataset has no entry, because loading it again would lose the modification.
"""

LOAD = EntryPoint({"test_data": "test", "categorical": "categorical_columns", "numeric": "numeric_columns"})
"""The way in which messages name the arguments of `load`."""


@using_python_option_names(LOAD)
@with_default_modes
def load(
    name_or_path: str,
    *,
    seed: int = 0,
    test_fraction: float = 0.2,
    scale: Scale = "auto",
    classes: int | Sequence[str] | None = None,
    validation_fraction: float = 0.0,
    regression: bool = False,
    labels: str | None = None,
    target: str | None = None,
    header: Header | None = None,
    dtype: torch.dtype = torch.float32,
    narrow: bool = False,
    problem: Problem | None = _DEFAULT_PROBLEM,
    ignore: Sequence[str] = (),
    sample_weight: str | None = None,
    subsample: float = 1.0,
    categorical: bool = False,
    binarise: Binary | None = None,
    find_ids: FindIds | None = None,
    test: str | None = None,
    categorical_columns: Sequence[str] = (),
    numeric_columns: Sequence[str] = (),
    log_target: LogTarget = "auto",
    generative: bool = False,
    mixed_units: bool = False,
    shared: Preparation | None = None,
    holdout: Holdout = "auto",
    source: HoldoutPlan | None = None,
    upgrade: Upgrade | None = None,
) -> Dataset:
    """Load a named dataset, a data file or a directory of images, and split and scale it for training.

    Args:
        name_or_path: A name in `SOURCES` ("digits", "mnist", "coursera-digits"), or the path of a file in one of the
            `FORMATS` or of a directory of images.
        seed: Seed of the random splits.
        test_fraction: Fraction of the examples held out for testing if the source has no test set.
        scale: Feature scaling: "auto", "none", "minmax", "standard" or "robust". See `anabranch.data.fit`.
        classes: Number of classes, or their names. Default: inferred from the labels.
        validation_fraction: Fraction of the training examples to hold out for tuning hyperparameters. They are
            returned as `test`, and the real test set is not used.
        regression: Whether the labels are targets for a custom loss, which keep their values and shape. One
            non-negative integer per example is still treated as a class index.
        labels: Name of the column or array that holds the labels. Default: detected.
        target: Column to predict, instead of `labels`. The table is then read as `fit("mlp", target=...)` reads it:
            with robust scaling, and as a regression if the values suggest one.
        header: Whether a text table has a header row. Default: detected.
        dtype: Dtype of the scaled features. uint8 features are kept as uint8 and scaled per batch.
        narrow: Whether images with integers from 0 to 255 in a wider dtype are converted to uint8 to save memory.
            Otherwise they are divided by their maximum, like integer arrays passed from Python.
        problem: "classification", "regression", or "auto" to decide from the labels.
        ignore: Names of table columns to drop.
        sample_weight: Name of the table column that holds the sample weights.
        subsample: Fraction of the training examples to use.
        categorical: Whether integer columns are one-hot encoded like text columns.
        binarise: Method that binarizes the scaled features: "threshold", "inverted" or "sampled".
        find_ids: Callback that decides whether the features are ids, such as tokens, which are not scaled.
        test: Path of a file or directory with the test set. A table is read with the column types of the training set.
        categorical_columns: Names of table columns to read as categories, whatever their values.
        numeric_columns: Names of table columns to read as numbers, whatever their values.
        log_target: Whether a regression on a table uses the logarithm of the target. "auto": if it is positive and
            skewed.
        generative: Whether the data are for a model of the features, such as a DBN, which keeps constant columns.
        mixed_units: Whether a table is encoded for an RBM whose visible units suit each column.
        shared: The preparation of a stored run or of a job, which is applied instead of being fitted to these data.
        holdout: How held-out examples are chosen. "auto" keeps copies and groups together, and holds out the latest
            rows of a table in the order of its dates. "random" draws single examples.
        source: The plan of the run whose weights are trained further. What it has learned is not held out.
        upgrade: Callback that adapts the reading to a stored run.

    Raises:
        UsageError: The name is unknown, the path does not exist, or an option is invalid.
        DataError: The data are corrupt or inconsistent, or the labels look like years or ids rather than classes.

    Example:
        >>> from anabranch.data import load
        >>> digits = load("digits")
        >>> len(digits.train), len(digits.test), digits.classes, digits.image_shape
        (1438, 359, 10, (8, 8))
    """
    arguments = dict(locals())
    if target is not None:
        arguments |= _choose_target_defaults(target, arguments)
    dataset = _load(**arguments)
    return remember_loader(dataset, partial(_load, **arguments))


def _choose_target_defaults(target: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `load` that `target` sets, unless the caller has."""
    if arguments["labels"] is not None:
        raise UsageError("target and labels both name the column to predict. Remove one of them.")
    chosen: dict[str, Any] = {"labels": target}
    if arguments["problem"] is _DEFAULT_PROBLEM and arguments["classes"] is None and not arguments["regression"]:
        chosen["problem"] = "auto"
    if arguments["scale"] == "auto" and not (arguments["generative"] or arguments["binarise"]):
        chosen["scale"] = "robust"
    return chosen


def _load(name_or_path: str, **arguments: Any) -> Dataset:
    config = build_config(arguments)
    with report_out_of_memory(name_or_path):
        parts = read(name_or_path, config, arguments["test"])
        parts = parts if arguments["narrow"] else widen_integers(parts)
        return assemble(name_or_path, parts, config, find_ids=arguments["find_ids"])


def remember_loader(dataset: Dataset, loader: Callable[..., Dataset]) -> Dataset:
    """Return `dataset`, and store the `loader` that makes it again, so that a stored run can have its own split."""
    _LOADERS[dataset] = loader
    return dataset


def find_loader(data: object) -> Callable[..., Dataset] | None:
    """Return a function that repeats the call of `load` that has returned `data` with other keywords, or None."""
    return _LOADERS.get(data) if isinstance(data, Dataset) else None


def has_column_types(dataset: Dataset) -> bool:
    """Return whether `dataset` is a table that was preprocessed according to the types of its columns."""
    return dataset.preparation is not None and dataset.preparation.table is not None


def load_unscaled(
    name_or_path: str,
    *,
    seed: int = 0,
    test_fraction: float | None = None,
    classes: int | Sequence[str] | None = None,
    validation_fraction: float = 0.0,
    labels: str | None = None,
    header: Header | None = None,
    names: Sequence[str] | None = None,
    columns: Sequence[str] = (),
    label_column: str | None = None,
    known: Preparation | None = None,
    problem: Problem | None = "classification",
    ignore: Sequence[str] = (),
    sample_weight: str | None = None,
    subsample: float = 1.0,
    categorical: bool = False,
    test: str | None = None,
    categorical_columns: Sequence[str] = (),
    numeric_columns: Sequence[str] = (),
    log_target: LogTarget = "auto",
    generative: bool = False,
    mixed_units: bool = False,
    dtype: torch.dtype = torch.float32,
    holdout: Holdout = "auto",
    upgrade: Upgrade | None = None,
) -> DataSplits:
    """Load and split data like `load`, but leave the features unscaled.

    Without a `test_fraction` no test examples are held out. To read data for a trained model, pass its class `names`,
    the names of its feature `columns` and its `label_column`, and its preprocessing as `known`. The other arguments are
    described in `load`.

    Raises:
        UsageError: The name is unknown, the path does not exist, or an option is invalid.
        DataError: The data are corrupt or inconsistent, or a label is not in `names`.
    """
    shared = known if names is None and not columns else None  # the run's own data
    config = build_config(locals())
    if shared is None and (known or columns or names):
        encoding = known.encoding if known else () if columns else None
        schema = replace(config.schema, columns=tuple(columns), label_column=label_column, encoding=encoding)
        config = replace(config, schema=replace(schema, table=known.table if known else None), class_names=names)
    with report_out_of_memory(name_or_path):
        return split_and_encode(name_or_path, read(name_or_path, config, test), config, known)


def build_config(arguments: Mapping[str, Any]) -> DataConfig:
    """Build a `DataConfig` from the arguments of `load`, `load_unscaled` or `as_dataset`.

    An argument sets the field of the same name. Those that name columns become the schema.
    All other arguments are left to the caller.
    """
    options = {field.name: arguments[field.name] for field in fields(DataConfig) if field.name in arguments}
    schema = Schema(
        encoding=None,
        ignored=tuple(arguments["ignore"]),
        weights=arguments["sample_weight"],
        categorical=tuple(arguments["categorical_columns"]),
        numeric=tuple(arguments["numeric_columns"]),
        keep_constant=arguments["generative"],
        problem="regression" if arguments.get("regression") else arguments["problem"],
        keep_unlabeled=arguments["generative"] and arguments.get("pool") is None,
    )
    if isinstance(classes := options.get("classes"), Sequence):
        if isinstance(classes, str) or len(set(classes)) < max(2, len(classes)):
            raise UsageError(f"{flag('classes')} needs a number, or two or more different names, but got {classes}.")
        options |= {"classes": None, "declared_classes": tuple(map(str, classes))}
    config = DataConfig(**options, schema=schema)
    if config.holdout not in get_args(Holdout):
        raise unknown_name("holdout", config.holdout, ("auto", "random"))
    if config.shared:
        config = read_like(config, config.shared)
    if arguments["upgrade"]:
        config = arguments["upgrade"](config)
    return replace(config, schema=replace(config.schema, may_lack_classes=bool(config.declared_classes)))


def find_table_option(config: DataConfig) -> str | None:
    """Return the name of an option in use that applies only to tables, or None."""
    schema = config.schema
    used = {
        "ignore": schema.ignored,
        "sample_weight": schema.weights,
        "categorical": schema.categorical,
        "numeric": schema.numeric,
        "log_target": config.log_target == "yes",
    }
    return next((name for name, value in used.items() if value), None)


@contextmanager
def report_out_of_memory(name: str) -> Iterator[None]:
    """Convert out-of-memory errors raised while loading the dataset `name` to a `UsageError`.

    The message blames the data rather than the model.
    """
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if isinstance(error, RuntimeError) and not any(pattern in str(error) for pattern in NO_MEMORY):
            raise
        raise UsageError(
            f"Not enough memory to read {name}. Use a machine with more memory or a subset of the data."
        ) from error


def read(name_or_path: str, config: DataConfig, test: str | None = None, weights: object = None) -> RawSplits:
    """Read all examples of a named dataset, a file or a directory, and the test set at the path `test`, if any.

    `weights` are the sample weights of the training examples. Only a table with column types takes them here.
    """
    if (option := find_table_option(config)) and format_suffix(Path(name_or_path)) not in TABLE_SUFFIXES:
        action = "applies to tables" if option == "log_target" else "selects table columns"
        raise UsageError(f"{flag(option)} {action}, but {name_or_path} is not a table. Remove the option.")
    if test is not None and (name := next((name for name in (name_or_path, test) if name in SOURCES), None)):
        raise UsageError(
            f"A separate test set cannot be combined with the built-in dataset {name}, which provides its own. Pass "
            "two paths, or remove the test set."
        )
    if name_or_path in SOURCES:
        return _read_named(name_or_path, config)
    return _read_path(
        resolve_data_path(name_or_path), config, None if test is None else resolve_data_path(test), weights
    )


def _read_named(name: str, config: DataConfig) -> RawSplits:
    if config.problem == "regression":
        raise UsageError(
            f"Cannot run a regression on {name}, which is a classification dataset. Use a dataset with numeric targets."
        )
    if config.labels is not None:
        notice(f"Ignoring labels '{config.labels}', because the dataset {name} has fixed labels.")
    if config.header is not None:
        notice(f"Ignoring header '{config.header}', because {name} is not a text table.")
    return replace(SOURCES[name](), is_named=True)


def _read_path(path: Path, config: DataConfig, test: Path | None, weights: object) -> RawSplits:
    if config.read_file:
        return cast(RawSplits, config.read_file(path, config))
    content = read_content(path, config.labels, config.schema, header=config.header)
    if weights is not None and content.table is not None:
        content = _with_weights(content, weights)
    if test is not None:
        content = add_test_file(content, path, test, config)
    for message in content.notes:
        notice(message)
    # Only MATLAB counts from 1. In all other files the labels are the output indices of a user's module.
    own_numbers = config.own_module and path.suffix.lower() != ".mat"
    return from_content(content, str(path), config, keep_features=config.own_module, own_numbers=own_numbers)


def _with_weights(content: Content, weights: object) -> Content:
    if content.rows is not None:
        raise UsageError(
            f"An array as {flag('sample_weight')} cannot be matched to a file from which rows were dropped. Put the "
            "weights in a column of the file, or pass a DataFrame."
        )
    return replace(content, weights=weight_tensor(weights, len(content.x)).numpy())


def resolve_data_path(name: str) -> Path:
    """Return `name` as the path of an existing data file or directory, or raise `UsageError`."""
    path = _expand_user(name)
    separators = {os.sep, os.altsep} - {None}
    looks_like_path = path.suffix.lower() in FORMATS or any(sign in name for sign in separators if sign)
    if not name or not (looks_like_path or path.exists()):
        raise unknown_name("dataset", name, SOURCES)
    if not path_exists(path):
        raise UsageError(f"Data path {path} does not exist. Pass an existing file or directory.")
    if all((path / name).is_file() for name in _RUN_FILES):
        raise UsageError(
            f"Expected a dataset name or a data file, but {path} is a run directory. "
            f"To see how to load its model in Python, run: anabranch export {shell_quote(path)}"
        )
    return path


def _expand_user(name: str) -> Path:
    try:
        return Path(name).expanduser()
    except RuntimeError as error:  # there is no such user
        raise UsageError(f"Cannot find the home directory in {name}. Pass the path without ~.") from error


def _digits() -> RawSplits:
    table = _digits_table()  # The pixels are integers from 0 to 16, so they are scaled by their maximum.
    return from_arrays(table[:, :-1].reshape(-1, 8, 8), table[:, -1], None, None, "digits")


def _digits_table() -> Array:
    """Return scikit-learn's digits dataset as an int16 array in which each row has 64 pixels and a label.

    The shape is [1797, 65].

    The data file is read directly if possible, because importing scikit-learn takes as long as importing torch.
    """
    spec = importlib.util.find_spec("sklearn")
    for directory in (spec and spec.submodule_search_locations) or []:
        file = Path(directory) / "datasets" / "data" / "digits.csv.gz"
        if file.is_file():
            return np.loadtxt(file, np.int16, delimiter=",")
    from sklearn.datasets import load_digits

    digits = load_digits()
    return np.column_stack([digits.data, digits.target]).astype(np.int16)


def _convert_named(content: Content, name: str) -> RawSplits:
    """Convert the arrays of a built-in dataset, such as MNIST, to training and test examples.

    Their features are scaled according to their dtype.
    """
    return from_arrays(content.x, content.y, content.x_test, content.y_test, name)


SOURCES: dict[str, Callable[[], RawSplits]] = {
    "digits": _digits,
    "mnist": lambda: _convert_named(read_idx_folder(mnist_folder()), "mnist"),
    "coursera-digits": lambda: _convert_named(load_coursera_digits(), "coursera-digits"),
}
