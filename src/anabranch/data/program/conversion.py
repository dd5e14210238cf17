"""Conversion of PyTorch datasets and pairs (features, targets) to arrays, or to placeholders for lazy features."""

from collections.abc import Mapping, Sized
from dataclasses import replace
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import Dataset as TorchDataset
from torch.utils.data import IterableDataset, Subset, TensorDataset

from anabranch.data.formats.arrays.numpy_files import MAP_ABOVE_BYTES
from anabranch.data.lazy.columns import Columns
from anabranch.data.lazy.lazy_dataset import (
    ArraySource,
    LazyArray,
    is_corpus,
    make_corpus,
    make_placeholder,
    scan_items,
)
from anabranch.data.lazy.lazy_dataset import Source as LazySource
from anabranch.data.lazy.samples import Sample, array_of, merge_samples, sample_of
from anabranch.data.lazy.torch_datasets import ItemSource, StreamSource
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError


def arrays_from_torch(
    dataset: TorchDataset[Any] | ItemSource, data_name: str, seed: int, *, lazy: bool, columns: Columns | None = None
) -> tuple[Array, Array | None]:
    """Return the features and labels of a PyTorch dataset as arrays.

    Features that are loaded on demand are represented by a `LazyArray` placeholder.

    Args:
        dataset: Map-style dataset, or a source that wraps a dataset. Items may hold multiple inputs.
        data_name: Name of the data in messages.
        seed: Base seed for the random transforms of the dataset.
        lazy: Whether items are read again in every epoch. A plain `TensorDataset` never is. Streams and data with a
            custom collate function or sampler always go through their source.
        columns: Keyword arguments that the module takes. Default: all numeric columns.
    """
    if isinstance(dataset, ItemSource):
        items = dataset
    elif (sample := _tensor_dataset_arrays(dataset)) is not None:
        return _in_memory(sample, data_name)
    elif isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
        raise UsageError(
            f"Cannot use {type(dataset).__name__} as {data_name}, because it has no fixed length. Use a map-style "
            "dataset, or pass steps_per_epoch or max_steps to anabranch.fit to train on an IterableDataset."
        )
    else:
        items = ItemSource(dataset, seed, data_name)
    items = replace(items, columns=columns or items.columns)
    if lazy or items.collate is not None or items.order is not None or isinstance(items, StreamSource):
        return scan_items(items)
    return _in_memory(merge_samples([sample for _, sample in items.blocks()], np.concatenate), data_name)


def arrays_from_pair(x: Any, y: Any, data_name: str, *, mapped: bool) -> tuple[Array, Array | None]:
    """Convert the user's features `x` and labels `y` to arrays.

    Features that are loaded on demand are represented by a `LazyArray` placeholder.

    Args:
        x: Feature array, or a tuple or dict of arrays for a module with multiple inputs.
        y: Labels, or None.
        data_name: Name of the data in messages.
        mapped: Whether memory-mapped features stay mapped even if they are small.
    """
    labels = None if y is None else array_of(y)
    is_multi_input = isinstance(x, Mapping) or (isinstance(x, tuple) and _is_multi_input(x, labels))
    if mapped and _is_mapped(x if y is None else y) and (is_multi_input or isinstance(x, np.ndarray)):
        sample = sample_of((x, labels), data_name)
        lengths = {array.shape[:1] for array in (*sample.inputs, *([] if labels is None else [labels]))}
        if len(lengths) == 1 and sample.inputs[0].ndim and is_corpus(sample, len(sample.inputs[0])):
            return make_corpus(ArraySource(sample), sample, sample.inputs[0].dtype)
    if is_multi_input:
        return _in_memory(sample_of((x, labels), data_name), data_name)
    if _is_mapped(x) and (mapped or x.nbytes > MAP_ABOVE_BYTES) and x.ndim > 1:
        columns = ArraySource(Sample((x,), {}))
        return make_placeholder(columns, columns.arrays, x.dtype), labels
    return array_of(x), labels


def _in_memory(sample: Sample, data_name: str) -> tuple[Array, Array | None]:
    if not sample.multi_input:
        return sample.args[0], sample.target
    lengths = sorted({len(array) for array in sample.inputs})
    if len(lengths) > 1:
        raise DataError(
            f"The model inputs in {data_name} differ in length, from {lengths[0]} to {lengths[-1]} rows. All inputs "
            "must have the same number of rows."
        )
    columns = ArraySource(Sample(sample.args, sample.kwargs, multi_input=True))
    return make_placeholder(columns, columns.arrays, np.float32), sample.target


def _tensor_dataset_arrays(dataset: TorchDataset[Any]) -> Sample | None:
    """Return the arrays of a plain `TensorDataset` or of a `Subset` of one, or None for any other dataset."""
    if isinstance(dataset, TensorDataset) and type(dataset).__getitem__ is TensorDataset.__getitem__:
        return sample_of(dataset.tensors, "the data")
    if type(dataset) is Subset:
        sample, rows = _tensor_dataset_arrays(dataset.dataset), array_of(dataset.indices).astype(np.int64)
        return sample and sample.map_arrays(lambda array: array[rows])
    return None


def _is_multi_input(x: tuple[Any, ...], labels: Array | None) -> bool:
    """Return whether the tuple `x` holds one array per model input, as opposed to one row per example."""
    if labels is None or not all(isinstance(part, Tensor | np.ndarray) and part.ndim > 0 for part in x):
        return False
    return len(x) != len(labels) or {len(part) for part in x} == {len(labels)}


def _is_mapped(x: Any) -> bool:
    """Return whether the array `x` is memory-mapped from a file.

    Checking its type is not enough: arrays computed from a memmap have that type, but no file.
    """
    return isinstance(x, np.memmap) and getattr(x, "_mmap", None) is not None


def match_input_form(x: Array, y: Array | None, others: Array | None) -> tuple[Array, Array | None]:
    """Give the training and test sets the same batch format when either one has several model inputs.

    Return the features `x` and the labels `y` of one of the two sets, converted if necessary.

    `others` holds the features of the other split. Multiple inputs and collated batches reach the module unscaled, in
    their original shape and dtype, so both splits must be treated the same way.
    """
    if others is None or not (_has_multiple_inputs(x) or _has_multiple_inputs(others)):
        return x, y
    # The width of a collated batch is up to the collate function, so the width of the other split is used.
    reference = others if _is_collated(x) or (_is_collated(others) and not _has_multiple_inputs(x)) else x
    placeholder = LazyArray.of(
        _unscaled_source(x, y), (int(np.prod(reference.shape[1:])),), np.float32, multi_input=True
    )
    placeholder.is_corpus = isinstance(x, LazyArray) and x.is_corpus
    placeholder.variable_targets = any(isinstance(part, LazyArray) and part.variable_targets for part in (x, others))
    placeholder.is_corpus &= not placeholder.variable_targets
    return placeholder, np.zeros(len(x), np.float32) if placeholder.variable_targets and y is not None else y


def _unscaled_source(x: Array, y: Array | None) -> LazySource:
    if not isinstance(x, LazyArray):
        return ArraySource(Sample((x,), {}, y, multi_input=True))
    if isinstance(x.source, ItemSource):
        return replace(x.source, as_is=True)
    return ArraySource(replace(x.source.arrays, multi_input=True)) if isinstance(x.source, ArraySource) else x.source


def _has_multiple_inputs(x: Array) -> bool:
    return isinstance(x, LazyArray) and x.multi_input


def _is_collated(x: Array) -> bool:
    return isinstance(x, LazyArray) and isinstance(x.source, ItemSource) and x.source.collate is not None
