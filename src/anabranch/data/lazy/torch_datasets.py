"""Map-style and iterable PyTorch datasets, read again in every epoch so that random transforms vary."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from anabranch.data.lazy.columns import Collate, Columns
from anabranch.data.lazy.samples import Sample, check_same_structure, merge_samples, sample_of
from anabranch.data.lazy.streams import Stream
from anabranch.data.tensors import Array
from anabranch.errors import DataError
from anabranch.seeding import derive_item_seeds, derive_seed, private_generators, seed_global_generators
from anabranch.utils.status import with_progress

_ITEMS_STREAM = int.from_bytes(b"items")
_BLOCK = 64  # Items per batch when the full dataset is scanned.


@dataclass(frozen=True, eq=False)
class ItemSource:
    """A source that reads batches from a map-style PyTorch dataset.

    The global RNGs of torch, NumPy and Python are seeded for each item from (seed, epoch, index), so random transforms
    do not depend on which rank reads an item, or in which order.

    Attributes:
        dataset: Object with `__getitem__` and `__len__`.
        seed: Base seed for random transforms.
        data_name: Name of the dataset in messages.
        collate: Function that turns a list of items into a batch, which the module receives unchanged. With None, the
            items must have equal shapes and are stacked.
        order: Function that returns the item indices of an epoch, for a sampler that skips or repeats items.
        cache: Items by index, if each item is to be read only once, with the seed of epoch 0.
        as_is: Whether the module receives the inputs in their original shape and dtype, even if there is only one.
        columns: Keyword arguments that the module takes.
    """

    dataset: Any
    seed: int
    data_name: str
    collate: Collate | None = None
    order: Callable[[int], Array] | None = None
    cache: dict[int, Any] | None = None
    as_is: bool = False
    columns: Columns = field(default_factory=Columns)

    def __len__(self) -> int:
        return len(self.dataset) if self.order is None else len(self.order(0))

    @property
    def scan_length(self) -> int:
        """Number of items to inspect for labels and shapes before training, which is all of them."""
        return len(self)

    def read(self, rows: Array, epoch: int) -> Sample:
        """Return the items at the indices `rows` for the given `epoch`, as one batch."""
        chosen = rows if self.order is None else self.order(epoch)[rows]
        seeds = derive_item_seeds(derive_seed(self.seed, _ITEMS_STREAM, epoch), rows)
        if self.cache is not None:
            seeds = derive_item_seeds(derive_seed(self.seed, _ITEMS_STREAM, 0), chosen)
        with private_generators(int(seeds[0])):
            items = [self._item(row, seed) for row, seed in zip(chosen.tolist(), seeds.tolist(), strict=True)]
            return self.batch(items, rows)

    def batch(self, items: list[Any], rows: Array) -> Sample:
        """Collate `items` into one batch. `rows` holds their indices, for error messages."""
        if self.collate is not None:
            collated = self.columns.collate(self.collate, items)
            return replace(sample_of(collated, f"a batch of {self.data_name}"), multi_input=True)
        items = [self.columns.select(item) for item in items]
        samples = [sample_of(item, f"item {row} of {self.data_name}") for row, item in zip(rows, items, strict=True)]
        for row, sample in zip(rows, samples, strict=True):
            check_same_structure(sample, samples[0], row, int(rows[0]), self.data_name)
        batch = merge_samples(samples, np.stack)
        if text := [name for name, array in batch.kwargs.items() if array.dtype.kind in "SU"]:
            raise DataError(
                f"The column '{text[0]}' of {self.data_name} holds text. Tokenize it, or pass a collate_fn that does."
            )
        return replace(batch, multi_input=batch.multi_input or self.as_is)

    def blocks(self) -> Iterator[tuple[Array, Sample]]:
        """Yield the dataset as (indices, batch) pairs, checking that all items have the same structure.

        This is the scan for labels and shapes before training. It covers the first `scan_length` items of epoch 0.
        """
        if not len(self):
            raise DataError(f"No examples in {self.data_name}. Provide at least one.")
        size = _BLOCK if self.collate is None else 1  # With one item per batch, the collate function adds no padding.
        first = None
        count = self.scan_length
        for start in with_progress(range(0, count, size), -(-count // size), f"reading {self.data_name}"):
            rows = np.arange(start, min(start + size, count))
            sample = self.read(rows, 0)
            item = sample.row(0) if self.collate is None else sample
            first = first or item
            check_same_structure(item, first, start, 0, self.data_name, shapes=self.collate is None)
            yield rows, sample

    def _item(self, row: int, seed: int) -> Any:
        if self.cache is not None and row in self.cache:
            return self.cache[row]
        seed_global_generators(seed)
        item = self.dataset[row]
        if self.cache is not None:
            self.cache[row] = item
        return item


STREAM_SCAN_LENGTH = 1024  # Number of items of a stream that are read before training.
_STREAM = int.from_bytes(b"stream")


@dataclass(frozen=True, eq=False)
class StreamSource(ItemSource):
    """A source that reads batches from a PyTorch `IterableDataset`.

    Each epoch continues where the previous one ended, and an exhausted dataset is restarted. Every worker iterates over
    the same sequence and skips the items of the other workers. The global RNGs are seeded before each item.

    Attributes:
        length: Number of items per epoch, summed over all workers.
    """

    length: int = 0
    _shared: list[Stream] = field(default_factory=list)  # Copies with another collate function read the same stream.

    @property
    def stream(self) -> Stream:
        """The items of the dataset by position."""
        if not self._shared:
            self._shared.append(Stream(self.dataset, derive_seed(self.seed, _STREAM), self.data_name))
        return self._shared[0]

    def __len__(self) -> int:
        return self.length

    @property
    def scan_length(self) -> int:
        """Number of leading items that are read before training to determine labels and shapes."""
        return min(STREAM_SCAN_LENGTH, self.length)

    def read(self, rows: Array, epoch: int) -> Sample:
        """Return the stream's items at the positions `rows` in `epoch` as one batch.

        Reading an earlier position starts a new iterator.
        """
        positions = epoch * self.length + rows
        with private_generators(derive_seed(self.seed, _STREAM, int(positions[0]))):
            increasing = np.unique(positions).tolist()
            items = dict(zip(increasing, self.stream.read(increasing), strict=True))
            return self.batch([items[position] for position in positions.tolist()], rows)
