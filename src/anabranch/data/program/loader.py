"""PyTorch's `DataLoader` and `Dataset` as sources of data."""

from collections.abc import Callable, Sequence, Sized
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, cast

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
    WeightedRandomSampler,
    default_collate,
)
from torch.utils.data import Dataset as TorchDataset

from anabranch.data.config import DataConfig
from anabranch.data.dataset import Dataset
from anabranch.data.division import assemble
from anabranch.data.lazy.samples import array_of
from anabranch.data.lazy.torch_datasets import ItemSource, StreamSource
from anabranch.data.parts import from_arrays
from anabranch.data.scaling import Scale
from anabranch.data.sources import remember_loader
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError
from anabranch.seeding import derive_seed, private_generators
from anabranch.utils.notices import notice

_STREAM = int.from_bytes(b"sampler")


def batch_size_of(data: object) -> int | None:
    """Return the batch size of `data` if it is a `DataLoader` that has one, otherwise None."""
    if not isinstance(data, DataLoader):
        return None
    return data.batch_sampler.batch_size if type(data.batch_sampler) is BatchSampler else data.batch_size


def unwrap_loader(
    loader: DataLoader[Any], data_name: str, seed: int, length: int | None, *, trained: bool, lazy: bool
) -> TorchDataset[Any] | ItemSource:
    """Extract the dataset from a `DataLoader`, preserving a custom sampler or collate function.

    To preserve them, the dataset is wrapped in an `ItemSource`.

    Args:
        loader: Loader of a map-style or iterable dataset.
        data_name: Name of the data in messages.
        seed: Base seed for the random transforms and for the sampler.
        length: Number of items per epoch for an iterable dataset.
        trained: Whether these are training data. The sampler of test data only selects the examples.
        lazy: Whether items are read again in every epoch instead of being cached.
    """
    if loader.batch_sampler is None:
        raise UsageError(
            f"The DataLoader for {data_name} has batch_size=None, but pre-batched data are not supported. Return "
            "single examples from the dataset and set batch_size."
        )
    dataset = loader.dataset
    sampler = _find_sampler(loader.batch_sampler, data_name, seed, trained=trained)
    _warn_ignored_settings(loader, sampler, data_name, trained=trained)
    collate = None if loader.collate_fn is default_collate else loader.collate_fn
    if isinstance(dataset, IterableDataset):
        return StreamSource(dataset, seed, data_name, collate, length=length) if length else dataset
    order = None
    if (indices := _list_selected(sampler, seed, trained=trained)) is None:
        order = _make_epoch_order(sampler, seed) if trained and type(sampler) is not DistributedSampler else None
    elif len(indices) != len(cast(Sized, dataset)) or type(sampler) is SubsetRandomSampler:
        dataset = Subset(dataset, list(indices))
    if collate is None and order is None and isinstance(dataset, TorchDataset):  # a loader reads lists, too
        return dataset
    return ItemSource(dataset, seed, data_name, collate, order, cache=None if lazy else {})


def _find_sampler(batch_sampler: Any, data_name: str, seed: int, *, trained: bool) -> Any:
    """Return the sampler of the single examples that `batch_sampler` puts into batches."""
    if type(batch_sampler) is BatchSampler:
        return batch_sampler.sampler
    if trained:
        raise UsageError(
            f"The DataLoader for {data_name} has the batch_sampler {type(batch_sampler).__name__}, but fit forms the "
            "batches itself. If only the choice of examples matters, pass a sampler and a batch_size instead. To keep "
            "these batches, train in your own loop with anabranch.spread."
        )
    with private_generators(derive_seed(seed, _STREAM)):
        return [int(index) for batch in batch_sampler for index in batch]


def _list_selected(sampler: Any, seed: int, *, trained: bool) -> Sequence[int] | None:
    """Return the indices that `sampler` selects in every epoch, in some order, or None if they may vary."""
    kind = type(sampler)
    if kind is SubsetRandomSampler:
        return list(sampler.indices)
    if kind is SequentialSampler:
        return range(len(sampler))
    if kind is RandomSampler:
        is_permutation = not sampler.replacement and sampler.num_samples == len(sampler.data_source)
        return range(len(sampler.data_source)) if is_permutation or not trained else None
    if trained or isinstance(sampler, DistributedSampler):
        return None
    if kind is WeightedRandomSampler:  # A test counts each example once.
        return cast(list[int], sampler.weights.nonzero().flatten().tolist())
    return cast(list[int], np.unique(_make_epoch_order(sampler, seed)(0)).tolist())


def _make_epoch_order(sampler: Any, seed: int) -> Callable[[int], Array]:
    """Return a function that gives the indices drawn by `sampler` in a given epoch.

    The indices are the same on every rank and in every call.
    """

    @lru_cache(maxsize=2)
    def order(epoch: int) -> Array:
        epoch_seed, rng = derive_seed(seed, _STREAM, epoch), getattr(sampler, "generator", None)
        rng_state = None if rng is None else rng.get_state()
        with private_generators(epoch_seed):
            if rng is not None:
                rng.manual_seed(epoch_seed)
            indices = np.fromiter(sampler, np.int64)
        if rng is not None:
            rng.set_state(rng_state)
        return indices

    return order


def _warn_ignored_settings(loader: DataLoader[Any], sampler: Any, data_name: str, *, trained: bool) -> None:
    if loader.num_workers > 0:
        notice(
            f"Ignoring num_workers={loader.num_workers} in the DataLoader for {data_name}. "
            "Each rank reads its own items."
        )
    if not trained or isinstance(loader.dataset, IterableDataset):
        return
    ignored_settings = {
        "DistributedSampler": isinstance(sampler, DistributedSampler),
        "shuffle=False": type(sampler) is SequentialSampler,
    }
    if unused := next((name for name, is_set in ignored_settings.items() if is_set), None):
        notice(
            f"Ignoring {unused} in the DataLoader for {data_name}. Each worker gets its own shard and reshuffles it in "
            "every epoch."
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
    """Load map-style PyTorch datasets into an in-memory `Dataset`. Each item is either x or a pair (x, y).

    Items may be tensors, arrays, or anything that `numpy.asarray` accepts, such as PIL images. The tensors of a
    `TensorDataset` are used directly. Without `test`, a test set is split from `train`. `name` is used in messages, and
    the other options are described in `load`.

    Raises:
        UsageError: A dataset has no length, or an option is invalid.
        DataError: The items have different shapes, or the labels are not integers.
    """
    config = DataConfig(seed=seed, test_fraction=test_fraction, scale=scale, classes=classes)
    load = partial(_load_from_torch, train, test, name, config)
    return remember_loader(load(), load)


def _load_from_torch(
    train: TorchDataset[Any], test: TorchDataset[Any] | None, name: str, config: DataConfig, **changes: Any
) -> Dataset:
    changes.pop("upgrade", None)  # It concerns only files.
    x, y = arrays_of(train, f"the training set of {name}")
    x_test, y_test = (None, None) if test is None else arrays_of(test, f"the test set of {name}")
    parts = from_arrays(x, y, x_test, y_test, name)
    return assemble(name, parts, replace(config, **changes))


def arrays_of(dataset: TorchDataset[Any], data_name: str) -> tuple[Array, Array | None]:
    """Stack all items of a PyTorch dataset into a feature array and a label array."""
    if isinstance(dataset, TensorDataset):
        return _from_tensors(dataset.tensors, data_name)
    if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
        raise UsageError(
            f"Cannot use {type(dataset).__name__} as {data_name}, because it has no fixed length. "
            "Use a map-style dataset."
        )
    items = [_split_item(dataset[i], i, data_name) for i in range(len(dataset))]
    if not items:
        raise DataError(f"No examples in {data_name}. Provide at least one.")
    x = _stack_items([x for x, _ in items], data_name)
    labels = [y for _, y in items if y is not None]
    if len(labels) not in (0, len(items)):
        raise DataError(
            f"Only {len(labels)} of the {len(items)} items in {data_name} have labels. "
            "Provide labels for all items or for none."
        )
    return x, _stack_items(labels, f"the labels of {data_name}") if labels else None


def _from_tensors(tensors: tuple[Tensor, ...], data_name: str) -> tuple[Array, Array | None]:
    if len(tensors) not in (1, 2):
        raise DataError(f"Expected a TensorDataset of (x) or (x, y), but {data_name} has {len(tensors)} tensors.")
    return array_of(tensors[0]), array_of(tensors[1]) if len(tensors) == 2 else None


def _split_item(item: Any, index: int, data_name: str) -> tuple[Array, Array | None]:
    if not isinstance(item, tuple | list):
        return array_of(item), None
    if len(item) not in (1, 2):
        raise DataError(f"Item {index} of {data_name} has {len(item)} fields. Items must be x or (x, y).")
    return array_of(item[0]), array_of(item[1]) if len(item) == 2 else None


def _stack_items(arrays: list[Array], data_name: str) -> Array:
    for index, array in enumerate(arrays):
        if array.shape != arrays[0].shape:
            raise DataError(
                f"Item {index} of {data_name} has shape {list(array.shape)}, but item 0 has shape "
                f"{list(arrays[0].shape)}. All items must have the same shape."
            )
    return np.stack(arrays)
