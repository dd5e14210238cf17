"""The seeds with which each site and process shuffles a loader of the user's in a way of its own."""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any, Protocol

from anabranch.feed.loaders import iter_samplers, list_seed_names
from anabranch.seeding import derive_seed, generator
from anabranch.utils.framework_compat import is_shuffled_stream


class Readers(Protocol):
    """The processes that read a loop's data, as one of them sees them.

    Attributes:
        process: The number of this process among those that cannot fail alone.
        site_seed: A number that differs between sites.
        process_seed: A number that differs between the processes that need different batches.
    """

    process: int
    site_seed: int
    process_seed: int

    @property
    def is_alone(self) -> bool:
        """Whether no other process can ever take part."""

    def differ(self, number: int) -> bool:
        """Return whether the processes have different values of `number`. Collective."""


class Shuffler:
    """The seeds of the samplers in `loader` for one of the `readers`, until `undo` closes. Construction is collective.

    `seed` is mixed into them, unless the samplers divide one order among the processes.
    """

    def __init__(self, loader: object, readers: Readers, undo: ExitStack, seed: int = 0) -> None:
        self._samplers = list({id(each): each for each in iter_samplers(loader)}.values())
        parts = [getattr(each, name, None) for each in self._samplers for name in ("rank", "process_index")]
        is_divided = readers.differ(sum(part for part in parts if isinstance(part, int)))
        self._parts = (readers.site_seed,) if is_divided else (readers.site_seed, readers.process_seed, seed)
        self._seeds = [(x, name, getattr(x, name)) for x in self._samplers for name in list_seed_names(x)]
        for entry in self._seeds:
            undo.callback(setattr, *entry)
        self._streams = [each for each in _iter_datasets(loader) if readers.site_seed and is_shuffled_stream(each)]
        for stream in self._streams:  # Only its epoch can change its seed, and a trainer sets that too.
            undo.callback(type(stream).set_epoch, stream, stream.epoch)
            undo.callback(vars(stream).pop, "set_epoch", None)
            stream.set_epoch = partial(_set_shifted_epoch, stream, readers.site_seed)

    @property
    def can_shuffle(self) -> bool:
        """Whether any of the samplers or streams is random."""
        return bool(self._seeds or self._streams)

    def derive_seed(self, turn: int) -> int:
        """Return the seed of the pass with the number `turn`."""
        return derive_seed(*self._parts, turn)

    def shuffle(self, turn: int) -> None:
        """Give the next pass over the loader the order with the number `turn`."""
        for sampler, name, original in self._seeds:
            if name == "generator":
                sampler.generator = generator(self.derive_seed(turn))
            else:  # A sampler adds its epoch, and may pass the sum to NumPy.
                setattr(sampler, name, derive_seed(original, self.derive_seed(turn)) % 2**31)
        for stream in self._streams:
            stream.set_epoch(turn)

    def set_epoch(self, turn: int) -> None:
        """Tell the samplers the number of the pass, as a loop would."""
        for sampler in self._samplers:
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(turn)


def _set_shifted_epoch(stream: Any, shift: int, epoch: int) -> None:
    type(stream).set_epoch(stream, epoch + shift)


def _iter_datasets(owner: object) -> Iterator[Any]:
    yield owner
    if (dataset := getattr(owner, "dataset", None)) is not None and dataset is not owner:
        yield from _iter_datasets(dataset)
