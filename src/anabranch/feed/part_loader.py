"""The batches that one site would draw alone, and the loader of one process's part of each."""

import copy
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from itertools import chain, islice
from typing import Any

from anabranch.errors import UsageError
from anabranch.feed.cutting import Capacity, StepPart, WholeBatch, cut_batch
from anabranch.feed.digests import hash_value, mark_batch
from anabranch.feed.notes import JobNotes
from anabranch.feed.recipe import KEEPS_ORDER, NEEDS_SAME_DATA, SEEDS, FirstSite, Recipe
from anabranch.feed.source import ExampleSource
from anabranch.seeding import derive_seed, generator, have_generators_advanced, private_generators
from anabranch.sites import SiteProcesses
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.utils.own_time import own_work, script_work

_HASHED_EXAMPLES = 16
_KEPT_BATCHES = 64  # A step with more begins its pass again if it is repeated.
_BATCHES = 1 << 32  # more than any pass has


class JobOrder:
    """The batches of `recipe` from the examples in `source`. A pass takes at most `limit` of its microbatches.

    With the job's `notes`, each pass has the order that `iter(loader)` gives at the first site. Otherwise it follows
    from the recipe's seed.

    Attributes:
        topic: The name of this loader in those notes.
        sets_epochs: Whether the samplers learn the number of each pass, because the script does not tell them.
        length: The batches in a pass. For a stream, it is 0 until the end has been seen.
        may_end_short: Whether the last of those may have fewer examples than the others.
        turn: The number of the present pass.
        index: That of the present batch in it.
        is_reshuffled: Whether the order differs from that of the loader alone, as far as the drawn batches show.
    """

    def __init__(
        self, source: ExampleSource, recipe: Recipe, limit: int | None = None, notes: JobNotes | None = None
    ) -> None:
        self.source = source
        self.recipe = recipe
        self.turn = -1
        self.index = 0
        self.is_reshuffled = source.is_disturbed or (source.needs_generator and not notes)
        self.topic = "order"
        self.sets_epochs = True
        self._notes = notes
        self._state = source.make_pass_state(notes.generators if notes else None)
        self._repeats = Counter[int]()  # by the number of the pass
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
    def is_own(self) -> bool:
        """Whether the passes have the loader's own order, for which they draw what it would."""
        return self._notes is not None

    @property
    def ends_pass(self) -> bool:
        """Whether the present batch is the last of its pass."""
        return self.index + 1 == self.length

    def seek(self, turn: int, index: int) -> WholeBatch:
        """Move to the batch that comes `index` batches after the start of the pass `turn`, and return it."""
        if self.length:
            turn += index // self.length
            index %= self.length
        if turn != self.turn or (index < self.index and index not in self._ahead):
            self._begin_pass(turn)
            self._drawn = 0
            self._ahead = {}
        self._take_saved(is_in_pass=True)
        self.turn = turn
        self.index = index
        self._ahead = {number: batch for number, batch in self._ahead.items() if number >= index - _KEPT_BATCHES}
        self.peek(index if self.length else index + 1)
        return self._ahead.get(index) or self.seek(turn, index)  # A stream may have ended before it.

    def peek(self, index: int) -> WholeBatch | None:
        """Return the present or a later batch of this pass, or None if the pass has ended before that `index`."""
        while self._drawn <= index and self._drawn != (self.length or None):
            seed = derive_seed(self.recipe.seed, self.turn, self._drawn)
            with self._loading(seed), script_work:
                batch = next(self._rest, None)
                if batch is None and self.length:  # Some samplers only estimate their length.
                    self._rest = self._iter_pass(self.turn)
                    batch = next(self._rest, None)
                if self.source.has_own_order and not (self._drawn or self._notes):
                    self.is_reshuffled |= have_generators_advanced(seed)
            if batch is None and (self.length or not self._drawn):
                raise UsageError("The loader has no batches, or cannot repeat them. Pass a DataLoader with more data.")
            if batch is None:
                self.length = self._drawn
                break
            if self._drawn >= self.index:
                self._ahead[self._drawn] = batch
            self._drawn += 1
            if self._drawn == self.length and not self.source.is_opaque:
                self.end_pass()
        return self._ahead.get(index)

    def end_step(self) -> None:
        """Forget the earlier batches of the step that has been taken, which a void one would have needed again."""
        self._ahead = {number: batch for number, batch in self._ahead.items() if number >= self.index}

    def end_pass(self) -> None:
        """Let a pass whose batches have all been drawn reach its end, at which a loader may draw or count something."""
        if self._notes and 0 < self.length <= self._drawn and not self._limit:
            with self._state.loading():
                next(self._rest, None)
            self._rest = iter(())

    def repeat_pass(self) -> None:
        """Give the present pass another order, since the loop has only looked at its batches, and begins it again."""
        if self._notes and self.turn >= 0:
            self._repeats[self.turn] += 1
            self._drawn = 0
            self.turn = -1

    def mark(self) -> tuple[float, float]:
        """Return the `Arrival.batch_number` and `batch_mark` of the present batch."""
        samples = [self.source.get_sample(items) for items in self._ahead[self.index]]
        return self.turn * _BATCHES + self.index + 1, mark_batch(samples)

    def _loading(self, seed: int) -> AbstractContextManager[None]:
        # The sites' global generators differ, and a sampler or a stream may draw from them.
        return self._state.loading() if self._notes else private_generators(seed)

    def _begin_pass(self, turn: int) -> None:
        self.end_pass()
        if notes := self._notes:
            self._agree_on_pass(notes, turn)
        self._rest = self._iter_pass(turn)

    def _agree_on_pass(self, notes: JobNotes, turn: int) -> None:
        source = self.source
        label = f"{turn} {self._repeats[turn]}"
        if not self._is_first(turn):
            source.start_workers()
        notes.generators.follow(may_be_seeded=True)
        self._take_saved(is_in_pass=False)
        if self.recipe.seed != source.seed % SEEDS:
            source.shift_seeds(self.recipe.seed)
        source.follow_epoch()
        if self.sets_epochs:
            source.set_epoch(turn)
        text = notes.agree(self.topic, label, self._state.describe)
        if not notes.is_own(self.topic, label):  # The next pass follows from this one.
            self._state.adopt(text)
        self._state.begin(text)

    def _take_saved(self, *, is_in_pass: bool) -> None:
        if self._notes and (saved := self._notes.take_saved(self.topic)):
            self._state.resume(saved, self._notes.restored_torch, is_in_pass=is_in_pass)

    def _is_first(self, turn: int) -> bool:
        return not (turn or self._repeats[turn])

    def _iter_pass(self, turn: int) -> Iterator[WholeBatch]:
        source = self.source
        own_pass = source.iter_own_pass(is_first=self._is_first(turn))
        items = islice(own_pass if self._notes else source.iter_pass(self.recipe.seed, turn), self._limit)
        while len(batch := list(islice(items, self._size))) >= self._multiple:
            yield batch if self.source.has_own_batches else [batch[: len(batch) - len(batch) % self._multiple]]

    def hash_order(self) -> int:
        """Return a checksum of the length and of the first batch."""
        return self._hash([self.seek(0, 0), self.source.length])

    def hash_data(self, seed: int = 0) -> int:
        """Return a checksum of the order and of a few examples, whose random augmentation has that `seed`."""
        if self.source.is_opaque and self.recipe.checksum & KEEPS_ORDER:  # Reading it could change its batches.
            return hash_value(self.source.length)
        if self.source.is_stream:
            return self.hash_order()
        indices = list(islice(chain.from_iterable(self.seek(0, 0)), _HASHED_EXAMPLES))
        return hash_value(self.source.summarize(indices, self._hash, seed), self.hash_order())

    def hash_fixed_data(self) -> int:
        """Like `hash_data`, but without examples that change with each loading if the job compares that checksum."""
        checksum = self.hash_data()
        is_random = self.recipe.checksum & NEEDS_SAME_DATA and self.hash_data() != checksum
        return self.hash_order() if is_random else checksum

    @property
    def _hash(self) -> Callable[[Any], int]:
        return partial(hash_value, is_portable=bool(self.recipe.checksum & NEEDS_SAME_DATA))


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

    Attributes:
        on_batch: Function that is called when the order stands at a batch that is being read.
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
        self.on_batch: Callable[[JobOrder], None] = lambda _: None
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
        self.on_batch(order)
        if order.source.is_stream:
            with script_work:
                inputs = [order.source.collate(each.inputs) for each in part.microbatches]
            return part.with_inputs(inputs)
        cut = (share.positions, share.place, share.is_whole, share.parts.add_up, self.capacity)
        if self._prefetched != (order.turn, order.index, cut):
            self._restart()
        self._prefetched = (order.turn, order.index + 1, cut)
        with script_work:
            inputs = [next(self._loaded) for _ in part.microbatches]
        return part.with_inputs(inputs)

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
        while True:
            with own_work:
                if not (batch := self.order.peek(index)):
                    return
                part = self._cut(batch, share)
            for each in part.microbatches:
                yield each.inputs[0] if self.order.source.is_collated else each.inputs
            index += 1

    def _cut(self, batch: WholeBatch, share: BatchShare) -> StepPart:
        return cut_batch(batch, share, self.order.recipe, self.capacity, self.order.turn)
