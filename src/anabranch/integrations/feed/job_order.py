"""The batches that one site would draw alone, which all sites of a job derive from its recipe."""

import math
import zlib
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch import Tensor

from anabranch.errors import UsageError
from anabranch.integrations.feed.cutting import WholeBatch
from anabranch.integrations.feed.recipe import Recipe
from anabranch.integrations.feed.source import ExampleSource
from anabranch.seeding import derive_seed, have_generators_advanced, private_generators

_HASHED_EXAMPLES = 16


class JobOrder:
    """The batches of `recipe` from the examples in `source`. A pass takes at most `limit` of its microbatches.

    Attributes:
        length: The batches in a pass. For a stream, it is 0 until the end has been seen.
        may_end_short: Whether the last of those may have fewer examples than the others.
        turn: The number of the present pass.
        index: That of the present batch in it.
        is_reshuffled: Whether the order differs from that of the loader alone, as far as the drawn batches show.
    """

    def __init__(self, source: ExampleSource, recipe: Recipe, limit: int | None = None) -> None:
        self.source = source
        self.recipe = recipe
        self.turn = -1
        self.index = 0
        self.is_reshuffled = source.needs_generator
        if source.has_own_batches:
            self._size = max(1, round(recipe.batch / source.microbatch))
            self._multiple = 1
            self._limit = limit
        else:
            self._size = recipe.batch
            self._multiple = recipe.multiple
            self._limit = limit and limit * source.microbatch
        items = min(source.length, self._limit or source.length)
        self.length = math.ceil((items - items % self._multiple) / self._size)
        is_regular = bool(source.length) and not (source.has_own_batches or source.is_collated)
        self.may_end_short = not is_regular or items < self.length * self._size
        self._rest: Iterator[WholeBatch] = iter(())
        self._drawn = 0
        self._ahead = dict[int, WholeBatch]()

    @property
    def ends_pass(self) -> bool:
        """Whether the present batch is the last of its pass."""
        return self.index + 1 == self.length

    def seek(self, turn: int, index: int) -> WholeBatch:
        """Move to the batch that comes `index` batches after the start of the pass `turn`, and return it."""
        if self.length:
            turn += index // self.length
            index %= self.length
        if turn != self.turn or index < self.index:
            self._rest = self._iter_pass(turn)
            self._drawn = 0
            self._ahead = {}
        self.turn = turn
        self.index = index
        self._ahead = {number: batch for number, batch in self._ahead.items() if number >= index}
        self.peek(index if self.length else index + 1)
        return self._ahead.get(index) or self.seek(turn, index)  # A stream may have ended before it.

    def peek(self, index: int) -> WholeBatch | None:
        """Return the present or a later batch of this pass, or None if the pass has ended before that `index`."""
        while self._drawn <= index and self._drawn != (self.length or None):
            # The sites' global generators differ, and a sampler or a stream may draw from them.
            seed = derive_seed(self.recipe.seed, self.turn, self._drawn)
            with private_generators(seed):
                batch = next(self._rest, None)
                if batch is None and self.length:  # Some samplers only estimate their length.
                    self._rest = self._iter_pass(self.turn)
                    batch = next(self._rest, None)
                if self.source.has_own_order and not self._drawn:
                    self.is_reshuffled |= have_generators_advanced(seed)
            if batch is None and (self.length or not self._drawn):
                raise UsageError("The loader has no batches, or cannot repeat them. Pass a DataLoader with more data.")
            if batch is None:
                self.length = self._drawn
                break
            if self._drawn >= self.index:
                self._ahead[self._drawn] = batch
            self._drawn += 1
        return self._ahead.get(index)

    def _iter_pass(self, turn: int) -> Iterator[WholeBatch]:
        items = islice(self.source.iter_pass(self.recipe.seed, turn), self._limit)
        while len(batch := list(islice(items, self._size))) >= self._multiple:
            yield batch if self.source.has_own_batches else [batch[: len(batch) - len(batch) % self._multiple]]

    def hash_order(self) -> int:
        """Return a checksum of the length and of the first batch."""
        return _hash([self.seek(0, 0), self.source.length])

    def hash_data(self, seed: int = 0) -> int:
        """Return a checksum of the order and of a few examples, whose random augmentation has that `seed`."""
        if self.source.is_stream:
            return self.hash_order()
        indices = list(islice(chain.from_iterable(self.seek(0, 0)), _HASHED_EXAMPLES))
        return _hash(self.source.summarize(indices, _hash, seed), self.hash_order())


def _hash(value: Any, checksum: int = 0) -> int:
    if isinstance(value, str | bytes | Number):
        return zlib.crc32(ascii(value).encode(), checksum)
    if isinstance(value, Mapping):
        return _hash([value[key] for key in sorted(value, key=str)], checksum)
    if isinstance(value, Sequence):
        for item in value:
            checksum = _hash(item, checksum)
    elif isinstance(value, Tensor) and value.layout == torch.strided:
        return zlib.crc32(value.detach().real.to("cpu", torch.float32).numpy().tobytes(), checksum)
    elif isinstance(value, np.ndarray) and value.dtype == object:
        return _hash(value.tolist(), checksum)
    elif hasattr(value, "tobytes"):  # an array or an image
        return zlib.crc32(value.tobytes(), checksum)
    return checksum
