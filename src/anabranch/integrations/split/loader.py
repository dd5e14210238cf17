"""The microbatches of one process, from its site's part of each of the job's batches."""

import copy
import math
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

from anabranch.integrations.split.order import JobOrder, WholeBatch
from anabranch.seeding import generator
from anabranch.sites import SiteProcesses
from anabranch.strategies.runtime.batch_share import BatchShare


class Microbatch(NamedTuple):
    """The `inputs` of one forward pass.

    If each mean loss is multiplied by its `weight`, their mean over the site's microbatches is that over its examples.
    A microbatch that only keeps a process in step with the others repeats an example, and has the weight 0.
    """

    inputs: Any
    weight: float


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

    Attributes:
        examples: The size of the site's part of the batch that was last read.
    """

    def __init__(self, order: JobOrder, share: BatchShare, processes: SiteProcesses, seed: int) -> None:
        self.order = order
        self.examples = 0
        self._share = share
        self._processes = processes
        self._seed = seed
        self._indices = _Indices()
        self._loader: Iterable[Any] | None = None
        self._loaded: Iterator[Any] = iter(())
        self._turn = -1
        self._prefetched: object = None  # the batch and the share with which `_loaded` continues

    def read(self, turn: int, index: int) -> list[Microbatch]:
        """Return the microbatches for the batch that comes `index` batches after the start of the pass `turn`."""
        order = self.order
        share = self._share
        batch = order.seek(turn, index)
        parts = self._cut(batch, share)
        self.examples = sum(len(run) for _, run in self._iter_runs(batch, share))
        share.is_spare = share.place[0] * share.least * order.recipe.group >= sum(map(len, batch))
        if order.source.is_stream:
            return [part._replace(inputs=order.source.collate(part.inputs)) for part in parts]
        if self._prefetched != (order.turn, order.index, share.positions, share.place):
            self._restart()
        self._prefetched = (order.turn, order.index + 1, share.positions, share.place)
        return [part._replace(inputs=next(self._loaded)) for part in parts]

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
            seeds = generator(order.recipe.seed, self._seed, self._processes.rank, order.turn)
            self._loader = order.source.make_loader(self._indices, seeds)
        self._turn = order.turn
        self._loaded = iter(self._loader)

    def _iter_indices(self, index: int, share: BatchShare) -> Iterator[Any]:
        while batch := self.order.peek(index):
            for part in self._cut(batch, share):
                yield part.inputs[0] if self.order.source.is_collated else part.inputs
            index += 1

    def _cut(self, batch: WholeBatch, share: BatchShare) -> list[Microbatch]:
        """Return this process's microbatches of `batch`, before they are loaded and collated."""
        source = self.order.source
        recipe = self.order.recipe
        size = self._processes.size
        if share.fraction == 1 and size == 1 and recipe.microbatch == source.microbatch:  # as the loader itself would
            if not source.has_own_batches:
                batch = [batch[0][x : x + source.microbatch] for x in range(0, len(batch[0]), source.microbatch)]
            return [Microbatch(items, 1.0) for items in batch]
        runs = list(self._iter_runs(batch, share))
        counts = [1 if source.has_own_batches else math.ceil(len(run) / source.microbatch) for _, run in runs]
        while sum(counts) % size:  # Each forward pass may be a collective.
            counts[max(range(len(runs)), key=lambda number: len(runs[number][1]) / counts[number])] += 1
        mean = sum(len(run) for _, run in runs) / sum(counts)
        least = min(recipe.least, source.microbatch)
        parts = []
        for (items, run), count in zip(runs, counts, strict=True):
            for start, stop in pairwise(run.start + len(run) * number // count for number in range(count + 1)):
                first = max(0, min(start, len(items) - least))
                parts.append(Microbatch(items[first : max(stop, first + least)], (stop - start) / mean))
        return parts[self._processes.rank :: size]

    def _iter_runs(self, batch: WholeBatch, share: BatchShare) -> Iterator[tuple[list[Any], range]]:
        """Yield each list in `batch` of which the site has a part, with the positions of that part in it."""
        group = self.order.recipe.group
        groups = math.ceil(sum(map(len, batch)) / group)
        part = share.locate_with_least(groups)
        if self.order.turn % 2:  # A site whose own data keep their order would never see the other positions.
            part = range(groups - part.stop, groups - part.start)
        offset = 0
        for items in batch:
            if run := range(max(0, group * part.start - offset), min(len(items), group * part.stop - offset)):
                yield items, run
            offset += len(items)
