"""The length of a user's loop, and its position in the job and in the schedule."""

import math
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from anabranch.feed.base import Feed
from anabranch.feed.own_feed import OwnFeed
from anabranch.loop.passes import Passes
from anabranch.loop.runner import Runner
from anabranch.loop.schedule import Schedule
from anabranch.loop.setup import Setup
from anabranch.loop.site.plateau import SharedPlateau
from anabranch.loop.workers import Workers
from anabranch.seeding import get_script_seed
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.shares import Ending
from anabranch.utils.status import announce
from anabranch.utils.torch_compat import to_local

if TYPE_CHECKING:
    from anabranch.feed.split_feed import SplitFeed
    from anabranch.job.elastic_group import ElasticGroup
    from anabranch.loop.site.place import DataPlace
    from anabranch.loop.site.site_loop import UserSiteLoop


class LoopProgress:
    """The length of a user's loop, and its position in the job and in the schedule. The methods are collective.

    Args:
        setup: The arguments of `spread`.
        runners: The drivers of the strategy, which count the steps.
        end_training: Function that runs the last round.

    Attributes:
        workers: The loop's processes.
        schedules: The schedules that follow the steps.
        after_step: Function that is called after each step but the last. In a prepared pass, it waits for the end of
            the batch, by which the loop has updated its schedule and its moving averages.
        on_pass: Function that is called when a prepared pass begins or ends. It gets whether that has ended.
        before_first_batch: Function that is called once. It gets whether no batch has been computed yet.
        end_training: Function that runs the last round.
        separate_noise: Function that keeps a site's random numbers apart from the others' in a batch of some step.
        accept_seeds: Function that keeps it from taking a restored random state for one that the script has seeded.
        passes: The place of a loop with prepared loaders.
        seed: The job's seed, from which the orders of the data follow.
        own_steps: The steps that the loop has itself taken since `spread`.
        compares_rates: Whether the sites should have the same schedule.
        feed: The owner of the loop's data.
        drawn_batches: The batches that `Spread.batches` has drawn in the job, unless those are split.
    """

    def __init__(self, setup: Setup, runners: Sequence[Runner], end_training: Callable[[], None]) -> None:
        self.workers = Workers(setup)
        self.schedules = list[Schedule]()
        self.after_step: Callable[[], None] = lambda: None
        self.on_pass: Callable[[bool], None] = lambda _: None
        self.before_first_batch: Callable[[bool], None] | None = None
        self._get_trainer_step: Callable[[], int] = lambda: self.steps
        self._setup = setup
        self._runners = runners
        self.end_training = end_training
        self.separate_noise: Callable[[int], None] = lambda _: None
        self.accept_seeds: Callable[[], None] = lambda: None
        self._sees_batches = False
        self._is_in_step = False  # whether the loop has got a batch since its last step
        self.passes = Passes()
        self.seed = get_script_seed()
        self.own_steps = 0
        self.compares_rates = True
        self.feed: Feed = setup.split or OwnFeed(
            setup.elastic_group, self.workers, advises_split=not setup.has_chosen_split
        )
        if stepper := runners[0].stepper:
            stepper.feed = self.feed
            stepper.early.feed = self.feed
        self.drawn_batches = 0
        self._stepped_batches = 0  # those of them that belong to whole steps
        self._plateaus = list[SharedPlateau]()
        self._first_rate = 0.0
        self._thread = threading.current_thread()
        self._is_in_pass_batch = False
        self._owes_after_step = False
        self._is_trainer = False
        self._counted_steps = 0
        self._rescued_step = 0
        setup.events.before_step = self._begin_step
        setup.events.after_step = self._end_step
        if setup.site_loop:
            self._first_rate = self._read_rates()[0]
            setup.site_loop.follow(self._describe_for_newcomer, self._read_rates)

    def set_schedules(self, schedules: Sequence[Schedule], undo: ExitStack) -> None:
        """Let the `schedules` follow the job until `undo` closes."""

        def find_step() -> int | None:
            return None if self.passes.is_behind else self.steps

        self.schedules = list(schedules)
        if self._setup.elastic_group:
            plateaus = [each.plateau for each in schedules if each.plateau]
            self._plateaus = [SharedPlateau(x, self.workers, find_step, undo) for x in plateaus]

    @property
    def split(self) -> "SplitFeed | None":
        """The feed, if the loop splits its batches."""
        return self._setup.split

    @property
    def sites(self) -> "ElasticGroup | None":
        """The other sites, if the loop has a job."""
        return self._setup.elastic_group

    @property
    def site_loop(self) -> "UserSiteLoop | None":
        """The loop as those see it."""
        return self._setup.site_loop

    @property
    def place(self) -> "DataPlace | None":
        """The place that a site which splits its batches compares with the others. A prefetching thread has none."""
        loop = self._setup.site_loop
        return loop.data if loop and self._setup.split and self.is_in_loop_thread else None

    @property
    def owes_update(self) -> bool:
        """Whether the loop has skipped an update that other sites have taken."""
        return self._runners[0].owes_update

    @property
    def has_mean(self) -> bool:
        """Whether the loop has already got the mean gradient of its present step."""
        return self._runners[0].has_begun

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
    def is_in_loop_thread(self) -> bool:
        """Whether the caller runs the loop itself. A thread that prefetches does not know where the loop is."""
        return threading.current_thread() is self._thread

    @property
    def order(self) -> tuple[int, int]:
        """The seed of the batches, and the number that the steps so far have had. After an error, more were drawn."""
        is_ending = self.steps != self._counted_steps  # The step has been taken, and now waits for its round.
        return self.seed, self.drawn_batches if is_ending else self._stepped_batches

    def describe(self) -> dict[str, Any]:
        """Return the loop's place, for its checkpoint."""
        self.take_received()
        place: dict[str, Any] = {"idle_steps": [runner.idle_steps for runner in self._runners]}
        if self._setup.open_step.waits_for_all:
            place["waits_for_all"] = True
        if self.passes.lengths or self._setup.split:
            place |= {"passes": self.passes.describe(), "per_pass": [x.is_per_pass for x in self.schedules]}
        return place | (self._setup.site_loop.data.describe(self.steps) if self._setup.site_loop else {})

    def restore(self, order: Sequence[int], steps: int, place: Mapping[str, Any]) -> None:
        """Continue with the `order` and the `place` that the loop had after `steps` steps."""
        self.seed, self.drawn_batches = order
        self._stepped_batches = self.drawn_batches
        self._counted_steps = steps
        for runner, idle_steps in zip(self._runners, place.get("idle_steps", ()), strict=False):
            runner.idle_steps = idle_steps
        self._restore_place(place)

    def _restore_place(self, place: Mapping[str, Any]) -> None:
        if self._setup.site_loop:
            self._setup.site_loop.data.restore(place, self.steps)
        self._setup.open_step.waits_for_all = place.get("waits_for_all", False)
        if "passes" in place:
            self.passes.restore(place["passes"])
            for schedule, is_per_pass in zip(self.schedules, place["per_pass"], strict=False):
                schedule.is_per_pass = is_per_pass

    def _describe_for_newcomer(self) -> dict[str, Any]:
        notes = {"notes": self.split.notes.describe()} if self.split else {}
        return self.describe() | {"seed": self.seed, "plateaus": [each.describe() for each in self._plateaus], **notes}

    def take_received(self) -> None:
        """Follow the loop of the site whose state this one has received."""
        loop = self._setup.site_loop
        if not (loop and (place := loop.take_received())):
            return
        self.seed = place["seed"]
        self._restore_place(place)
        if self.split:
            self.split.notes.receive(place.get("notes", {}))
        for plateau, state in zip(self._plateaus, place.get("plateaus", ()), strict=False):
            self.passes.defer(partial(plateau.follow, state))

    def expect_half_precision(self) -> None:
        """Note that the loop computes in half precision, which allows a job its fine codecs."""
        if (site := self._setup.site_loop) and site.precision:
            site.precision.is_half = True

    # The length.

    def confirm_entry(self) -> None:
        """Wait until the site may train with the state that it has now, which may bring it the job's."""
        if (sites := self._setup.elastic_group) and not self.has_ended:
            with self._setup.guard():
                self._runners[0].call_sites(lambda: sites.confirm_entry(has_loaded=True))
            self.take_received()

    def agree_on_length(self, steps: int, epoch_steps: int) -> tuple[int, int]:
        """Return the steps of the job and of an epoch, given this loop's own `steps` and `epoch_steps`."""
        if not (sites := self._setup.elastic_group):
            longest, longest_epoch = self.workers.max(steps, epoch_steps)
            return longest, longest_epoch
        self.confirm_entry()
        with self._setup.guard():
            return sites.steps.agree_on_length()

    def offer_length(self, steps: int, epoch_steps: int) -> None:
        """Replace the length that a trainer's site has offered to the others, before they agree."""
        if sites := self._setup.elastic_group:
            sites.steps.set_length(steps, epoch_steps, is_offer=True)

    def set_length(self, steps: int, epoch_steps: int = 0, *, is_estimate: bool = False) -> None:
        """Let training end at the step `steps`, or never for 0. `epoch_steps` is the length of an epoch, or 0.

        A length that `is_estimate` is only shown to the other sites, and `move_end` sets the real one.
        """
        self._is_trainer = True
        if sites := self._setup.elastic_group:
            sites.steps.set_length(steps, epoch_steps)
        self.move_end(0 if is_estimate else steps)

    def move_end(self, steps: int) -> None:
        """Let training end at the step `steps`, or never for 0."""
        self._setup.events.total_steps = steps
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

    def count_missed_batches(self) -> None:
        """Count a batch for each step that the job has taken without this site, which thus repeats none."""
        self.drawn_batches += max(0, self.steps - self._counted_steps)
        self._stepped_batches = self.drawn_batches
        self._counted_steps = self.steps

    def make_step_spare(self) -> bool:
        """Keep the gradient of the next step from counting, and return whether that is an exact step, which can."""
        stepper = self._runners[0].stepper
        if not (stepper and self.is_exact):
            return False
        stepper.is_spare = True
        return True

    def skip_idle_step(self) -> bool:
        """Skip the next step if the site has no part of its batch, as before its first round. Return whether it did."""
        sites = self._setup.elastic_group
        return bool(sites and sites.steps.is_idle and self.skip_step())

    def skip_step(self) -> bool:
        """Let a site's next step pass without training, and return whether that was possible."""
        if self.is_exact:
            return False
        if self.has_ended or not self._setup.elastic_group or not self.is_in_loop_thread:
            return False
        with self._setup.guard():
            self._runners[0].skip_step()
        for schedule in self.schedules:
            schedule.note_jump()
        self.end_if_due()
        return True

    def begin_batch(self) -> None:
        """Note that the loop is about to get a batch."""
        self.take_received()  # A site that has rejoined in its last step needs the job's order for this batch.
        self._sees_batches = True
        self._is_in_step = True
        self.separate_noise(self.steps)

    def begin_training(self, *, is_in_time: bool = True) -> None:
        """Call `before_first_batch`, unless that has been done."""
        function = self.before_first_batch
        self.before_first_batch = None
        if function:
            with self._setup.guard():
                function(is_in_time)

    def begin_passes(self) -> None:
        """Get ready for a pass over a prepared loader."""
        self.confirm_entry()
        self.end_if_due()
        for schedule in self.schedules:
            schedule.expect_passes()

    @contextmanager
    def postponing_after_step(self) -> Iterator[None]:
        """Wrap a batch of a prepared loader, within which `after_step` is left to `run_postponed`."""
        self._is_in_pass_batch = self.is_in_loop_thread
        try:
            yield
        finally:
            self._is_in_pass_batch = False

    def run_postponed(self) -> None:
        """Call `after_step` if a step in the last batch has left that out."""
        if self._owes_after_step and not self.has_ended:
            self._owes_after_step = False
            with self._setup.guard():
                self.after_step()

    def end_open_step(self, *, may_alternate: bool) -> None:
        """End a step in which some optimizers were idle, now that its batch is over. See `OpenStep.end_batch`."""
        if not self.is_in_loop_thread or self._runners[0].synchronized.is_active:
            return
        self.take_received()
        for runner in self._runners:
            runner.end_skipped_update()
        count = self._setup.open_step.end_batch(may_alternate=may_alternate)
        if self._setup.elastic_group:
            self._runners[0].end_steps(count)
        elif count and not self.has_ended:
            steps = self.steps + count
            for runner in self._runners:
                runner.idle_steps = steps - runner.task.steps
            with self._setup.guard():
                self._end_step()

    def undo_void_step(self) -> bool:
        """Take back what the loop has changed in a step that must not count. Return whether there was such a step."""
        stepper = self._runners[0].stepper
        if not (stepper and stepper.void):
            return False
        stepper.void.undo()
        if not self.has_mean:
            stepper.void = None
        return True

    def follow_schedules(self) -> None:
        """Bring the schedules to the present step, if that has jumped."""
        self.take_received()
        for schedule in self.schedules:
            schedule.follow(self.steps)

    def _begin_step(self, overflow: bool) -> None:
        self.undo_void_step()  # The loop has not come back for its batch.
        self.begin_training(is_in_time=False)
        self.feed.begin_step(overflow=overflow)
        self.take_received()
        self.passes.run_deferred(self.passes.number)
        self.passes.is_behind = False
        self.follow_schedules()

    def _end_step(self) -> None:
        if (stepper := self._runners[0].stepper) and stepper.void:
            self.feed.discard_step()
            return
        if self.steps == self._counted_steps:  # Another optimizer has yet to step.
            return
        self._counted_steps = self.steps
        self._stepped_batches = self.drawn_batches
        self.own_steps += 1
        self._is_in_step = False
        self.feed.end_step()
        if not self._sees_batches:
            self.separate_noise(self.steps)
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
        """Run the last round if the loop has taken all its steps, or if the first site's has ended the job."""
        sites = self._setup.elastic_group
        if sites and sites.steps.ending is Ending.AT_ONCE and not self.has_ended:
            if not self._is_trainer:
                self._follow_first_site(was_empty=sites.is_exact, is_own=sites.steps.wanted_ending is Ending.AT_ONCE)
        elif 0 < self.length <= self.steps:
            self.end_training()

    def _follow_first_site(self, *, was_empty: bool, is_own: bool) -> None:
        if was_empty:
            self._runners[0].idle_steps -= 1
            self._counted_steps = self.steps
        if not is_own and self.workers.process == 0:
            announce(f"The first site has finished its loop, so this one also ends, after {self.steps:,} steps.")
        self.end_training()

    def end_job(self) -> None:
        """Let the other sites end with this one, if it is the first of a hosted job. Its own loop has finished.

        A site that has joined late may count fewer steps. If any has begun another step, a last round tells it.
        """
        sites = self._setup.elastic_group
        if self.has_ended or self._is_trainer or not (sites and self._setup.split and is_hosted()):
            return
        from anabranch.hosted.site import HostedSite  # A loop without the launcher loads none of it.

        if sites.membership.board.is_unanimous("end", self.steps, is_insistent=False) or not HostedSite.read().is_first:
            return
        self.end_open_step(may_alternate=False)
        sites.steps.wanted_ending = Ending.AT_ONCE
        while self.skip_step() and not sites.membership.has_left:  # Local steps continue until their next round.
            pass
        if not self.owes_update and self.make_step_spare():
            with self.feed.handing_out(None, is_in_loop=True):
                self._runners[0].end_steps(1)

    def decide_stop(self, *, wants_stop: bool) -> bool:
        """Return whether a trainer stops after the present step, in which it or another site `wants_stop`.

        If all sites want to, they stop at once. Otherwise some have begun the next step, and a round tells them.
        """
        sites = self._setup.elastic_group
        if not sites or self.has_ended:
            return wants_stop
        if sites.steps.ending is not Ending.NONE:
            return True
        if sites.steps.wanted_ending is not Ending.NONE or not sites.membership.processes.any(wants_stop):
            return False
        if sites.membership.board.is_unanimous("end", self.steps, is_insistent=False):
            return True
        sites.steps.wanted_ending = Ending.AFTER_STEP
        return False

    def save_on_failure(self, save: Callable[[], None], get_trainer_step: Callable[[], int] | None = None) -> None:
        """Call `save` if the loop ends before its time with a state that is worth it, and needs no other process."""
        self._setup.events.rescue = partial(self._rescue, save)
        self._get_trainer_step = get_trainer_step or self._get_trainer_step

    def can_save(self) -> bool:
        """Return whether the loop is between two steps, with its schedule and any trainer's count, or has no news."""
        if self.has_ended or not self.own_steps:
            return True
        is_counted = self._get_trainer_step() == self.steps and not self._owes_after_step
        return is_counted and not self._setup.events.guarded_calls and all(runner.is_whole for runner in self._runners)

    def find_open_step(self) -> int | None:
        """Return the exact step that the loop has begun, if that is worth finishing after a signal."""
        sites = self._setup.elastic_group
        is_open = self._is_in_step and sites and sites.is_exact and not self.has_ended
        return self.steps + 1 if is_open and sites and sites.membership.can_commit_soon else None

    def rescue(self) -> None:
        """Save the loop as `save_on_failure` has arranged, because it is about to end."""
        self._setup.events.rescue()

    def _rescue(self, save: Callable[[], None]) -> None:
        if self.has_ended or self._rescued_step == self.steps or not (self.own_steps and self.workers.is_one_process):
            return
        if not all(runner.is_whole for runner in self._runners):
            return
        self._rescued_step = self.steps
        # The error may be the loop's answer to weights that have diverged, and its last checkpoint is then better.
        if all(to_local(p).isfinite().all() for runner in self._runners for p in runner.flat.parameters):
            save()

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
        if not (sites and (sites.steps.length or self._setup.split) and self.workers.process == 0):
            return
        membership = sites.membership
        if membership.settings.initial_sites and membership.name != membership.members[0]:
            return  # The sites of one launcher share a terminal.
        from anabranch.sites import describe_balance  # A loop without sites loads none of that package.

        if text := describe_balance(membership.log, "examples"):
            announce(text)
