"""A site's state for exact steps: whether it takes them, what takes them, and the optimizer that all sites share."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor

from anabranch.optim.stored import PER_WEIGHT
from anabranch.sites import Membership, SiteProcesses
from anabranch.strategies.multisite.contribution import Contribution, NotesExchange, Stepper
from anabranch.strategies.multisite.job_steps import JobSteps
from anabranch.strategies.multisite.round_kinds import GradientRound

_OPTIMIZER = "shared optimizer."


class ExactState:
    """The state for the exact `steps` of the site with that `membership`.

    Attributes:
        stepper: What takes the steps of the present task, once that is known.
        received_optimizer: The state of another site's optimizer, until `take_received` is called.
    """

    def __init__(self, membership: Membership, steps: JobSteps) -> None:
        self._membership = membership
        self._steps = steps
        self.stepper: Stepper | None = None
        self.received_optimizer: Mapping[str, Tensor] | None = None
        self._restore_mean: Callable[[], None] | None = None

    def begin_task(
        self, task: Any, stepper: Stepper | None, parameters: int, processes: SiteProcesses, spans: Sequence[range]
    ) -> None:
        """Take the steps of another task from now on.

        Args:
            task: That task.
            stepper: That of a user's loop. Any other task gets one from its strategy.
            parameters: The number of the task's parameters.
            processes: The site's processes that have those.
            spans: The list that its strategy fills with the ranges of its fragments.
        """
        self.stepper = stepper
        self.forget_mean()
        self._task = task
        self._parameters = parameters
        self._processes = processes
        self._spans = spans

    def make_round(self, own: Contribution) -> GradientRound:
        """Return the round of the task's next step, to which the site adds its `own`. Collective."""
        notes = NotesExchange(own.notes, self._parameters, self._processes)
        return GradientRound(self._steps, self._task.steps, own, notes)

    def keep_mean(self, restore: Callable[[], None]) -> None:
        """Keep the function that stores the present step's mean in its gradient again, until `forget_mean`."""
        self._restore_mean = restore

    def restore_mean(self) -> None:
        """Store the present step's mean in its gradient again. Collective."""
        if self._restore_mean:
            self._restore_mean()

    def forget_mean(self) -> None:
        """Free the mean of the step that has just been taken."""
        self._restore_mean = None

    @property
    def span(self) -> range:
        """The unsharded range of the gradient."""
        return self._spans[0]

    def find_stepper(self, make: Callable[[], Stepper]) -> Stepper:
        """Return the task's stepper, which is the result of `make` unless it has one."""
        self.stepper = self.stepper or make()
        return self.stepper

    def switch(self, *, is_exact: bool) -> None:
        """Let the following steps be exact or local."""
        self._steps.is_exact = is_exact
        self._membership.report_replays(are_slow=is_exact and not self._steps.skips_idle)

    def export(self) -> dict[str, Tensor]:
        """Return the optimizer's tensors for a newcomer, which needs none for local steps."""
        if not (self._steps.is_exact and self.stepper):
            return {}
        return {_OPTIMIZER + name: x for name, x in self.stepper.export_optimizer().items()}

    def receive(self, tensors: dict[str, Tensor]) -> None:
        """Remove what another site's `export` has added to `tensors`, and keep it for the stepper."""
        names = [name for name in tensors if name.startswith(_OPTIMIZER)]
        self.received_optimizer = {name.removeprefix(_OPTIMIZER): tensors.pop(name) for name in names} or None

    def take_received(self) -> Mapping[str, Tensor] | None:
        """Return and forget the `received_optimizer`."""
        received = self.received_optimizer
        self.received_optimizer = None
        return received


def list_per_weight(names: Iterable[str]) -> list[str]:
    """Return those of the `names` of an exported state whose tensors have a value for each weight."""
    return [name for name in names if name.startswith(_OPTIMIZER + PER_WEIGHT)]
