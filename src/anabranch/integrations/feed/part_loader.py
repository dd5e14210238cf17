"""The loader of one process's part of each of the job's batches, which prefetches the following ones."""

import copy
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from anabranch.integrations.feed.cutting import Capacity, StepPart, WholeBatch, cut_batch
from anabranch.integrations.feed.job_order import JobOrder
from anabranch.integrations.feed.recipe import FirstSite
from anabranch.seeding import generator
from anabranch.sites import SiteProcesses
from anabranch.strategies.runtime.batch_share import BatchShare


class _Indices:
    """A sampler that yields what the function `make` returns, which changes between two iterations."""

    def __init__(self) -> None:
        self.make: Callable[[], Iterable[Any]] = tuple

    def __iter__(self) -> Iterator[Any]:
        return iter(self.make())


class PartLoader:
    """The loader of this process's part of the batches in `order`.

    Args:
        order: The batches of the job.
        share: The site's part of each, which may change between any two.
        processes: The processes that divide that part again.
        seed: A number that differs between sites, for the seeds of the loader's workers.
        first: The first site, if this is a trainer that keeps its microbatches.
        gpus: The devices of this site's `DataParallel`.
    """

    def __init__(
        self,
        order: JobOrder,
        share: BatchShare,
        processes: SiteProcesses,
        seed: int,
        first: FirstSite | None = None,
        gpus: int = 1,
    ) -> None:
        source = order.source
        self.order = order
        self._share = share
        self.capacity = Capacity(
            source.microbatch, source.has_own_batches, processes.size, processes.rank, first, source.has_own_order, gpus
        )
        self._seed = seed
        self._indices = _Indices()
        self._loader: Iterable[Any] | None = None
        self._loaded: Iterator[Any] = iter(())
        self._turn = -1
        self._prefetched: object = None  # the batch and the share with which `_loaded` continues

    def read(self, turn: int, index: int) -> StepPart:
        """Return the part of the batch that comes `index` batches after the start of the pass `turn`."""
        order = self.order
        share = self._share
        part = replace(self._cut(order.seek(turn, index), share), ends_pass=order.ends_pass)
        if order.source.is_stream:
            return part.with_inputs([order.source.collate(each.inputs) for each in part.microbatches])
        cut = (share.positions, share.place, share.is_whole, share.parts.add_up, self.capacity)
        if self._prefetched != (order.turn, order.index, cut):
            self._restart()
        self._prefetched = (order.turn, order.index + 1, cut)
        return part.with_inputs([next(self._loaded) for _ in part.microbatches])

    @property
    def can_shrink(self) -> bool:
        """Whether this process could cut its microbatches finer by itself, after it has run out of memory."""
        capacity = self.capacity
        is_free = capacity.first and capacity.processes == 1 and not capacity.has_own_batches
        return bool(is_free and capacity.microbatch >= 2 * self.order.recipe.least * capacity.gpus)

    def shrink(self) -> None:
        """Halve the microbatches of the present batch and of all later ones."""
        order = self.order
        pieces = self._cut(order.seek(order.turn, order.index), self._share).microbatches
        half = math.ceil(max(each.examples for each in pieces) / 2)
        self.capacity = self.capacity._replace(microbatch=max(half, order.recipe.least * self.capacity.gpus))

    def count_pieces(self) -> int:
        """Return the most forward passes that the site's processes need together for a whole batch of a trainer."""
        recipe = self.order.recipe
        limit = self.capacity.microbatch
        if self.capacity.has_own_batches:
            return max(1, round(recipe.batch / limit))
        return math.ceil(recipe.batch / recipe.microbatch) * math.ceil(recipe.microbatch / limit)

    def for_whole_batches(self) -> "PartLoader":
        """Return a loader of all microbatches of the same batches, for this process alone."""
        full_share = BatchShare(self._share.batch, self._share.microbatch, unit=self._share.unit)
        return self._create_sibling(self.order, full_share, SiteProcesses(), self._seed, self.capacity.first)

    def _create_sibling(self, *arguments: Any) -> "PartLoader":
        return PartLoader(*arguments)

    def close(self) -> None:
        """End the loader's workers, and leave the user's samplers as they were."""
        self._loader = None
        self._loaded = iter(())
        self._prefetched = None
        self.order.source.close()

    def _restart(self) -> None:
        order = self.order
        self._loaded = iter(())
        self._indices.make = partial(self._iter_indices, order.index, copy.copy(self._share))
        if self._loader is None or (order.turn != self._turn and not order.source.options["persistent_workers"]):
            seeds = generator(order.recipe.seed, self._seed, self.capacity.rank, order.turn)
            self._loader = order.source.make_loader(self._indices, seeds)
        self._turn = order.turn
        self._loaded = iter(self._loader)

    def _iter_indices(self, index: int, share: BatchShare) -> Iterator[Any]:
        while batch := self.order.peek(index):
            for each in self._cut(batch, share).microbatches:
                yield each.inputs[0] if self.order.source.is_collated else each.inputs
            index += 1

    def _cut(self, batch: WholeBatch, share: BatchShare) -> StepPart:
        return cut_batch(batch, share, self.order.recipe, self.capacity, self.order.turn)
