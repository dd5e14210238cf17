"""The two kinds of round: one after local steps, and one for the gradient of an exact step."""

from collections.abc import Callable
from typing import Any, Protocol

from torch import Tensor

from anabranch.sites import Commit, Proposal
from anabranch.strategies.multisite.contribution import Contribution, NotesExchange, StepNotes
from anabranch.strategies.multisite.interruption import Interruption
from anabranch.strategies.multisite.job_steps import JobSteps, Work


class RoundKind(Protocol):
    """The behavior that differs between the kinds. A round calls the methods in the order in which they stand."""

    def begin(self, x: Tensor) -> int:
        """Begin the round of the update `x`, and return the task's steps at its end."""

    def describe_work(self, span: range, steps: int) -> Work:
        """Return the site's work on the weights in `span`, given those `steps`."""

    def read_rates(self) -> tuple[float, float]:
        """Return the present and the initial learning rate that the sites compare, or zeros."""

    def add_to(self, proposal: Proposal) -> Proposal:
        """Return `proposal` with whatever travels beside the update."""

    def take_from(self, outcome: Any, commit: Commit) -> tuple[Any, bool]:
        """Return the round's own result in the `outcome` of its `commit`, and whether all sites skip the step."""


class UpdateRound:
    """The `RoundKind` after local `steps`. A checkpoint within it needs its `interruption`."""

    def __init__(
        self, steps: JobSteps, interruption: Interruption, read_rates: Callable[[], tuple[float, float]]
    ) -> None:
        self._steps = steps
        self._interruption = interruption
        self._read_rates = read_rates

    def begin(self, x: Tensor) -> int:
        return self._interruption.begin_round(x)

    def describe_work(self, span: range, steps: int) -> Work:
        return self._steps.end_round(span, steps)

    def read_rates(self) -> tuple[float, float]:
        return self._read_rates()

    def add_to(self, proposal: Proposal) -> Proposal:
        return proposal

    def take_from(self, outcome: Any, commit: Commit) -> tuple[Any, bool]:
        return outcome, False


class GradientRound:
    """The `RoundKind` of the exact step after `taken` of the `steps`. The site adds its `own`, with those `notes`."""

    def __init__(self, steps: JobSteps, taken: int, own: Contribution, notes: NotesExchange) -> None:
        self._steps = steps
        self._taken = taken
        self._own = own
        self._notes = notes
        self._is_undefined = False

    @property
    def notes(self) -> StepNotes:
        """The notes of all sites, once the round is over."""
        return self._notes.result._replace(is_undefined=self._is_undefined)

    def begin(self, x: Tensor) -> int:
        return self._taken + 1  # A checkpoint needs nothing of this round, since it has the state before the step.

    def describe_work(self, span: range, steps: int) -> Work:
        return self._steps.describe_step(self._taken, self._own.examples, is_counted=self._own.is_counted)

    def read_rates(self) -> tuple[float, float]:
        return 0.0, 0.0  # The notes have the rates that all sites use.

    def add_to(self, proposal: Proposal) -> Proposal:
        return self._notes.add_to(proposal)

    def take_from(self, outcome: Any, commit: Commit) -> tuple[Any, bool]:
        result = self._notes.take_from(outcome)
        is_skipped = self.notes.overflow or not any(each.share for each in commit.arrivals.values())
        self._is_undefined = self._own.checks_gradient and not (is_skipped or any(commit.weights.values()))
        return result, is_skipped or self._is_undefined
