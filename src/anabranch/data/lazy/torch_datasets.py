"""Map-style and iterable PyTorch datasets, read again in every epoch so that random transforms vary."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from anabranch.data.lazy.samples import Sample, check_alike, sample_of, together
from anabranch.data.tensors import Array
from anabranch.errors import DataError, UsageError
from anabranch.seeding import derive_seed, private_generators, seed_global_generators
from anabranch.utils.status import with_progress

_ITEMS_STREAM = int.from_bytes(b"items")
_BLOCK = 64  # items that are read together where all are


@dataclass(frozen=True, eq=False)
class Items:
    """What `dataset[i]` gives, a batch at a time.

    Chance is seeded around each item by (seed, epoch, index), for torch, NumPy and Python's `random`: who asks, and in
    which order, changes nothing.

    Attributes:
        dataset: with `__getitem__` and `__len__`.
        seed: of its chance.
        what: names it in messages.
        collate: makes a batch of a list of items, which a module then gets as it is; None: they have one shape, and are
            stacked.
        order: the numbers of the items that an epoch has, where these are not all, or not each once.
        kept: the items that were asked for, by their numbers, where each is to be asked for once, as in epoch 0.
        as_is: whether a module gets them in their own shape and type, even where they have one input.
    """

    dataset: Any
    seed: int
    what: str
    collate: Callable[[list[Any]], Any] | None = None
    order: Callable[[int], Array] | None = None
    kept: dict[int, Any] | None = None
    as_is: bool = False

    def __len__(self) -> int:
        return len(self.dataset) if self.order is None else len(self.order(0))

    @property
    def looked_at(self) -> int:
        """How many are read for their labels and shapes before training: all."""
        return len(self)

    def read(self, rows: Array, epoch: int) -> Sample:
        """The items of these numbers, as they are in `epoch`, together."""
        chosen = rows if self.order is None else self.order(epoch)[rows]
        seeds = seeds_of(derive_seed(self.seed, _ITEMS_STREAM, epoch), rows)
        if self.kept is not None:
            seeds = seeds_of(derive_seed(self.seed, _ITEMS_STREAM, 0), chosen)
        with private_generators(int(seeds[0])):
            items = [self._item(row, seed) for row, seed in zip(chosen.tolist(), seeds.tolist(), strict=True)]
            return self.batch(items, rows)

    def batch(self, items: list[Any], rows: Array) -> Sample:
        """These items together; `rows` are their numbers."""
        if self.collate is not None:
            return replace(sample_of(self.collate(items), f"a batch of {self.what}"), several=True)
        samples = [sample_of(item, f"item {row} of {self.what}") for row, item in zip(rows, items, strict=True)]
        for row, sample in zip(rows, samples, strict=True):
            check_alike(sample, samples[0], row, int(rows[0]), self.what)
        found = together(samples, np.stack)
        return replace(found, several=found.several or self.as_is)

    def blocks(self) -> Iterator[tuple[Array, Sample]]:
        """Those that are `looked_at` in order, as they are in epoch 0, some at a time with their numbers."""
        if not len(self):
            raise DataError(f"{self.what} is empty: it needs at least one example.")
        size = _BLOCK if self.collate is None else 1  # a batch of one has nothing to be aligned with
        first = None
        count = self.looked_at
        for start in with_progress(range(0, count, size), -(-count // size), f"reading {self.what}"):
            rows = np.arange(start, min(start + size, count))
            sample = self.read(rows, 0)
            first = first or sample.row(0)
            check_alike(sample.row(0), first, start, 0, self.what, shapes=self.collate is None)
            yield rows, sample

    def _item(self, row: int, seed: int) -> Any:
        if self.kept is not None and row in self.kept:
            return self.kept[row]
        seed_global_generators(seed)
        item = self.dataset[row]
        if self.kept is not None:
            self.kept[row] = item
        return item


def seeds_of(start: int | Array, rows: Array) -> Array:
    """A seed for each of `rows`: SplitMix64 (Steele, Lea & Flood 2014), for thousands are wanted in every epoch.

    `start` may be an array [n] uint64 of seeds, each of which has its own for `rows` [k, 1].
    """
    z = np.asarray(start, np.uint64) + rows.astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15)  # modulo 2^64
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return np.asarray(z ^ (z >> np.uint64(31)))


HEAD = 1024  # items that are looked at before training
_STREAM = int.from_bytes(b"stream")


@dataclass(frozen=True, eq=False)
class Stream(Items):
    """Items that come one after another.

    An epoch goes on where the one before it ended, and a stream that ends begins anew. Item number n of an epoch is the
    same whoever reads it: workers take some, and pass over those of the others. Chance is seeded before each item, as
    with `Items`.

    Attributes:
        length: of an epoch, all workers together.
    """

    length: int = 0
    _readers: list["_Reader"] = field(default_factory=list)

    def __len__(self) -> int:
        return self.length

    @property
    def looked_at(self) -> int:
        """Its first items."""
        return min(HEAD, self.length)

    def read(self, rows: Array, epoch: int) -> Sample:
        """As of `Items`. Rows that come before those that were read last have the stream begin anew."""
        places = epoch * self.length + rows
        order = np.argsort(places)
        reader = self._reader_before(int(places[order[0]]))
        with private_generators(derive_seed(self.seed, _STREAM, int(places[0]))):
            found = {place: reader.at(place) for place in places[order].tolist()}
            return self.batch([found[place] for place in places.tolist()], rows)

    def _reader_before(self, place: int) -> "_Reader":
        """The one that has come furthest of those that are not beyond `place`: each worker finds one near its own."""
        near = [reader for reader in self._readers if reader.place <= place]
        if near:
            return max(near, key=lambda reader: reader.place)
        self._readers.append(reader := _Reader(self.dataset, derive_seed(self.seed, _STREAM), self.what))
        return reader


class _Reader:
    """One way through the stream.

    Attributes:
        place: the number of the item that comes next.
    """

    def __init__(self, dataset: Any, seed: int, what: str) -> None:
        self.place = 0
        self._items = self._endless(dataset, seed, what)

    def at(self, place: int) -> Any:
        """The item of this number, which is no earlier one."""
        while True:
            item = next(self._items)
            self.place += 1
            if self.place > place:
                return item

    def _endless(self, dataset: Any, seed: int, what: str) -> Iterator[Any]:
        while True:
            before = self.place
            seed_global_generators(self._seed(seed))
            items = iter(dataset)
            if items is dataset:
                raise UsageError(f"{what} is its own iterator: have __iter__ give a new one each time, as yield does.")
            while True:
                seed_global_generators(self._seed(seed))
                try:
                    item = next(items)
                except StopIteration:
                    break
                yield item
            if self.place == before:
                raise DataError(f"{what} is empty: it needs at least one example.")

    def _seed(self, seed: int) -> int:
        return int(seeds_of(seed, np.array([self.place]))[0])
