"""PyTorch's `DataLoader` and `Dataset` as sources of data."""

from collections.abc import Callable, Sized
from functools import lru_cache
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    default_collate,
)
from torch.utils.data import Dataset as TorchDataset

from anabranch.data.config import DataConfig
from anabranch.data.dataset import Dataset
from anabranch.data.division import assemble
from anabranch.data.lazy.samples import array_of
from anabranch.data.lazy.torch_datasets import Items, Stream
from anabranch.data.parts import from_arrays
from anabranch.data.scaling import Scale
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError
from anabranch.seeding import derive_seed, private_generators
from anabranch.utils.notices import notice

_STREAM = int.from_bytes(b"sampler")


def batch_size_of(data: object) -> int | None:
    """The examples of a minibatch, if `data` are a loader that says so."""
    return data.batch_size if isinstance(data, DataLoader) else None


def taken_from(
    loader: DataLoader[Any], what: str, seed: int, length: int | None, *, trained: bool, anew: bool
) -> TorchDataset[Any] | Items:
    """The data set that `loader` reads; or its items, where it has a way of its own to draw or to collate them.

    Args:
        loader: of a map-style data set, or of a stream.
        what: names it in messages.
        seed: of the chance of its items and of its sampler.
        length: of an epoch of a stream.
        trained: whether these are training data, whose order matters.
        anew: whether items are to be asked for again in every epoch.
    """
    if loader.batch_sampler is None:
        raise UsageError(
            f"{what} come in batches of their own (batch_size=None): give single examples, and batch_size."
        )
    _tell_unused(loader, what, trained=trained)
    dataset = loader.dataset
    sampler: Any = loader.sampler
    collate = None if loader.collate_fn is default_collate else loader.collate_fn
    if isinstance(dataset, IterableDataset):
        return Stream(dataset, seed, what, collate, length=length) if length else dataset
    if type(sampler) is SubsetRandomSampler:
        dataset, sampler = Subset(dataset, list(sampler.indices)), SequentialSampler(sampler.indices)
    order = _drawn_by(sampler, seed) if trained and not _takes_each_once(sampler) else None
    if collate is None and order is None and isinstance(dataset, TorchDataset):  # a loader reads lists, too
        return dataset
    return Items(dataset, seed, what, collate, order, kept=None if anew else {})


def _takes_each_once(sampler: Any) -> bool:
    """As a run does; or one worker's part of them, which a run chooses itself."""
    if type(sampler) is RandomSampler:
        return not sampler.replacement and sampler.num_samples == len(sampler.data_source)
    return type(sampler) in (SequentialSampler, DistributedSampler)


def _drawn_by(sampler: Any, seed: int) -> Callable[[int], Array]:
    """The numbers of the items that `sampler` draws for an epoch, the same whoever asks, and how often."""

    @lru_cache(maxsize=2)
    def order(epoch: int) -> Array:
        chance, own = derive_seed(seed, _STREAM, epoch), getattr(sampler, "generator", None)
        before = None if own is None else own.get_state()
        with private_generators(chance):
            if own is not None:
                own.manual_seed(chance)
            drawn = np.fromiter(sampler, np.int64)
        if own is not None:
            own.set_state(before)
        return drawn

    return order


def _tell_unused(loader: DataLoader[Any], what: str, *, trained: bool) -> None:
    if loader.num_workers > 0:
        notice(
            f"num_workers={loader.num_workers} of the DataLoader of {what} is not used: workers read items themselves."
        )
    if not trained or isinstance(loader.dataset, IterableDataset):
        return
    ordered = {
        "batch_sampler": type(loader.batch_sampler) is not BatchSampler,
        "DistributedSampler": isinstance(loader.sampler, DistributedSampler),
        "shuffle=False": type(loader.sampler) is SequentialSampler,
    }
    if unused := next((name for name, found in ordered.items() if found), None):
        notice(
            f"{unused} of the DataLoader of {what} is not used: each worker has a part of its own, in an order that is "
            "new in every epoch."
        )


def from_torch(
    train: TorchDataset[Any],
    test: TorchDataset[Any] | None = None,
    *,
    name: str = "custom",
    seed: int = 0,
    test_fraction: float = 0.2,
    scale: Scale = "auto",
    classes: int | None = None,
) -> Dataset:
    """A data set from map-style PyTorch data sets whose items are (x, y) or x; without `test`, `train` is split.

    Items may be tensors, arrays, or anything that `numpy.asarray` takes, such as PIL images; a `TensorDataset` is
    used as it is, without a loop over its items. The options are those of `load`.

    Raises:
        UsageError: a data set has no length, or an option is wrong.
        DataError: the items have different shapes, or no whole numbers as labels.
    """
    x, y = arrays_of(train, f"the training part of {name}")
    x_test, y_test = (None, None) if test is None else arrays_of(test, f"the test part of {name}")
    parts = from_arrays(x, y, x_test, y_test, name)
    return assemble(name, parts, DataConfig(seed=seed, test_fraction=test_fraction, scale=scale, classes=classes))


def arrays_of(dataset: TorchDataset[Any], what: str) -> tuple[Array, Array | None]:
    """The features [n, ...] and labels [n, ...] of all its items; `what` names it in messages."""
    if isinstance(dataset, TensorDataset):
        return _from_tensors(dataset.tensors, what)
    if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
        raise UsageError(f"{what} is a {type(dataset).__name__} without a length: use a map-style data set.")
    items = [_pair(dataset[i], i, what) for i in range(len(dataset))]
    if not items:
        raise DataError(f"{what} is empty: it needs at least one example.")
    x = _stacked([x for x, _ in items], what)
    labels = [y for _, y in items if y is not None]
    if len(labels) not in (0, len(items)):
        raise DataError(f"{what} has {len(items)} items but {len(labels)} labels: label every item or none.")
    return x, _stacked(labels, f"the labels of {what}") if labels else None


def _from_tensors(tensors: tuple[Tensor, ...], what: str) -> tuple[Array, Array | None]:
    if len(tensors) not in (1, 2):
        raise DataError(f"{what} holds {len(tensors)} tensors: it must hold features, or features and labels.")
    return array_of(tensors[0]), array_of(tensors[1]) if len(tensors) == 2 else None


def _pair(item: Any, index: int, what: str) -> tuple[Array, Array | None]:
    if not isinstance(item, tuple | list):
        return array_of(item), None
    if len(item) not in (1, 2):
        raise DataError(f"item {index} of {what} has {len(item)} fields: items must be x or (x, y).")
    return array_of(item[0]), array_of(item[1]) if len(item) == 2 else None


def _stacked(arrays: list[Array], what: str) -> Array:
    for index, array in enumerate(arrays):
        if array.shape != arrays[0].shape:
            raise DataError(
                f"item {index} of {what} has shape {list(array.shape)} but item 0 has {list(arrays[0].shape)}: "
                "all items need the same shape."
            )
    return np.stack(arrays)
