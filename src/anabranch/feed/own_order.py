"""An order of the data for each site and process, from loaders and samplers that know nothing of sites."""

import copy
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from itertools import chain, islice
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader, SequentialSampler

from anabranch.errors import UsageError
from anabranch.feed.base import Order
from anabranch.feed.loaders import (
    END_OF_DATA,
    find_length,
    get_loader_options,
    iter_samplers,
    list_seed_names,
    unwrap_loader,
)
from anabranch.feed.shuffler import Readers, Shuffler
from anabranch.seeding import derive_seed, generator
from anabranch.utils.notices import notice
from anabranch.utils.status import announce

FIXED_ORDER = (
    "Anabranch cannot reorder the training data, so workers with the same data would take identical batches. Give "
    "each its own data, or use a DataLoader that shuffles."
)


class _Rest:
    """A batch sampler that yields its `batches` without the first `skipped`. Both change between passes."""

    def __init__(self) -> None:
        self.batches: Iterable[Any] = ()
        self.skipped = 0

    def __iter__(self) -> Iterator[Any]:
        yield from islice(self.batches, self.skipped, None)


class BatchOrder(Order):
    """The order in which one of the `readers` reads `loader`, given the job's `seed`. Construction is collective.

    With `keep_order`, it is the loader's own. With `permutes_batches`, the batches of a sampler that has no seed are
    taken in a random order.
    """

    def __init__(
        self, loader: Any, readers: Readers, seed: int, *, keep_order: bool = False, permutes_batches: bool = False
    ) -> None:
        self.length = find_length(loader)
        self._loader = loader
        self._readers = readers
        self._keep_order = keep_order
        self._undo = ExitStack()
        self._shuffler = Shuffler(loader, readers, self._undo, seed)
        if keep_order:
            self._undo.close()
        # The seed of the workers comes first from the same generator, so another would change the order.
        self._draws_order = keep_order and readers.is_alone and _shuffles_without_seed(loader)
        self._needs_order = not (keep_order or readers.is_alone or self._shuffler.can_shuffle)
        has_list = permutes_batches and _has_indices(loader) and find_length(loader) > 0
        self._permutes = self._needs_order and (
            has_list or isinstance(loader, Sequence | Tensor) or _is_sequential(loader)
        )
        self._rest = _Rest()
        self._copy: DataLoader[Any] | None = None

    def close(self) -> None:
        """Give the samplers their own seeds back."""
        self._undo.close()
        self._copy = None

    def report(self) -> None:
        """Tell the user if the loader has no random order."""
        if self._readers.process == 0 and self._permutes:
            announce(
                "The loader has no seeded order, so Anabranch shuffles it, to give each worker an order of its own. "
                "replica.prepare(loader, keep_order=True) keeps a deliberate order."
            )
        elif self._readers.process == 0 and self._needs_order:
            notice(FIXED_ORDER)

    def iter_batches(self, turn: int, skipped: int) -> Iterator[Any]:
        """Yield endless passes from that with the number `turn`, without the first `skipped` batches."""
        shuffler = self._shuffler
        while True:
            if not self._keep_order:
                shuffler.shuffle(turn)
            shuffler.set_epoch(turn)
            for owner in (self._loader, getattr(self._loader, "dataset", None)):
                if set_epoch := getattr(owner, "set_epoch", None):
                    set_epoch(turn)
            rest, count = self._arrange(generator(shuffler.derive_seed(turn)), skipped)
            workers_seed = derive_seed(shuffler.derive_seed(turn), self._readers.process_seed)
            for batch in rest if self._draws_order else _begin_pass(rest, workers_seed):
                count += 1
                if count > skipped:
                    yield batch
            if not count:
                problem = "has ended and cannot be repeated" if turn else "has no batches"
                raise UsageError(f"The loader {problem}. Pass a DataLoader or a list with at least one batch.")
            yield END_OF_DATA
            skipped = max(0, skipped - count)
            turn += 1

    def _arrange(self, order: torch.Generator, skipped: int) -> tuple[Iterable[Any], int]:
        """Return a pass over the loader, and how many of the `skipped` batches it leaves out without reading them."""
        loader = self._loader

        def permute(length: int) -> list[int]:
            return torch.randperm(length, generator=order, device="cpu").tolist()

        if self._permutes and isinstance(loader, Sequence | Tensor):
            return (loader[index] for index in permute(len(loader))[skipped:]), skipped
        if self._permutes and _is_sequential(loader):
            self._rest.batches = BatchSampler(permute(len(loader.sampler)), loader.batch_size, loader.drop_last)
        elif self._permutes:
            batches = [copy.copy(indices) for indices in loader.batch_sampler]  # A sampler may reuse its list.
            self._rest.batches = [batches[index] for index in permute(len(batches))]
        elif (skipped or self._copy is not None) and _has_indices(loader) and find_length(loader):
            self._rest.batches = loader.batch_sampler
        else:
            return loader, 0
        self._rest.skipped = skipped
        if self._copy is None:  # One copy serves all passes, so that persistent workers start once.
            self._copy = DataLoader(loader.dataset, batch_sampler=self._rest, **get_loader_options(loader))
        return self._copy, skipped


def _begin_pass(loader: Iterable[Any], seed: int) -> Iterator[Any]:
    """Return an iterator over `loader`, whose worker processes get their seeds from `seed`.

    The loop's own random numbers then do not depend on where a pass begins, which a resume changes.
    """
    if not isinstance(loader, DataLoader):
        return iter(loader)
    source = unwrap_loader(loader)  # Accelerate's wrapper starts it lazily.
    original = source.generator
    source.generator = generator(seed)
    try:
        batches = iter(loader)
        return chain(list(islice(batches, 1)), batches)
    finally:
        source.generator = original


def _shuffles_without_seed(loader: Any) -> bool:
    return any(list_seed_names(sampler) == ["generator"] for sampler in iter_samplers(loader))


def _has_indices(loader: Any) -> bool:
    """Return whether a copy of `loader` can take its batches of indices."""
    return type(loader) is DataLoader and loader.batch_sampler is not None and find_length(loader.sampler) > 0


def _is_sequential(loader: Any) -> bool:
    return type(loader) is DataLoader and type(loader.sampler) is SequentialSampler and bool(loader.batch_size)
