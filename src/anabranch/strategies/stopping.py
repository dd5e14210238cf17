"""When a task ends: pure functions of the errors that all ranks have agreed on, one an epoch."""

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from anabranch.errors import UsageError


class Stopping(Protocol):
    """A stopping criterion."""

    @property
    def limit(self) -> int:
        """The number of epochs that is never exceeded."""
        ...

    def done(self, errors: Sequence[float]) -> bool:
        """Whether training ends after the epochs with these `errors`.

        Epochs that workers at their own pace have ended together are one here.
        """
        ...


@dataclass(frozen=True)
class FixedEpochs:
    """The first criterion of De Filippo De Grazia et al. 2012, section 3: a fixed number of epochs."""

    limit: int

    def __post_init__(self) -> None:
        _check_limit(self.limit)

    def done(self, errors: Sequence[float]) -> bool:
        """After `limit` epochs."""
        return len(errors) >= self.limit


@dataclass(frozen=True)
class Convergence:
    """The second criterion there: the error has not fallen by a threshold τ for three consecutive epochs.

    Deviation: τ is a fraction of the error before, so that one constant serves layers of every width.

    Attributes:
        tolerance: τ: the least fall of the error, as a fraction of the previous epoch's, that counts as one.
        limit: the most epochs.
        patience: the number of consecutive epochs without such a fall.
    """

    tolerance: float
    limit: int
    patience: int = 3

    def __post_init__(self) -> None:
        _check_limit(self.limit)
        if not (math.isfinite(self.tolerance) and self.tolerance >= 0):
            raise UsageError(f"the tolerance must be zero or a positive fraction, not {self.tolerance}.")

    def done(self, errors: Sequence[float]) -> bool:
        """After `patience` epochs without a fall by `tolerance`, or `limit` epochs."""
        recent = errors[-self.patience - 1 :]
        stalled = [after > before - self.tolerance * before for before, after in itertools.pairwise(recent)]
        return len(errors) >= self.limit or (len(stalled) == self.patience and all(stalled))


@dataclass(frozen=True)
class Patience:
    """Early stopping: the error, of examples that were held out, has not reached a new low for some epochs.

    Attributes:
        patience: the number of consecutive epochs without a new low.
        limit: the most epochs.
        least: by how much an error must be below the lowest before it to count.
    """

    patience: int
    limit: int
    least: float = 0.0

    def __post_init__(self) -> None:
        _check_limit(self.limit)
        if self.patience < 1:
            raise UsageError(f"patience must be 1 epoch or more, not {self.patience}.")

    def done(self, errors: Sequence[float]) -> bool:
        """After `patience` epochs without a new low, or `limit` epochs."""
        lowest, since = math.inf, 0
        for error in errors:
            lowest, since = (error, 0) if error < lowest - self.least else (lowest, since + 1)
        return len(errors) >= self.limit or since >= self.patience


def _check_limit(limit: int) -> None:
    if limit < 1:
        raise UsageError(f"training needs at least one epoch, not {limit}.")


@dataclass
class EpochLog:
    """A task's progress, from which it decides when to stop, and from which another rank can take over.

    Attributes:
        errors: The error of each finished epoch.
        steps: This rank's updates so far.
        stop_requested: Whether a monitor has asked to end the task.
        asynchronous: Whether several epochs may end at once. They have the same error, and count as one observation.
    """

    errors: list[float]
    steps: int
    stop_requested: bool
    asynchronous: bool = False

    def meets(self, criterion: Stopping) -> bool:
        """Return whether `criterion` ends the task after these epochs."""
        errors = [error for error, _ in itertools.groupby(self.errors)] if self.asynchronous else self.errors
        return len(self.errors) >= criterion.limit or criterion.done(errors)

    def state(self) -> dict[str, Any]:
        """Return the progress as JSON, for a rank that may take over."""
        return {"errors": self.errors, "steps": self.steps, "ended": self.stop_requested}

    def load_state(self, state: dict[str, Any]) -> None:
        """Restore the `state` of another rank."""
        self.errors[:] = state["errors"]
        self.steps, self.stop_requested = state["steps"], state["ended"]
