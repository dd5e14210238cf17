"""The length of a user's loop, and its position in the schedule and in the data."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.integrations.spread.batches import iter_batches
from anabranch.integrations.spread.runner import Runner
from anabranch.integrations.spread.schedule import Schedule
from anabranch.integrations.spread.setup import Setup
from anabranch.integrations.spread.workers import Workers
from anabranch.utils.status import announce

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
        after_step: Function that is called after each step but the last.
    """

    def __init__(self, setup: Setup, runners: Sequence[Runner], end_training: Callable[[], None]) -> None:
        self.workers = Workers(setup)
        self.schedules = list[Schedule]()
        self.after_step: Callable[[], None] = lambda: None
        self._setup = setup
        self._runners = runners
        self._end_training = end_training
        self._seed = torch.initial_seed()
        self._batches = 0
        self._counted_steps = 0
        setup.events.before_step = self.follow_schedules
        setup.events.after_step = self._end_step

    @property
    def steps(self) -> int:
        """The number of steps so far, with those that were skipped."""
        return min(runner.task.steps for runner in self._runners)

    @property
    def length(self) -> int:
        """The step at which training ends, or 0 if the loop decides that."""
        return self._setup.events.total_steps

    @property
    def has_ended(self) -> bool:
        """Whether the last round is over."""
        return self._runners[0].has_ended

    @property
    def order(self) -> tuple[int, int]:
        """The seed of the batches, and the number that have been drawn."""
        return self._seed, self._batches

    def restore(self, order: Sequence[int], steps: int) -> None:
        """Continue with the `order` that the loop had after `steps` steps."""
        self._seed, self._batches = order
        self._counted_steps = steps

    # The length.

    def confirm_entry(self) -> None:
        """Wait until the site may train with the state that it has now, which may bring it the job's."""
        if (sites := self._setup.elastic_group) and not self.has_ended:
            with self._setup.guard():
                self._runners[0].call_sites(lambda: sites.confirm_entry(has_loaded=True))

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
        self.confirm_entry()
        self.end_if_due()
        self._batches += max(0, self.steps - self._counted_steps)  # A site that returns repeats no batch.
        self._counted_steps = self.steps
        idle = 0
        with closing(iter_batches(loader, self.workers, self._seed, self._batches)) as batches:
            while not self.has_ended:
                steps = self.steps
                self.follow_schedules()
                self._batches += 1
                yield next(batches)
                idle = idle + 1 if self.steps == steps else 0
                if idle >= _MAX_IDLE_BATCHES:
                    raise UsageError(f"{idle:,} batches have passed without a step. Call each optimizer's step().")

    def follow_schedules(self) -> None:
        """Bring the schedules to the present step, if that has jumped."""
        for schedule in self.schedules:
            schedule.follow(self.steps)

    def _end_step(self) -> None:
        if self.steps == self._counted_steps:  # Another optimizer has yet to step.
            return
        self._counted_steps = self.steps
        self.end_if_due()
        if not self.has_ended:
            self.after_step()

    def end_if_due(self) -> None:
        """Run the last round if the loop has taken all its steps."""
        if 0 < self.length <= self.steps:
            self._end_training()

    # The sites.

    def describe_sites(self) -> dict[str, Any]:
        """Return what a checkpoint stores of the sites of the job."""
        sites = self._setup.elastic_group
        return sites.membership.recovery.describe() if sites else {}

    def report_balance(self) -> None:
        """Print each site's share of a finished job that has a length, and the gain in throughput."""
        sites = self._setup.elastic_group
        if not (sites and sites.steps.length and self.workers.process == 0):
            return
        membership = sites.membership
        if membership.settings.initial_sites and membership.name != membership.members[0]:
            return  # The sites of one launcher share a terminal.
        from anabranch.sites import describe_balance  # A loop without sites loads none of that package.

        if text := describe_balance(membership.log, "examples"):
            announce(text)
