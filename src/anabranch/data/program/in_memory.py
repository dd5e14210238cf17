"""Conversion of the data that a program passes to a `Dataset`: arrays, tensors, frames, PyTorch data sets or paths."""

from collections.abc import Callable, Sequence, Sized
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset
from torch.utils.data import Dataset as TorchDataset

from anabranch.data.config import CURRENT, DataConfig
from anabranch.data.dataset import Dataset
from anabranch.data.division import FindIds, Parts, Pool, assemble
from anabranch.data.examples import Examples
from anabranch.data.formats.arrays.numpy_files import MAP_ABOVE_BYTES
from anabranch.data.formats.content import Content, Header
from anabranch.data.labels import Problem, is_regression, weight_tensor
from anabranch.data.lazy.lazy_dataset import Columns, Unread, asked_once, standing_for
from anabranch.data.lazy.lazy_dataset import Source as LazySource
from anabranch.data.lazy.samples import Sample, array_of, sample_of, together
from anabranch.data.lazy.torch_datasets import Items, Stream
from anabranch.data.legacy.rules import TODAY, Rules
from anabranch.data.parts import from_arrays, from_content
from anabranch.data.preparation import Preparation
from anabranch.data.program.frames import aligned, features_of, is_frame, is_table, table_content
from anabranch.data.program.loader import taken_from
from anabranch.data.scaling import Binary, Scale, Scaling, keep_ids
from anabranch.data.sources import build_config, read
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError, flag

# Extraction of arrays. Data that are not to be copied into memory are represented by an `Unread` placeholder.


def of_torch(dataset: TorchDataset[Any] | Items, what: str, seed: int, *, anew: bool) -> tuple[Array, Array | None]:
    """The features and labels of a data set of PyTorch, whose items may be several inputs.

    Args:
        dataset: with a length; or its items.
        what: names it in messages.
        seed: of the chance of its items.
        anew: whether items are to be asked for again in every epoch; tensors that are only indexed need not be, and
            streams, and what is collated or drawn in a way of its own, always are.
    """
    if isinstance(dataset, Items):
        items = dataset
    elif (sample := _tensors(dataset)) is not None:
        return _in_memory(sample, what)
    elif isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
        raise UsageError(
            f"{what} is a {type(dataset).__name__} without a length: use a map-style data set; or, to train on "
            "a stream, anabranch.fit with steps_per_epoch."
        )
    else:
        items = Items(dataset, seed, what)
    if anew or items.collate is not None or items.order is not None or isinstance(items, Stream):
        return asked_once(items)
    return _in_memory(together([sample for _, sample in items.blocks()], np.concatenate), what)


def of_pair(x: Any, y: Any, what: str, *, mapped: bool) -> tuple[Array, Array | None]:
    """The features and labels of a pair: x is an array, or a tuple or dict of arrays for a module with several inputs.

    Args:
        x: features.
        y: labels, or None.
        what: names them in messages.
        mapped: whether features that are mapped from a file stay there, however small.
    """
    labels = None if y is None else array_of(y)
    if isinstance(x, dict) or (isinstance(x, tuple) and _side_by_side(x, labels)):
        return _in_memory(sample_of((x, labels), what), what)
    if _is_mapped(x) and (mapped or x.nbytes > MAP_ABOVE_BYTES) and x.ndim > 1:
        columns = Columns(Sample((x,), {}))
        return standing_for(columns, columns.whole, x.dtype), labels
    return array_of(x), labels


def _in_memory(sample: Sample, what: str) -> tuple[Array, Array | None]:
    if not sample.several:
        return sample.places[0], sample.target
    lengths = sorted({len(array) for array in sample.inputs})
    if len(lengths) > 1:
        raise DataError(f"the inputs of {what} have {lengths[0]} to {lengths[-1]} rows: give each as many.")
    columns = Columns(Sample(sample.places, sample.names, several=True))
    return standing_for(columns, columns.whole, np.float32), sample.target


def _tensors(dataset: TorchDataset[Any]) -> Sample | None:
    """Of a data set that does nothing but index tensors; None for all others."""
    if isinstance(dataset, TensorDataset) and type(dataset).__getitem__ is TensorDataset.__getitem__:
        return sample_of(dataset.tensors, "the data")
    if type(dataset) is Subset:
        sample, rows = _tensors(dataset.dataset), array_of(dataset.indices).astype(np.int64)
        return sample and sample.mapped(lambda array: array[rows])
    return None


def _side_by_side(x: tuple[Any, ...], labels: Array | None) -> bool:
    """Whether these are several inputs, and not one row for each label."""
    if labels is None or not all(isinstance(part, Tensor | np.ndarray) and part.ndim > 0 for part in x):
        return False
    return len(x) != len(labels) or {len(part) for part in x} == {len(labels)}


def _is_mapped(x: Any) -> bool:
    """Whether `x` is memory of a file: what was computed from such an array has its type, too."""
    return isinstance(x, np.memmap) and getattr(x, "_mmap", None) is not None


# Restrictions on data that are read batch by batch, and the matching of their training and test splits.


def _check_limits(x: Array, config: DataConfig, *, tested: bool) -> Scale:
    """Check that lazily read training features support the options, and return the scale to use for them.

    `tested` says whether the user passed test data.
    """
    scale, own_module = config.scale, config.own_module
    if not isinstance(x, Unread):
        return scale
    _check_source(x, own_module=own_module, tested=tested)
    if x.loose and not config.regression:
        raise UsageError("the targets are more than a number for each example: give a loss that takes them.")
    if not x.several:
        return scale
    if not own_module:
        raise UsageError(
            "only a module of your own takes several inputs, or what a collate_fn makes: join them along one axis."
        )
    if scale not in ("auto", "none"):
        raise UsageError(
            f"{flag('scale')} {scale} is for one input, but the data have several: scale each before you give it."
        )
    return "none"


def _check_source(x: Unread, *, own_module: bool, tested: bool) -> None:
    if isinstance(x.source, Stream):
        source, reason = "a stream", "has no part that can be held out"
    elif isinstance(x.source, Items) and x.source.order is not None:
        source, reason = (
            "a DataLoader with a sampler of its own",
            "may draw an item twice, so that none can be held out",
        )
    else:
        return
    if not own_module:
        raise UsageError(f"{source} is for a module of your own: give a torch.nn.Module, or other data.")
    if not tested:
        raise UsageError(f"{source} {reason}: give test.")


def beside(x: Array, y: Array | None, others: Array | None) -> tuple[Array, Array | None]:
    """The features `x` and labels `y` of one part, in the manner of the features `others` of the other part.

    Several inputs, and what a program collates, reach a module in their own shape and type, and unscaled.
    """
    if others is None or not (_has_several(x) or _has_several(others)):
        return x, y
    # How wide a batch is that a program collates is its own affair.
    like = others if _is_collated(x) or (_is_collated(others) and not _has_several(x)) else x
    found = Unread.of(_as_they_are(x, y), (int(np.prod(like.shape[1:])),), np.float32, several=True)
    found.loose = any(isinstance(part, Unread) and part.loose for part in (x, others))
    return found, np.zeros(len(x), np.float32) if found.loose and y is not None else y


def _as_they_are(x: Array, y: Array | None) -> LazySource:
    if not isinstance(x, Unread):
        return Columns(Sample((x,), {}, y, several=True))
    if isinstance(x.source, Items):
        return replace(x.source, as_is=True)
    return Columns(replace(x.source.whole, several=True)) if isinstance(x.source, Columns) else x.source


def _has_several(x: Array) -> bool:
    return isinstance(x, Unread) and x.several


def _is_collated(x: Array) -> bool:
    return isinstance(x, Unread) and isinstance(x.source, Items) and x.source.collate is not None


Source = str | Dataset | TorchDataset[Any] | DataLoader[Any] | tuple[Any, Any]
"""A name or path, as of `load`; a checked data set; a map-style data set of PyTorch, or a loader of one; a pair of
features and targets."""

Shape = tuple[int, ...]

_WORDS = 2  # bytes of integers that may be the words of an embedding; narrower ones are pictures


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
    rules: Rules = TODAY,
    anew: bool = False,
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
) -> tuple[Dataset, Shape | None]:
    """A data set, and the shape of one example where that is no row: ours are rows [features].

    Args:
        data: to train on.
        test: to be tested on, of the same kind; unless given a part of `data` is held out, if they have none.
        regression: whether targets may be any numbers: of integers, one for each example and none below zero, they are
            classes for all that; else they keep their values and their shape. Without it they must be classes.
        seed: of the split.
        test_fraction: as for `load`.
        scale: as for `load`; targets are never scaled.
        own_module: whether a program's own module learns from them, which gets arrays as they are, unless `scale` says
            otherwise, but for bytes, which are pictures, and what `as_pictures` finds. Its classes are the labels' own
            numbers.
        labels: as for `load`.
        header: as for `load`.
        rules: as for `load`.
        anew: whether items of a data set of PyTorch are to be asked for again in every epoch.
        length: how many examples an epoch of a stream (an `IterableDataset`) has.
        dtype: as for `load`.
        as_pictures: whether the module wants whole numbers scaled as those of pictures are, by their largest; unless
            given it does not, for they may be the words of an embedding.
        pool: as for `assemble`.
        problem: as for `load`.
        ignore: as for `load`.
        sample_weight: as for `load`.
        subsample: as for `load`.
        categorical: as for `load`.
        binarise: as for `load`.
        weights: of the examples of `data`, as numbers.
        find_ids: decides whether the features are ids, which are not scaled.

    Raises:
        UsageError: what cannot be data, or does not go together.
        DataError: their content does not fit together.
    """
    config = build_config(locals())
    build = partial(_build_dataset, weights=weights, pool=pool, find_ids=find_ids)
    if is_table(data, config.schema):
        return build("the table", _convert_table(data, test, config), config), None
    _check_applicable(data, test, config)
    if isinstance(data, Dataset):
        _check_loaded(data, config, weighted=weights is not None, pooled=pool is not None)
        return _with_ids(data, find_ids) if find_ids else data, None
    if isinstance(data, str):
        return build(data, read(data, config), config), None
    content, scalars = _collect_arrays(data, test, config, anew=anew, length=length)
    config = _resolve_config(content, config, as_pictures)
    dataset = build("the data", _convert_arrays(content, config), config)
    if scalars and dataset.train.ids:
        return dataset, ()
    return dataset, tuple(content.x.shape[1:]) if content.x.ndim > 2 else None


def _build_dataset(
    name: str, parts: Parts, config: DataConfig, *, weights: object, pool: Pool | None, find_ids: FindIds | None
) -> Dataset:
    if weights is not None:
        parts = replace(parts, train=replace(parts.train, weights=weight_tensor(weights, len(parts.train))))
    return assemble(name, parts, config, pool=pool, find_ids=find_ids)


def _convert_table(data: Source, test: Source | None, config: DataConfig) -> Parts:
    content = table_content(data, test, config.labels, config.schema)
    config = replace(config, behavior=CURRENT)  # the settings of earlier releases do not apply to data frames
    return from_content(content, "the table", config, keep_features=False, own_numbers=config.own_module)


def _check_applicable(data: Source, test: Source | None, config: DataConfig) -> None:
    """Reject options that do not apply to this kind of data, which is not a data frame."""
    if (config.schema.ignored or config.schema.weights) and not isinstance(data, str):
        raise UsageError("only tables have columns to name: give a data frame, or a file.")
    if isinstance(data, str | Dataset):
        if test is not None:
            raise UsageError("test goes with arrays or a data set of PyTorch: a named one, or ours, has its own.")
        return
    for name, value in (("labels", config.labels), ("header", config.header)):
        if value is not None:
            raise UsageError(f"{name} is {value!r}, but only files have columns: give a pair (features, labels).")


def _check_loaded(dataset: Dataset, config: DataConfig, *, weighted: bool, pooled: bool) -> None:
    """Reject options that would have had to be applied when `dataset` was loaded."""
    if pooled:
        raise UsageError(
            "an anabranch.Dataset is scaled and numbered by its own examples, and the other ranks' by theirs: "
            "with partitioned give a path, or arrays."
        )
    if weighted or config.binarise or config.subsample != 1 or (config.problem == "regression" and not dataset.targets):
        raise UsageError("an anabranch.Dataset is ready: say how to read it to load, not to fit.")


def _collect_arrays(
    data: Source, test: Source | None, config: DataConfig, *, anew: bool, length: int | None
) -> tuple[Content, bool]:
    """Return the arrays of the training and test data, and whether each example was a single integer."""
    anew = anew and not (config.categorical or config.binarise)
    arrays_of = partial(_arrays, seed=config.seed, anew=anew, own_module=config.own_module)
    x, y = arrays_of(data, "the training data", length=length, trained=True)
    x_test, y_test = None, None
    if test is not None:
        x_test, y_test = arrays_of(aligned(test, data), "the test data", length=None, trained=False)
        x, y = beside(x, y, x_test)
        x_test, y_test = beside(x_test, y_test, x)
    scalars = config.own_module and x.ndim == 1 and x.dtype.kind in "iu"
    if scalars:
        x, x_test = _as_column(x), None if x_test is None else _as_column(x_test)
    frame = features_of(data)
    columns = tuple(frame) if is_frame(frame) and all(isinstance(name, str) for name in frame) else ()
    return Content(x, y, x_test, y_test, columns=columns), scalars


def _resolve_config(content: Content, config: DataConfig, as_pictures: Callable[[Array], bool] | None) -> DataConfig:
    """Decide the problem and the scale for a program's arrays."""
    x, y = content.x, content.y
    scale = _check_limits(x, config, tested=content.x_test is not None)
    regressed = not (config.regression or isinstance(x, Unread)) and is_regression(y, config.problem, "the data")
    if not (config.regression or regressed) and y is not None and _has_fractions(y):
        raise UsageError(
            "the targets are no whole numbers, which classes are: for a regression, give a loss, such as "
            "torch.nn.functional.mse_loss."
        )
    if config.own_module and scale == "auto" and x.dtype.kind in "iu" and x.dtype.itemsize >= _WORDS:
        when = config.behavior.scale_wide_integers
        scaled = when == "always" or (when == "if_images" and as_pictures is not None and as_pictures(x))
        scale = "auto" if scaled else "none"
    return replace(config, scale=scale, problem="regression" if regressed else "classification")


def _has_fractions(y: Array) -> bool:
    return y.dtype.kind == "f" and bool(np.any(np.isfinite(y) & (y != np.round(y))))


def _convert_arrays(content: Content, config: DataConfig) -> Parts:
    """Convert a program's arrays to tensors, with a `config` from `_resolve_config`."""
    x, y, own_module = content.x, content.y, config.own_module
    text_labels = y is not None and y.dtype.kind in "OSU" and not isinstance(x, Unread)
    raw_labels = config.regression or config.behavior.raw_labels or (own_module and not text_labels)
    if raw_labels and config.problem != "regression":
        parts = from_arrays(x, y, content.x_test, content.y_test, "the data", regression=config.regression)
    else:
        unnamed = replace(content, columns=())  # column names must not change how the arrays are scaled
        parts = from_content(unnamed, "the data", config, keep_features=own_module, own_numbers=own_module)
    return replace(parts, columns=content.columns)


def _as_column(x: Array) -> Array:
    """Turn one id per example [n] into rows [n, 1]."""
    if x.ndim != 1:
        return x
    return Unread.of(x.source, (1,), x.dtype, several=x.several) if isinstance(x, Unread) else x[:, None]


def _with_ids(dataset: Dataset, find_ids: FindIds) -> Dataset:
    """Mark the features of a loaded data set as ids if the module takes them so."""
    train, preparation = dataset.train, dataset.preparation
    scaling = preparation.scaling if preparation else Scaling(train.scale, train.shift)
    if train.ids or scaling.binary:
        return dataset
    stored = train
    if not scaling.changes_nothing:
        # The values before scaling are gone, but 0 and 1 show as well what the module does with its input.
        stored = Examples(train.take(torch.arange(min(2, len(train)))).x.flatten(1).gt(0).long())
    if (ids := find_ids(stored, train.shape or dataset.shape, stored.features.dtype)) is None:
        return dataset
    rounded = train.features.dtype == torch.float32 and not train.mapped and float(train.features.max()) >= 2**24
    if rounded or not scaling.changes_nothing:
        raise UsageError(
            f"The module takes ids, but loading {dataset.name} has {'rounded' if rounded else 'scaled'} them. Pass the "
            "path or the arrays instead of an anabranch.Dataset."
        )
    preparation = replace(preparation or Preparation(scaling, dataset.class_names), scaling=keep_ids(ids))
    return replace(dataset.each(preparation.scaling.apply), preparation=preparation)


def _arrays(
    data: object, what: str, *, length: int | None, trained: bool, seed: int, anew: bool, own_module: bool
) -> tuple[Array, Array | None]:
    if isinstance(data, DataLoader):
        data = taken_from(data, what, seed, length, trained=trained, anew=anew)
    if isinstance(data, IterableDataset) and length:
        data = Stream(data, seed, what, length=length)
    if isinstance(data, TorchDataset | Items):
        return of_torch(data, what, seed, anew=anew)
    if isinstance(data, tuple | list) and len(data) == 2:
        x, y = data
        try:
            return of_pair(x, y, what, mapped=own_module)
        except (ValueError, TypeError, NotImplementedError) as error:  # rows of several lengths, a sparse tensor
            raise UsageError(f"{what} cannot be made arrays ({error}): give rows of one length, and dense.") from error
    raise UsageError(
        f"a {type(data).__name__} is no data: give a pair (features, targets) of arrays or tensors, a "
        "torch.utils.data.Dataset, an anabranch.data.Dataset, or a name such as 'mnist'."
    )
