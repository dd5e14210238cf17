"""A site's state for exact steps: whether it takes them, what takes them, and the optimizer that all sites share."""

from collections.abc import Callable, Iterable, Mapping

from torch import Tensor

from anabranch.optim.stored import PER_WEIGHT
from anabranch.sites import Membership, SiteProcesses
from anabranch.strategies.multisite.contribution import NotesExchange, StepNotes, Stepper
from anabranch.strategies.multisite.gradient_exchange import GradientExchange
from anabranch.strategies.multisite.job_steps import JobSteps

_OPTIMIZER = "shared optimizer."


class ExactState:
    """The state for the exact `steps` of the site with that `membership`.

    Attributes:
        exchange: The owner of their exchanges.
        stepper: What takes the steps of the present task, once that is known.
        received_optimizer: The state of another site's optimizer, until `take_received` is called.
    """

    def __init__(self, membership: Membership, steps: JobSteps) -> None:
        self._membership = membership
        self._steps = steps
        self.stepper: Stepper | None = None
        self.received_optimizer: Mapping[str, Tensor] | None = None
        self.exchange = GradientExchange(membership)

    def begin_task(self, stepper: Stepper | None, parameters: int, processes: SiteProcesses) -> None:
        """Take the steps of another task from now on.

        Args:
            stepper: That of a user's loop. Any other task gets one from its strategy.
            parameters: The number of the task's parameters.
            processes: The site's processes that have those.
        """
        self.stepper = stepper
        self.exchange.release()
        self._parameters = parameters
        self._processes = processes

    def exchange_notes(self, own: StepNotes) -> NotesExchange:
        """Return the exchange of the notes on the next step, to which the site adds its `own`. Collective."""
        return NotesExchange(own, self._parameters, self._processes)

    def find_stepper(self, make: Callable[[], Stepper]) -> Stepper:
        """Return the task's stepper, which is the result of `make` unless it has one."""
        self.stepper = self.stepper or make()
        return self.stepper

    def switch(self, *, is_exact: bool) -> None:
        """Let the following steps be exact or local."""
        self._steps.is_exact = is_exact
        if not is_exact:
            self.exchange.release()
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
