"""The length of a user's loop, and its position in the schedule and in the data."""

import math
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

from anabranch.errors import UsageError
from anabranch.integrations.feed.samplers import END_OF_DATA, count_rows
from anabranch.integrations.spread.batches import BatchOrder
from anabranch.integrations.spread.passes import Passes
from anabranch.integrations.spread.plateau import SharedPlateau
from anabranch.integrations.spread.runner import Runner
from anabranch.integrations.spread.schedule import Schedule
from anabranch.integrations.spread.setup import Setup
from anabranch.integrations.spread.workers import Workers
from anabranch.seeding import get_script_seed
from anabranch.utils.notices import notice
from anabranch.utils.status import announce

if TYPE_CHECKING:
    from anabranch.integrations.feed.split_order import SplitOrder

_MAX_IDLE_BATCHES = 100_000


class LoopProgress:
    """The length of a user's loop, and its position in the schedule and in the data. The methods are collective.

    Args:
        setup: The arguments of `spread`.
        runners: The drivers of the strategy, which count the steps.
        end_training: Function that runs the last round.

    Attributes:
        workers: The loop's processes.
        schedules: The schedules that follow the steps.
        after_step: Function that is called after each step but the last. In a prepared pass, it waits for the end of
            the batch, by which the loop has updated its schedule and its moving averages.
        end_training: Function that runs the last round.
        passes: The place of a loop with prepared loaders.
        seed: The job's seed, from which the orders of the data follow.
        own_steps: The steps that the loop has itself taken since `spread`.
        compares_rates: Whether the sites should have the same schedule.
        split: The division of the batches, with `split_batches`.
    """

    def __init__(self, setup: Setup, runners: Sequence[Runner], end_training: Callable[[], None]) -> None:
        self.workers = Workers(setup)
        self.schedules = list[Schedule]()
        self.after_step: Callable[[], None] = lambda: None
        self._setup = setup
        self._runners = runners
        self.end_training = end_training
        self.passes = Passes()
        self.seed = get_script_seed()
        self.own_steps = 0
        self.compares_rates = True
        self.split = setup.split
        self._advice = None
        self._plateaus = list[SharedPlateau]()
        self._first_rate = 0.0
        self._thread = threading.current_thread()
        self._is_in_pass_batch = False
        self._owes_after_step = False
        self._is_trainer = False
        self._calls_of_batches = 0
        self._has_advised_prepare = False
        self._idle_batches = 0
        self._batch_size = 0
        self._batches = 0
        self._counted_steps = 0
        setup.events.before_step = self._begin_step
        setup.events.after_step = self._end_step
        if sites := setup.elastic_group:
            from anabranch.integrations.spread.advice import SplitAdvice  # It loads the package `sites`.

            self._advice = SplitAdvice(sites, is_wanted=not setup.has_chosen_split)
            self._first_rate = self._read_rates()[0]
            sites.describe_loop = self._describe_for_newcomer
            sites.read_rates = self._read_rates

    def set_schedules(self, schedules: Sequence[Schedule], undo: ExitStack) -> None:
        """Let the `schedules` follow the job until `undo` closes."""

        def find_step() -> int | None:
            return None if self.passes.is_behind else self.steps

        self.schedules = list(schedules)
        if self._setup.site_processes:
            plateaus = [each.plateau for each in schedules if each.plateau]
            if plateaus and not self._setup.elastic_group:
                self._setup.events.may_poll = True
                self.workers.refuse_poll = self._runners[0].refuse_poll
            self._plateaus = [SharedPlateau(x, self.workers, find_step, self._can_poll, undo) for x in plateaus]

    def _can_poll(self) -> bool:
        """Return whether the sites can compare their metrics now. Fixed sites can only if all are about to."""
        if self._setup.elastic_group:
            return True
        if self.has_ended or not self._setup.events.may_poll:
            return False
        with self._setup.guard():
            return self._runners[0].offer_poll()

    @property
    def steps(self) -> int:
        """The number of steps so far, with those that were skipped."""
        return min(runner.steps for runner in self._runners)

    @property
    def length(self) -> int:
        """The step at which training ends, or 0 if the loop decides that."""
        return self._setup.events.total_steps

    @property
    def has_ended(self) -> bool:
        """Whether the last round is over."""
        return self._runners[0].has_ended

    @property
    def is_exact(self) -> bool:
        """Whether this is a site that must take every step of its job."""
        return self._runners[0].is_exact

    @property
    def order(self) -> tuple[int, int]:
        """The seed of the batches, and the number that have been drawn."""
        return self.seed, self._batches

    def describe(self) -> dict[str, Any]:
        """Return the loop's place, for its checkpoint."""
        self._take_received()
        place: dict[str, Any] = {"idle_steps": [runner.idle_steps for runner in self._runners]}
        if self._setup.open_step.waits_for_all:
            place["waits_for_all"] = True
        if self.passes.lengths or self.split:
            place |= {"passes": self.passes.describe(), "per_pass": [x.is_per_pass for x in self.schedules]}
        return place

    def restore(self, order: Sequence[int], steps: int, place: Mapping[str, Any]) -> None:
        """Continue with the `order` and the `place` that the loop had after `steps` steps."""
        self.seed, self._batches = order
        self._counted_steps = steps
        for runner, idle_steps in zip(self._runners, place.get("idle_steps", ()), strict=False):
            runner.idle_steps = 0 if self.has_ended else idle_steps
        self._restore_place(place)

    def _restore_place(self, place: Mapping[str, Any]) -> None:
        self._setup.open_step.waits_for_all = place.get("waits_for_all", False)
        if "passes" in place:
            self.passes.restore(place["passes"])
            for schedule, is_per_pass in zip(self.schedules, place["per_pass"], strict=False):
                schedule.is_per_pass = is_per_pass

    def _describe_for_newcomer(self) -> dict[str, Any]:
        return self.describe() | {"seed": self.seed, "plateaus": [each.describe() for each in self._plateaus]}

    def _take_received(self) -> None:
        """Follow the loop of the site whose state this one has received."""
        sites = self._setup.elastic_group
        if not (sites and (place := sites.received_loop)):
            return
        sites.received_loop = {}
        self.seed = place["seed"]
        self._restore_place(place)
        for plateau, state in zip(self._plateaus, place.get("plateaus", ()), strict=False):
            self.passes.defer(partial(plateau.follow, state))

    # The length.

    def confirm_entry(self) -> None:
        """Wait until the site may train with the state that it has now, which may bring it the job's."""
        if (sites := self._setup.elastic_group) and not self.has_ended:
            with self._setup.guard():
                self._runners[0].call_sites(lambda: sites.confirm_entry(has_loaded=True))
            self._take_received()

    def agree_on_length(self, steps: int, epoch_steps: int) -> tuple[int, int]:
        """Return the steps of the job and of an epoch, given this loop's own `steps` and `epoch_steps`."""
        if not (sites := self._setup.elastic_group):
            longest, longest_epoch = self.workers.max(steps, epoch_steps)
            return longest, longest_epoch
        self.confirm_entry()
        with self._setup.guard():
            return sites.steps.agree_on_length()

    def set_length(self, steps: int, epoch_steps: int = 0) -> None:
        """Let training end at the step `steps`, or never for 0. `epoch_steps` is the length of an epoch, or 0."""
        self._is_trainer = True
        self._setup.events.total_steps = steps
        if sites := self._setup.elastic_group:
            sites.steps.set_length(steps, epoch_steps)
        self.end_if_due()

    # The steps.

    def settle(self) -> int:
        """Wait for a site's round in flight, and return a number that changes with the weights that it evaluates."""
        sites = self._setup.elastic_group
        if sites is None:
            return self.steps
        if not (self.has_ended or self._runners[0].synchronized.is_active):
            with self._setup.guard():
                self._runners[0].call_sites(self._runners[0].task.settle)
            self.end_if_due()
        return sites.membership.position.round

    def iter_batches(self, loader: Iterable[Any]) -> Iterator[Any]:
        """Yield batches of `loader` until training ends."""
        self._calls_of_batches += 1
        if self.has_ended and self._calls_of_batches > 1 and not self._has_advised_prepare:
            self._has_advised_prepare = True
            notice(
                "replica.batches has already taken all steps of the job, so this epoch and any later ones are empty. "
                "For a loop over epochs, write loader = replica.prepare(loader), and iterate over that."
            )
        self.confirm_entry()
        self.end_if_due()
        if self.split:
            yield from self._iter_split_batches(loader)
            return
        self.note_loader(loader)
        self._batches += max(0, self.steps - self._counted_steps)  # A site that returns repeats no batch.
        self._counted_steps = self.steps
        with closing(BatchOrder(loader, self.workers, self.seed)) as order:
            if not self.has_ended:
                order.report()
            turn, skipped = divmod(self._batches, order.length) if order.length else (0, self._batches)
            batches = order.iter_batches(turn, skipped)
            while not self.has_ended:
                if (batch := next(batches)) is not END_OF_DATA:
                    self._batches += 1
                    yield from self._yield_batch(batch, may_alternate=True)

    def _iter_split_batches(self, loader: Iterable[Any]) -> Iterator[Any]:
        with closing(self.open_split(loader)) as order:
            batches: Iterator[Any] = iter(())
            skipped_steps = None
            while not self.has_ended:
                if self.skip_idle_step():
                    continue
                if skipped_steps != (skipped_steps := self.steps - self.own_steps):
                    self._take_received()
                    batches = order.iter_batches(0, order.count_batches(self.steps, self.passes.pace))
                if (batch := next(batches)) is not END_OF_DATA:
                    own_steps = self.own_steps
                    yield from self._yield_batch(batch, may_alternate=True)
                    self.passes.count_batch(self.own_steps - own_steps)

    def open_split(self, loader: Iterable[Any], number: int = 0) -> "SplitOrder":
        """Return this process's parts of the batches of `loader`, which has that `number` among the loop's."""
        from anabranch.integrations.feed.split_order import SplitOrder  # It loads the package `sites`.

        assert self.split is not None
        with self._setup.guard():
            return SplitOrder(loader, self.split, self._setup.module, number)

    def note_loader(self, loader: object) -> None:
        """Note the `loader` of a site that adds its batches."""
        if self._advice:
            self._advice.note_loader(loader)
        size = getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
        self._batch_size = self._batch_size or (size if isinstance(size, int) else 0)

    def count_tokens(self, tokens: float) -> None:
        """Let the site's next step count by the `tokens` of all its processes."""
        if not 0 <= tokens < math.inf:
            raise UsageError(f"tokens must be finite and at least 0, got {tokens}.")
        sites = self._setup.elastic_group
        if sites and (self.split or sites.is_exact):
            sites.steps.count_items(sites.membership.processes.sum(tokens)[0], is_total=True)
        elif sites or self._setup.comm.size > 1:
            notice("tokens is ignored, since it applies only to split batches, and to allreduce through a relay.")

    def _count_examples(self, batch: object) -> None:
        """Let an exact step count by the examples of `batch` too, if the loop has not named their number."""
        sites = self._setup.elastic_group
        is_known = self._batch_size and threading.current_thread() is self._thread
        if sites and sites.is_exact and is_known and not (self.split or sites.steps.batch):
            examples = min(count_rows(batch) or self._batch_size, self._batch_size)
            sites.steps.count_items(sites.membership.processes.sum(examples)[0])

    def pass_step(self, batch: Any) -> Iterator[Any]:
        """Let a step pass to which the site adds nothing. If the loop must take it, yield `batch` until it has."""
        steps = self.steps
        stepper = self._runners[0].stepper
        if self.skip_step() or not (stepper and self.is_exact):
            return
        stepper.is_spare = True
        while self.steps == steps:
            yield from self.hand_out(batch)

    def skip_idle_step(self) -> bool:
        """Skip the next step if the site has no part of its batch, as before its first round. Return whether it did."""
        sites = self._setup.elastic_group
        return bool(sites and sites.steps.is_idle and self.skip_step())

    def skip_step(self) -> bool:
        """Let a site's next step pass without training, and return whether that was possible."""
        if self.is_exact:
            return False
        if self.has_ended or not self._setup.elastic_group or threading.current_thread() is not self._thread:
            return False
        with self._setup.guard():
            self._runners[0].skip_step()
        for schedule in self.schedules:
            schedule.note_jump()
        self.end_if_due()
        return True

    def begin_passes(self) -> None:
        """Get ready for a pass over a prepared loader."""
        self.confirm_entry()
        self.end_if_due()
        for schedule in self.schedules:
            schedule.expect_passes()

    def hand_out(self, batch: Any) -> Iterator[Any]:
        """Yield a `batch` of a prepared loader, and then do what is due between two batches."""
        own_steps = self.own_steps
        with ExitStack() as stack:
            for schedule in self.schedules:
                stack.enter_context(schedule.watching_batch())
            stack.callback(setattr, self, "_is_in_pass_batch", False)
            self._is_in_pass_batch = threading.current_thread() is self._thread
            yield from self._yield_batch(batch, may_alternate=False)
        self._take_received()
        self.passes.count_batch(self.own_steps - own_steps)
        if self._owes_after_step and not self.has_ended:
            self._owes_after_step = False
            with self._setup.guard():
                self.after_step()

    def _yield_batch(self, batch: Any, *, may_alternate: bool) -> Iterator[Any]:
        steps = self.steps
        self._count_examples(batch)
        self.follow_schedules()
        self._setup.open_step.sees_batches = threading.current_thread() is self._thread
        try:
            with self.split.handing_out() if self.split else nullcontext():
                yield batch
        finally:
            self._setup.open_step.sees_batches = False
        self.end_open_step(may_alternate=may_alternate)
        self._idle_batches = self._idle_batches + 1 if self.steps == steps else 0
        if self._idle_batches >= _MAX_IDLE_BATCHES:
            raise UsageError(f"{self._idle_batches:,} batches have passed without a step. Call the optimizer's step().")

    def end_open_step(self, *, may_alternate: bool) -> None:
        """End a step in which some optimizers were idle, now that its batch is over. See `OpenStep.end_batch`."""
        # A thread that prefetches does not know where the loop is.
        if threading.current_thread() is not self._thread or self._runners[0].synchronized.is_active:
            return
        count = self._setup.open_step.end_batch(may_alternate=may_alternate)
        if self._setup.elastic_group:
            self._runners[0].end_steps(count)
        elif count and not self.has_ended:
            steps = self.steps + count
            for runner in self._runners:
                runner.idle_steps = steps - runner.task.steps
            with self._setup.guard():
                self._end_step()

    def follow_schedules(self) -> None:
        """Bring the schedules to the present step, if that has jumped."""
        self._take_received()
        for schedule in self.schedules:
            schedule.follow(self.steps)

    def _begin_step(self) -> None:
        if self.split:
            self.split.check_step()
        self._take_received()
        self.passes.run_deferred(self.passes.number)
        self.passes.is_behind = False
        self.follow_schedules()

    def _end_step(self) -> None:
        if self.steps == self._counted_steps:  # Another optimizer has yet to step.
            return
        self._counted_steps = self.steps
        self.own_steps += 1
        if self.split:
            self.split.end_step()
        elif self._advice:
            self._advice.give_once()
        self.end_if_due()
        self._owes_after_step = self._is_in_pass_batch and not self._owes_after_step
        if not (self.has_ended or self._owes_after_step):
            self.after_step()

    def _read_rates(self) -> tuple[float, float]:
        """Return the sums of the present and of the initial learning rates, or zeros if the sites may differ."""
        groups = [group for optimizer in self._setup.optimizers for group in optimizer.param_groups]
        present, initial = (sum(float(group.get(key) or 0) for group in groups) for key in ("lr", "initial_lr"))
        if not all("initial_lr" in group for group in groups):
            initial = self._first_rate
        return (present, initial) if self.compares_rates and math.isfinite(present + initial) else (0.0, 0.0)

    def end_if_due(self) -> None:
        """Run the last round if the loop has taken all its steps."""
        if 0 < self.length <= self.steps:
            self.end_training()

    # The sites.

    def describe_sites(self) -> dict[str, Any]:
        """Return what a checkpoint stores of the sites of the job."""
        sites = self._setup.elastic_group
        return sites.membership.recovery.describe() if sites else {}

    def list_changed_parameters(self) -> list[str]:
        """Return the names of a site's frozen parameters that have changed."""
        sites = self._setup.elastic_group
        return sites.state.find_changed_parameters() if sites else []

    def report_early_end(self) -> None:
        """Tell the user if the loop has finished before the length that it has named."""
        if self.steps < self.length and not self._is_trainer and self.workers.process == 0:
            announce(f"The loop has finished after {self.steps:,} of the job's {self.length:,} steps.")

    def report_balance(self) -> None:
        """Print each site's share of a finished job that has a length or splits its batches, and the gain."""
        sites = self._setup.elastic_group
        if not (sites and (sites.steps.length or self.split) and self.workers.process == 0):
            return
        membership = sites.membership
        if membership.settings.initial_sites and membership.name != membership.members[0]:
            return  # The sites of one launcher share a terminal.
        from anabranch.sites import describe_balance  # A loop without sites loads none of that package.

        if text := describe_balance(membership.log, "examples"):
            announce(text)
