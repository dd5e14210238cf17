"""The batches that a user's own loop gets, and what happens between two of them. `prepared.py` adds the epochs."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING, Any

from anabranch.errors import UsageError
from anabranch.integrations.feed.samplers import END_OF_DATA
from anabranch.integrations.spread.progress import LoopProgress
from anabranch.integrations.spread.setup import Setup
from anabranch.utils.notices import notice

if TYPE_CHECKING:
    from anabranch.integrations.feed.split_feed import SplitFeed

_MAX_IDLE_BATCHES = 100_000


class LoopBatches:
    """The generators that hand batches to the loop with that `setup` and `progress`. The methods are collective."""

    def __init__(self, setup: Setup, progress: LoopProgress) -> None:
        self._setup = setup
        self._progress = progress
        self._calls = 0
        self._has_advised_prepare = False
        self._idle_batches = 0

    def iter_until_end(self, loader: Iterable[Any]) -> Iterator[Any]:
        """Yield batches of `loader` until training ends."""
        progress = self._progress
        self._calls += 1
        if progress.has_ended and self._calls > 1 and not self._has_advised_prepare:
            self._has_advised_prepare = True
            notice(
                "replica.batches has already taken all steps of the job, so this epoch and any later ones are empty. "
                "For a loop over epochs, write loader = replica.prepare(loader), and iterate over that."
            )
        progress.confirm_entry()
        progress.end_if_due()
        split = self._setup.split
        yield from self._iter_split(loader, split) if split else self._iter_own(loader)

    def _iter_own(self, loader: Iterable[Any]) -> Iterator[Any]:
        progress = self._progress
        progress.count_missed_batches()
        with closing(progress.feed.open_order(loader, progress.seed)) as order:
            if not progress.has_ended:
                order.report()
            drawn = progress.drawn_batches
            batches = order.iter_batches(*(divmod(drawn, order.length) if order.length else (0, drawn)))
            while not progress.has_ended:
                if (batch := next(batches)) is not END_OF_DATA:
                    progress.drawn_batches += 1
                    yield from self._yield_batch(batch, may_alternate=True)

    def _iter_split(self, loader: Iterable[Any], feed: "SplitFeed") -> Iterator[Any]:
        progress = self._progress
        with self._setup.guard():
            order = feed.open_order(loader, progress.seed)
        with closing(order):
            batches: Iterator[Any] = iter(())
            skipped_steps = None
            while not progress.has_ended:
                if progress.skip_idle_step():
                    continue
                if skipped_steps != (skipped_steps := progress.steps - progress.own_steps):
                    progress.take_received()
                    batches = order.iter_batches(0, order.count_batches(progress.steps, progress.passes.pace))
                if (batch := next(batches)) is not END_OF_DATA:
                    own_steps = progress.own_steps
                    yield from self._yield_batch(batch, may_alternate=True)
                    progress.passes.count_batch(progress.own_steps - own_steps)

    def hand_out(self, batch: Any) -> Iterator[Any]:
        """Yield a `batch` of a prepared loader, and then do what is due between two batches."""
        progress = self._progress
        own_steps = progress.own_steps
        with ExitStack() as stack:
            for schedule in progress.schedules:
                stack.enter_context(schedule.watching_batch())
            stack.enter_context(progress.postponing_after_step())
            yield from self._yield_batch(batch, may_alternate=False)
        progress.take_received()
        progress.passes.count_batch(progress.own_steps - own_steps)
        progress.run_postponed()

    def pass_step(self, batch: Any) -> Iterator[Any]:
        """Let a step pass to which the site adds nothing. If the loop must take it, yield `batch` until it has."""
        progress = self._progress
        steps = progress.steps
        if progress.skip_step() or not progress.make_step_spare():
            return
        while progress.steps == steps:
            yield from self.hand_out(batch)

    def _yield_batch(self, batch: Any, *, may_alternate: bool) -> Iterator[Any]:
        progress = self._progress
        steps = progress.steps
        with progress.feed.handing_out(batch, is_in_loop=progress.is_in_loop_thread):
            progress.follow_schedules()
            self._setup.open_step.sees_batches = progress.is_in_loop_thread
            try:
                yield batch
            finally:
                self._setup.open_step.sees_batches = False
        progress.end_open_step(may_alternate=may_alternate)
        self._idle_batches = self._idle_batches + 1 if progress.steps == steps else 0
        if self._idle_batches >= _MAX_IDLE_BATCHES:
            raise UsageError(f"{self._idle_batches:,} batches have passed without a step. Call the optimizer's step().")
