"""The interfaces that an `ElasticGroup` calls: that of the loop which trains, and that of the owner of its steps."""

from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

from torch import Tensor


class TaskPlace(NamedTuple):
    """The place of a task in a job that has several, one after the other.

    Attributes:
        number: The number of tasks before it.
        offset: The job's step at the task's step 0.
        is_last: Whether the job ends with it.
        context: The tensors that a newcomer needs beside the task's own, such as finished layers.
        spare_bytes: The size of the weights of the other tasks, whose state the site may receive.
    """

    number: int = 0
    offset: int = 0
    is_last: bool = True
    context: Mapping[str, Tensor] = {}
    spare_bytes: int = 0


class LoopPlace(NamedTuple):
    """The fields of an `Arrival` by which the sites find out that a user's loop has skipped something."""

    place: float = 0.0
    doubt: float = 0.0
    skipped_updates: float = 0.0


class SiteLoop:
    """The loop that trains a site's task. `train` and `spread` each override what applies to them.

    Attributes:
        place: That of the task.
        keeps_exact: Whether a new job must keep exact steps, since its user has named no strategy.
        has_common_end: Whether all sites are sure to know the last step of the task, if this one does.
        offers_state: Whether it is sure to offer a saved state, so that the site does not enter without that.
    """

    place = TaskPlace()
    keeps_exact = False
    has_common_end = False
    offers_state = False

    def on_start(self) -> None:
        """Prepare the task's first step, now that the site is in the job."""

    def describe(self) -> Mapping[str, Any]:
        """Return what a newcomer must know of the loop, as plain values."""
        return {}

    def receive(self, description: Mapping[str, Any]) -> None:
        """Take such a `description` from the site whose state this one has received."""

    def export_course(self) -> Mapping[str, Tensor]:
        """Return what a trainer has learned from its evaluations, with its best weights. Collective."""
        return {}

    def receive_course(self, course: Mapping[str, Tensor]) -> None:
        """Take such a `course` from the site whose state this one has received."""

    def read_place(self, step: int) -> LoopPlace:  # noqa: ARG002
        """Return the loop's place for the round at `step`, which now begins."""
        return LoopPlace()

    def follow_place(self, step: int, place: float, *, is_member: bool) -> None:
        """Take the job's `place` in the data from the round at `step`, in which the site `is_member` or follows."""

    def is_normalized(self, parameter: int) -> bool:  # noqa: ARG002
        """Return whether the steps of the parameter with that index are independent of its gradient's scale."""
        return False

    def is_half_precision(self) -> bool:
        """Return whether the task is known to compute with 16-bit floats."""
        return False

    def read_rates(self) -> tuple[float, float]:
        """Return the present and the initial learning rate, or zeros if the sites need not compare them."""
        return 0.0, 0.0


class StepOwner(Protocol):
    """The owner of a task's steps, under a strategy that may take exact ones."""

    @property
    def choice(self) -> str:
        """The settings in force, as JSON, or ""."""

    @property
    def proposal(self) -> str | None:
        """The settings that this site proposes for the rounds after its next, as JSON, or None."""

    def prepare_newcomer(self) -> dict[str, Tensor]:
        """Change the settings if another site needs others, and return what that needs beside the task's state."""

    def close(self) -> None:
        """Give up any step that has begun, and free the buffers of the exchange."""
