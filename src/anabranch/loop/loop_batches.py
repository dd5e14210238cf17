"""The batches that a user's own loop gets, and what happens between two of them. `prepared.py` adds the epochs."""

import math
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

from anabranch.errors import UsageError
from anabranch.feed.base import OrderWishes, iter_for_loop
from anabranch.feed.loaders import END_OF_DATA
from anabranch.loop.progress import LoopProgress
from anabranch.loop.setup import Setup
from anabranch.utils.notices import notice
from anabranch.utils.own_time import iter_as_own

if TYPE_CHECKING:
    from anabranch.feed.split_feed import SplitFeed

_MAX_IDLE_BATCHES = 100_000
_MAX_SPARE_BATCHES = 100


class LoopBatches:
    """The generators that hand batches to the loop with that `setup` and `progress`. The methods are collective."""

    def __init__(self, setup: Setup, progress: LoopProgress) -> None:
        self._setup = setup
        self._progress = progress
        self._calls = 0
        self._has_advised_prepare = False
        self._idle_batches = 0

    def iter_until_end(self, loader: Iterable[Any], multiple_of: int) -> Iterator[Any]:
        """Yield batches of `loader` until training ends."""
        progress = self._progress
        self._calls += 1
        if progress.has_ended and self._calls > 1 and not self._has_advised_prepare:
            self._has_advised_prepare = True
            notice(
                "replica.batches has already taken all steps of the job, so this epoch and any later ones are empty. "
                "For a loop over epochs, write loader = replica.prepare(loader), and iterate over that."
            )
        progress.begin_training()
        progress.confirm_entry()
        progress.end_if_due()
        split = self._setup.split
        yield from iter_as_own(self._iter_split(loader, split, multiple_of)) if split else self._iter_own(loader)

    def _iter_own(self, loader: Iterable[Any]) -> Iterator[Any]:
        progress = self._progress
        progress.count_missed_batches()
        with closing(progress.feed.open_order(loader, progress.seed, OrderWishes())) as order:
            if not progress.has_ended:
                order.report()
            drawn = progress.drawn_batches
            batches = order.iter_batches(*(divmod(drawn, order.length) if order.length else (0, drawn)))
            while not progress.has_ended:
                if (batch := next(batches)) is not END_OF_DATA:
                    progress.drawn_batches += 1
                    yield from self._yield_batch(batch, may_alternate=True)

    def _iter_split(self, loader: Iterable[Any], feed: "SplitFeed", multiple_of: int) -> Generator[Any]:
        progress = self._progress
        with self._setup.guard():
            order = feed.open_order(loader, progress.seed, OrderWishes(multiple_of=multiple_of))
        with closing(order):
            batches: Iterator[Any] = iter(())
            skipped_steps = None
            position = 0
            while not (progress.has_ended or position == feed.max_batches):
                if progress.skip_idle_step():
                    continue
                has_jumped = skipped_steps != (skipped_steps := progress.steps - progress.own_steps)
                if has_jumped:
                    progress.take_received()
                estimate = partial(order.count_batches, pace=progress.passes.pace)
                target = self.find_position(0, None if has_jumped else position, estimate)
                if has_jumped or target != position:
                    batches = order.iter_batches(0, target)
                    position = target
                if (batch := next(batches)) is not END_OF_DATA:
                    position += 1
                    own_steps = progress.own_steps
                    with self.standing_at(0, position, ends_pass=bool(order.length and position % order.length == 0)):
                        yield from self._yield_batch(batch, may_alternate=True)
                    if repeated := self._count_batch(progress.own_steps - own_steps):
                        position = max(0, position - repeated)
                        batches = order.iter_batches(0, position)

    def _count_batch(self, steps: int, *, is_spare: bool = False, ends_pass: bool = False) -> int:
        """Count a batch with that many `steps`. Return the number of batches that the loop must get again."""
        if self._progress.undo_void_step():
            return self._progress.passes.rewind_step()
        place = self._progress.place
        is_usual = not (is_spare or (place and place.is_astray))
        self._progress.passes.count_batch(steps, is_usual=is_usual, ends_pass=ends_pass)
        return 0

    def find_position(self, turn: int, position: int | None, estimate: Callable[[int], int]) -> int:
        """Return the position of the next batch in the pass `turn`, given the loop's own, or None after a jump.

        `estimate` returns the position after a number of steps, for a job in which no loop skips.
        """
        place = self._progress.place
        steps = self._progress.steps
        if position is None:
            return max(0, place.locate(turn, steps, estimate) if place else estimate(steps))
        return max(0, place.correct(turn, position, steps)) if place else position

    @contextmanager
    def standing_at(self, turn: int, position: int, *, ends_pass: bool) -> Iterator[None]:
        """Wrap the time for which the loop has the batch before `position` in the pass `turn`."""
        progress = self._progress
        feed = self._setup.split
        if progress.place is None or feed is None:
            yield
            return
        missed = progress.steps - progress.own_steps
        is_early = progress.passes.is_step_early and not ends_pass
        feed.can_rewind = progress.passes.can_rewind_step(position)
        try:
            with progress.place.standing_at(turn, position, lambda: progress.own_steps + missed + 1, is_early=is_early):
                yield
        finally:
            feed.can_rewind = False

    def hand_out(self, batch: Any, *, is_spare: bool = False, ends_pass: bool = False) -> Generator[Any, None, int]:
        """Yield a `batch` of a prepared loader, and do what is due after it. Return how many must be repeated."""
        progress = self._progress
        own_steps = progress.own_steps
        with ExitStack() as stack:
            for schedule in progress.schedules:
                stack.enter_context(schedule.watching_batch())
            stack.enter_context(progress.postponing_after_step())
            yield from self._yield_batch(batch, may_alternate=False)
        progress.take_received()
        repeated = self._count_batch(progress.own_steps - own_steps, is_spare=is_spare, ends_pass=ends_pass)
        progress.run_postponed()
        return repeated

    def pass_step(self, batches: Iterable[Any]) -> Iterator[Any]:
        """Let a step pass to which the site adds nothing. If the loop must take it, yield `batches` until it has."""
        progress = self._progress
        steps = progress.steps
        if progress.skip_step() or not progress.make_step_spare():
            return
        for batch in islice(batches, _MAX_SPARE_BATCHES + math.ceil(2 * progress.passes.pace)):
            yield from self.hand_out(batch, is_spare=True)
            if progress.steps != steps:
                return

    def _yield_batch(self, batch: Any, *, may_alternate: bool) -> Iterator[Any]:
        progress = self._progress
        steps = progress.steps
        with progress.feed.handing_out(batch, is_in_loop=progress.is_in_loop_thread):
            progress.follow_schedules()
            progress.begin_batch()
            self._setup.open_step.sees_batches = progress.is_in_loop_thread
            try:
                yield from iter_for_loop(batch)
            except GeneratorExit:  # What follows the loop, such as the step of an epoch's scheduler, must stay.
                progress.undo_void_step()
                raise
            finally:
                self._setup.open_step.sees_batches = False
        progress.end_open_step(may_alternate=may_alternate)
        self._idle_batches = self._idle_batches + 1 if progress.steps == steps else 0
        if self._idle_batches >= _MAX_IDLE_BATCHES:
            raise UsageError(f"{self._idle_batches:,} batches have passed without a step. Call the optimizer's step().")
