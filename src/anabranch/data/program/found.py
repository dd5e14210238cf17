"""The arrays of what a program gives as data; or what stands for them, where they are not to be copied into memory."""

from collections.abc import Sized
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import Dataset as TorchDataset
from torch.utils.data import IterableDataset, Subset, TensorDataset

from anabranch.data.formats.arrays.numpy_files import MAP_ABOVE_BYTES
from anabranch.data.lazy.items import Items
from anabranch.data.lazy.lazy_dataset import Columns, asked_once, standing_for
from anabranch.data.lazy.samples import Sample, array_of, sample_of, together
from anabranch.data.lazy.stream import Stream
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError


def of_torch(dataset: TorchDataset[Any] | Items, what: str, seed: int, *, anew: bool) -> tuple[Array, Array | None]:
    """The features and labels of a data set of PyTorch, whose items may be several inputs.

    Args:
        dataset: with a length; or its items.
        what: names it in messages.
        seed: of the chance of its items.
        anew: whether items are to be asked for again in every epoch; tensors that are only indexed need not be, and
            streams, and what is collated or drawn in a way of its own, always are.

    Raises:
        UsageError: it has no length.
        DataError: as `Items.blocks`.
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

    Raises:
        DataError: the arrays have different lengths.
        ValueError, TypeError, NotImplementedError: they cannot be made arrays.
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
