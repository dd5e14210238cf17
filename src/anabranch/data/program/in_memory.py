"""Conversion of data passed from Python to a `Dataset`: arrays, tensors, DataFrames, PyTorch datasets or paths."""

import os
from collections.abc import Callable, Mapping, Sequence, Sized
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate
from torch.utils.data import Dataset as TorchDataset

from anabranch.data.config import DataConfig, Holdout, LogTarget, Upgrade
from anabranch.data.dataset import Dataset
from anabranch.data.division import FindIds, Pool, assemble
from anabranch.data.examples import Examples
from anabranch.data.formats.content import Content, Header
from anabranch.data.holdout.plan import HoldoutPlan
from anabranch.data.holdout.sets import remove_test_copies
from anabranch.data.labels import Problem, is_regression, weight_tensor
from anabranch.data.lazy.columns import Collate, Columns
from anabranch.data.lazy.lazy_dataset import LazyArray
from anabranch.data.lazy.torch_datasets import ItemSource, StreamSource
from anabranch.data.parts import from_arrays, from_content
from anabranch.data.preparation import Preparation
from anabranch.data.program.conversion import arrays_from_pair, arrays_from_torch, match_input_form
from anabranch.data.program.items import as_torch_dataset
from anabranch.data.program.loader import unwrap_loader
from anabranch.data.scaling import Binary, Scale, Scaling, keep_ids
from anabranch.data.sources import build_config, find_table_option, read, remember_loader
from anabranch.data.splits import RawSplits
from anabranch.data.tables.frames import align_test_columns, features_of, is_frame, is_table, table_content
from anabranch.data.tables.separate_test import add_test_frame
from anabranch.data.tensors import Array, looks_like_classes
from anabranch.errors import UsageError, flag


def _check_lazy_options(x: Array, config: DataConfig, *, tested: bool) -> Scale:
    """Reject options that lazily loaded features do not support, and return the feature scaling method to use.

    `tested` says whether the user passed test data.
    """
    scale, own_module = config.scale, config.own_module
    if not isinstance(x, LazyArray):
        return scale
    _check_source(x, own_module=own_module, tested=tested)
    if x.variable_targets and not config.regression:
        raise UsageError(
            "The targets have more than one value per example, so they cannot be class labels. Pass a loss function "
            "that accepts such targets."
        )
    if not x.multi_input:
        return scale
    if not own_module:
        raise UsageError(
            "Built-in models do not support multiple inputs or a custom collate_fn. Concatenate the inputs along one "
            "axis, or pass a torch.nn.Module."
        )
    if scale not in ("auto", "none"):
        raise UsageError(
            f"{flag('scale')} {scale} supports only a single input, but the data have several "
            "model inputs. Remove the option and scale each input yourself."
        )
    return "none"


def _check_source(x: LazyArray, *, own_module: bool, tested: bool) -> None:
    if isinstance(x.source, StreamSource):
        source, reason = "an IterableDataset", "it can only be read in order"
    elif isinstance(x.source, ItemSource) and x.source.order is not None:
        source, reason = ("a DataLoader with a custom sampler", "it may draw an item more than once")
    else:
        return
    if not own_module:
        raise UsageError(
            f"Built-in models cannot train on {source}. Pass your own torch.nn.Module, or pass the data as arrays."
        )
    if not tested:
        raise UsageError(f"Cannot split a test set from {source}, because {reason}. Pass test data with test=.")


Source = str | Dataset | TorchDataset[Any] | DataLoader[Any] | tuple[Any, Any] | list[Any] | Mapping[str, Any]
"""Accepted data: a name or path, a dataset or loader, a pair (features, targets), a list of items, or columns."""

Shape = tuple[int, ...]

_MAX_PIXEL_FACTOR = 0.1  # A scaling of pixels multiplies them by less.
_MIN_ID_BYTES = 2  # Integers of at least this many bytes may be embedding indices. Narrower ones are treated as pixels.


def as_dataset(
    data: Source,
    test: Source | None = None,
    *,
    regression: bool = False,
    seed: int = 0,
    test_fraction: float = 0.2,
    scale: Scale = "auto",
    own_module: bool = False,
    labels: str | None = None,
    header: Header | None = None,
    reload_each_epoch: bool = False,
    length: int | None = None,
    dtype: torch.dtype = torch.float32,
    as_pictures: Callable[[Array], bool] | None = None,
    pool: Pool | None = None,
    problem: Problem | None = "classification",
    ignore: Sequence[str] = (),
    sample_weight: str | None = None,
    subsample: float = 1.0,
    categorical: bool = False,
    binarise: Binary | None = None,
    weights: object = None,
    find_ids: FindIds | None = None,
    collate_fn: Collate | None = None,
    columns: Columns | None = None,
    any_targets: bool = False,
    categorical_columns: Sequence[str] = (),
    numeric_columns: Sequence[str] = (),
    log_target: LogTarget = "auto",
    generative: bool = False,
    mixed_units: bool = False,
    classes: int | Sequence[str] | None = None,
    shared: Preparation | None = None,
    holdout: Holdout = "auto",
    source: HoldoutPlan | None = None,
    upgrade: Upgrade | None = None,
) -> tuple[Dataset, Shape | None]:
    """Convert arrays, tensors, a DataFrame, a PyTorch dataset or loader, or a name or path to a `Dataset`.

    Args:
        data: Training data.
        test: Test data of the same kind. Default: the test set of `data`, or a random split if it has none.
        regression: Whether the labels are targets for a custom loss, which keep their values and shape. One
            non-negative integer per example is still treated as a class index.
        seed: Seed of the random splits and of the random transforms of a PyTorch dataset.
        test_fraction: Fraction of the examples held out for testing if there is no test set.
        scale: Feature scaling: "auto", "none", "minmax", "standard" or "robust". It does not apply to targets.
        own_module: Whether the data are for a user's module. Labels are then used as class indices unchanged, and
            `scale="auto"` scales only 8-bit integers and the arrays that `as_pictures` accepts.
        labels: Name of the column or array that holds the labels. Default: detected.
        header: Whether a text table has a header row. Default: detected.
        reload_each_epoch: Whether the items of a PyTorch dataset are read again in every epoch instead of once.
        length: Number of examples per epoch for an `IterableDataset`.
        dtype: Dtype of the scaled features.
        as_pictures: Callback that decides whether integer features are pixels, to be divided by their maximum. By
            default a user's module gets them unscaled, because they may be embedding indices.
        pool: Collective operations that give the partitions of all ranks one scaling, class numbering and test set.
        problem: "classification", "regression", or "auto" to decide from the labels.
        ignore: Names of table columns to drop.
        sample_weight: Name of the table column that holds the sample weights.
        subsample: Fraction of the training examples to use.
        categorical: Whether integer columns are one-hot encoded like text columns.
        binarise: Method that binarizes the scaled features: "threshold", "inverted" or "sampled".
        weights: Sample weights, one per example of `data`.
        find_ids: Callback that decides whether the features are ids, such as tokens, which are not scaled.
        collate_fn: Function that merges a list of items into a batch.
        columns: Keyword arguments that the module takes. Other columns of the items are dropped.
        any_targets: Whether numeric labels that are not class indices are kept as they are, as with `regression`.
        categorical_columns: Names of table columns to read as categories, whatever their values.
        numeric_columns: Names of table columns to read as numbers, whatever their values.
        log_target: Whether a regression on a table uses the logarithm of the target. "auto": if it is positive and
            skewed.
        generative: Whether the data are for a model of the features, such as a DBN, which keeps constant columns.
        mixed_units: Whether a table is encoded for an RBM whose visible units suit each column.
        classes: Number of classes, or their names. Default: inferred from the labels.
        shared: The preparation of a stored run or of a job, which is applied instead of being fitted to these data.
        holdout: How held-out examples are chosen. "auto" keeps copies and groups together, and holds out the latest
            rows of a table in the order of its dates. "random" draws single examples.
        source: The plan of the run whose weights are trained further. What it has learned is not held out.
        upgrade: Callback that adapts the reading to a stored run.

    Returns:
        The dataset, which stores examples as flat rows, and the original shape of one example. The shape is None if the
        examples were flat rows already, or if `data` is a name, a path, a table or a `Dataset`.

    Raises:
        UsageError: The type of `data` is unsupported, or the options conflict.
        DataError: The data are corrupt or inconsistent.

    Example:
        >>> import torch
        >>> from anabranch.data import as_dataset
        >>> images, labels = torch.rand(100, 1, 8, 8), torch.arange(100) % 3
        >>> dataset, shape = as_dataset((images, labels))
        >>> len(dataset.train), len(dataset.test), dataset.classes, shape
        (80, 20, 3, (1, 8, 8))
    """
    arguments = dict(locals())
    config = build_config(arguments)

    def build(name: str, parts: RawSplits, config: DataConfig) -> Dataset:
        dataset = _build_dataset(name, parts, config, weights=weights, pool=pool, find_ids=find_ids)
        return remember_loader(dataset, lambda **changes: as_dataset(**arguments | changes)[0])

    if collate_fn is not None and (isinstance(data, str | Dataset | tuple) or is_frame(data)):
        raise UsageError(
            f"collate_fn merges items into batches, but the data are a {type(data).__name__}. Pass a list of items or "
            "a torch Dataset, or remove collate_fn."
        )
    needs_columns = find_table_option(config) or config.schema.table
    if is_table(data, config.schema) or (is_frame(features_of(data)) and needs_columns):
        return build("the table", _convert_table(data, test, config, weights), config), None
    _check_applicable(data, test, config)
    if isinstance(data, Dataset):
        _check_loaded(data, config, weighted=weights is not None, pooled=pool is not None)
        dataset = remove_test_copies(data, config)
        return _with_ids(dataset, find_ids) if find_ids else dataset, None
    if isinstance(data, str):
        return build(data, read(data, config, None if test is None else str(test), weights), config), None
    content, scalars = _collect_arrays(data, test, config, collate_fn, columns, lazy=reload_each_epoch, length=length)
    if any_targets and config.problem != "regression":
        targets = [y for y in (content.y, content.y_test) if y is not None and y.dtype.kind in "biuf"]
        config = replace(config, regression=config.regression or not all(map(looks_like_classes, targets)))
    config = _resolve_config(content, config, as_pictures)
    dataset = build("the data", _convert_arrays(content, config), config)
    if scalars and dataset.train.ids:
        return dataset, ()
    return dataset, tuple(content.x.shape[1:]) if content.x.ndim > 2 else None


def _build_dataset(
    name: str, parts: RawSplits, config: DataConfig, *, weights: object, pool: Pool | None, find_ids: FindIds | None
) -> Dataset:
    if weights is not None and parts.train.weights is None:  # A table has them already.
        parts = replace(parts, train=replace(parts.train, weights=weight_tensor(weights, len(parts.train))))
    return assemble(name, parts, config, pool=pool, find_ids=find_ids)


def _convert_table(data: Source, test: Source | None, config: DataConfig, weights: object) -> RawSplits:
    if config.schema.is_typed:
        content = table_content(data, None, config.labels, config.schema, weights=weights)
        content = content if test is None else add_test_frame(content, data, test, config)
    else:
        content = table_content(data, test, config.labels, config.schema)
    return from_content(content, "the table", config, keep_features=False, own_numbers=config.own_module)


def _check_applicable(data: Source, test: Source | None, config: DataConfig) -> None:
    """Raise `UsageError` for loading options that do not apply to the type of `data`.

    `data` must not be a DataFrame.
    """
    if (config.schema.ignored or config.schema.weights) and not isinstance(data, str):
        raise UsageError(
            "The options ignore= and sample_weight= select columns by name, but the data have no column names. Pass a "
            "DataFrame or a table file."
        )
    if (option := find_table_option(config)) and not isinstance(data, str):
        raise UsageError(f"{flag(option)} applies only to tables. Pass a DataFrame or a table file, or remove it.")
    if isinstance(data, str | Dataset):
        if test is not None and not (isinstance(data, str) and isinstance(test, str | os.PathLike)):
            raise UsageError(
                "The test= argument cannot be combined with a dataset name, a path or an anabranch.Dataset, unless "
                "both data and test are paths. Pass two paths, or remove the argument."
            )
        return
    for name, value in (("labels", config.labels), ("header", config.header)):
        if value is not None:
            raise UsageError(
                f"{name}={value!r} applies only to files and tables. Remove it and pass a pair (features, labels)."
            )


def _check_loaded(dataset: Dataset, config: DataConfig, *, weighted: bool, pooled: bool) -> None:
    """Raise `UsageError` for loading options that cannot be applied to an already loaded `dataset`."""
    if pooled:
        raise UsageError(
            "partitioned=True cannot be used with an anabranch.Dataset, because each rank has already scaled its "
            "features and numbered its classes separately. Pass a path or arrays instead."
        )
    if weighted or config.binarise or config.subsample != 1 or (config.problem == "regression" and not dataset.targets):
        raise UsageError(
            "Sample weights and the options binarise=, subsample= and problem= cannot be applied to an "
            "anabranch.Dataset that is already loaded. Pass them to anabranch.load instead."
        )


def _collect_arrays(
    data: Source,
    test: Source | None,
    config: DataConfig,
    collate: Collate | None,
    columns: Columns | None,
    *,
    lazy: bool,
    length: int | None,
) -> tuple[Content, bool]:
    """Convert the training and test data to arrays.

    Also return whether each example is a single integer, such as a token ID.
    """
    lazy = lazy and not (config.categorical or config.binarise)
    arrays_of = partial(
        _extract_arrays,
        collate=collate,
        columns=columns or Columns(),
        seed=config.seed,
        lazy=lazy,
        own_module=config.own_module,
    )
    x, y = arrays_of(data, "the training data", length=length, trained=True)
    x_test, y_test = None, None
    if test is not None:
        x_test, y_test = arrays_of(align_test_columns(test, data), "the test data", length=None, trained=False)
        x, y = match_input_form(x, y, x_test)
        x_test, y_test = match_input_form(x_test, y_test, x)
    scalars = config.own_module and x.ndim == 1 and x.dtype.kind in "iu"
    if scalars:
        x, x_test = _as_column(x), None if x_test is None else _as_column(x_test)
    frame = features_of(data)
    names = tuple(frame) if is_frame(frame) and all(isinstance(name, str) for name in frame) else ()
    return Content(x, y, x_test, y_test, columns=names), scalars


def _resolve_config(content: Content, config: DataConfig, as_pictures: Callable[[Array], bool] | None) -> DataConfig:
    """Decide between classification and regression, choose the feature scaling, and return the updated `config`.

    The problem type is classification or regression.
    """
    x, y = content.x, content.y
    scale = _check_lazy_options(x, config, tested=content.x_test is not None)
    regressed = not (config.regression or isinstance(x, LazyArray)) and is_regression(y, config.problem, "the data")
    if not (config.regression or regressed) and y is not None and _has_fractions(y):
        raise UsageError(
            "The targets are not integers, so they cannot be class labels. For a regression, pass a loss such as "
            "torch.nn.functional.mse_loss."
        )
    if config.own_module and scale == "auto" and x.dtype.kind in "iu" and x.dtype.itemsize >= _MIN_ID_BYTES:
        scale = "auto" if as_pictures is not None and as_pictures(x) else "none"
    holdout: Holdout = "auto" if config.holdout == "auto" else "random"  # Stored runs have split arrays at random.
    return replace(config, holdout=holdout, scale=scale, problem="regression" if regressed else "classification")


def _has_fractions(y: Array) -> bool:
    return y.dtype.kind == "f" and bool(np.any(np.isfinite(y) & (y != np.round(y))))


def _convert_arrays(content: Content, config: DataConfig) -> RawSplits:
    """Convert the user's arrays to unscaled training and test examples.

    `config` must come from `_resolve_config`.
    """
    x, y, own_module = content.x, content.y, config.own_module
    text_labels = y is not None and y.dtype.kind in "OSU" and not isinstance(x, LazyArray)
    raw_labels = config.regression or config.keeps_labels or (own_module and not text_labels)
    if raw_labels and config.problem != "regression":
        parts = from_arrays(x, y, content.x_test, content.y_test, "the data", regression=config.regression)
    else:
        unnamed = replace(content, columns=())  # column names must not change how the arrays are scaled
        parts = from_content(unnamed, "the data", config, keep_features=own_module, own_numbers=own_module)
    return replace(parts, columns=content.columns)


def _as_column(x: Array) -> Array:
    """Reshape a vector with one ID per example from shape [n] to [n, 1]."""
    if x.ndim != 1:
        return x
    return LazyArray.of(x.source, (1,), x.dtype, multi_input=x.multi_input) if isinstance(x, LazyArray) else x[:, None]


def _with_ids(dataset: Dataset, find_ids: FindIds) -> Dataset:
    """Mark the features of `dataset` as IDs, such as token IDs, if the user's model expects them.

    `find_ids` probes the model to find out.
    """
    train, preparation = dataset.train, dataset.preparation
    scaling = preparation.scaling if preparation else Scaling(train.scale, train.shift)
    if train.ids or scaling.binary:
        return dataset
    stored = train
    if not scaling.changes_nothing:
        # The unscaled values are no longer available, but zeros and ones are enough to probe the module.
        stored = Examples(train.take(torch.arange(min(2, len(train)))).x.flatten(1).gt(0).long())
    if (ids := find_ids(stored, train.shape or dataset.shape, stored.features.dtype)) is None:
        return dataset
    if ids == "unscaled":
        if scaling.scale.ndim or float(scaling.scale) > _MAX_PIXEL_FACTOR:
            return dataset
        raise UsageError(
            f"The module scales its input itself, but {dataset.name} was already scaled when it was loaded. "
            f"Load it with {flag('scale', 'none')}, or pass the path or the arrays."
        )
    rounded = train.features.dtype == torch.float32 and not train.mapped and float(train.features.max()) >= 2**24
    if rounded or not scaling.changes_nothing:
        raise UsageError(
            f"The model takes IDs, such as token IDs, but they were {'rounded' if rounded else 'scaled'} when the "
            f"dataset {dataset.name} was loaded. Pass the path or the arrays instead of an anabranch.Dataset."
        )
    preparation = replace(preparation or Preparation(scaling, dataset.class_names), scaling=keep_ids(ids))
    return replace(dataset.map_splits(preparation.scaling.apply), preparation=preparation)


def _extract_arrays(
    data: object,
    data_name: str,
    *,
    length: int | None,
    trained: bool,
    seed: int,
    lazy: bool,
    own_module: bool,
    collate: Collate | None,
    columns: Columns,
) -> tuple[Array, Array | None]:
    data = as_torch_dataset(data, data_name, collated=collate is not None)
    if isinstance(data, DataLoader):
        if collate is not None and data.collate_fn not in (collate, default_collate):
            raise UsageError(f"The DataLoader for {data_name} has its own collate_fn. Remove one of the two.")
        data = unwrap_loader(data, data_name, seed, length, trained=trained, lazy=lazy)
    if isinstance(data, IterableDataset) and length:
        data = StreamSource(data, seed, data_name, length=length)
    if collate is not None:
        if isinstance(data, ItemSource):
            data = replace(data, collate=collate)
        elif isinstance(data, TorchDataset) and isinstance(data, Sized):
            data = ItemSource(data, seed, data_name, collate, cache=None if lazy else {})
    if isinstance(data, TorchDataset | ItemSource):
        return arrays_from_torch(data, data_name, seed, lazy=lazy, columns=columns)
    if isinstance(data, tuple | list) and len(data) == 2:
        x, y = data
        try:
            return arrays_from_pair(columns.select(x), y, data_name, mapped=own_module)
        except (ValueError, TypeError, NotImplementedError) as error:  # rows of several lengths, a sparse tensor
            raise UsageError(
                f"Cannot convert {data_name} to arrays ({error}). Pass dense rows of equal length."
            ) from error
    raise UsageError(
        f"Unsupported data type {type(data).__name__}. Pass a pair (features, targets) of arrays or tensors, a "
        "torch.utils.data.Dataset, a DataLoader, a list of dicts or of pairs (features, target), an anabranch.Dataset, "
        "or a name such as 'mnist'."
    )
