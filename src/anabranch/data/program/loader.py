"""A `DataLoader` of PyTorch: what it says of the data, and what a run does in its own way."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import numpy as np
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    default_collate,
)
from torch.utils.data import Dataset as TorchDataset

from anabranch.data.lazy.items import Items
from anabranch.data.lazy.stream import Stream
from anabranch.data.tensors import Array
from anabranch.errors import UsageError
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

    Raises:
        UsageError: its items are batches already.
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
