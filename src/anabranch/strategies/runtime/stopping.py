"""Stopping criteria: pure functions of the per-epoch errors, which are the same on all ranks."""

import itertools
import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from anabranch.errors import UsageError
from anabranch.strategies.runtime.shard import StepMap
from anabranch.utils.signals import StopFlag


class Stopping(Protocol):
    """A stopping criterion."""

    @property
    def limit(self) -> int:
        """Maximum number of epochs."""
        ...

    def done(self, errors: Sequence[float]) -> bool:
        """Return whether to stop training, given the error of each finished epoch.

        Epochs that asynchronous workers finish at the same time appear as one entry.
        """
        ...


@dataclass(frozen=True)
class FixedEpochs:
    """A stopping criterion that ends training after `limit` epochs.

    This is the first criterion of De Filippo De Grazia et al. 2012, section 3.
    """

    limit: int

    def __post_init__(self) -> None:
        _check_limit(self.limit)

    def done(self, errors: Sequence[float]) -> bool:
        """Return whether `limit` epochs have finished."""
        return len(errors) >= self.limit


@dataclass(frozen=True)
class Convergence:
    """A criterion that stops when the error has not decreased by `tolerance` for `patience` consecutive epochs.

    This is the second criterion of De Filippo De Grazia et al. 2012, section 3. Deviation: the threshold is relative to
    the previous error, so that one value suits layers of every width.

    Attributes:
        tolerance: Smallest decrease that counts as progress, as a fraction of the previous error (τ in the paper).
        limit: Maximum number of epochs.
        patience: Number of consecutive epochs without progress after which training stops.
    """

    tolerance: float
    limit: int
    patience: int = 3

    def __post_init__(self) -> None:
        _check_limit(self.limit)
        if not (math.isfinite(self.tolerance) and self.tolerance >= 0):
            raise UsageError(f"The tolerance must be a finite, non-negative fraction, but got {self.tolerance}.")

    def done(self, errors: Sequence[float]) -> bool:
        """Return whether the last `patience` epochs all improved by less than `tolerance`, or `limit` is reached."""
        recent = errors[-self.patience - 1 :]
        stalled = [after > before - self.tolerance * before for before, after in itertools.pairwise(recent)]
        return len(errors) >= self.limit or (len(stalled) == self.patience and all(stalled))


@dataclass(frozen=True)
class Patience:
    """Early stopping: training ends when the validation error has not reached a new minimum for `patience` epochs.

    Attributes:
        patience: Number of consecutive epochs without a new minimum after which training stops.
        limit: Maximum number of epochs.
        least: Amount by which an error must be below the previous minimum to count as an improvement.
    """

    patience: int
    limit: int
    least: float = 0.0

    def __post_init__(self) -> None:
        _check_limit(self.limit)
        if self.patience < 1:
            raise UsageError(f"The patience must be at least 1 epoch, but got {self.patience}.")

    def done(self, errors: Sequence[float]) -> bool:
        """Return whether `patience` epochs have passed without a new minimum, or `limit` is reached."""
        lowest, since = math.inf, 0
        for error in errors:
            lowest, since = (error, 0) if error < lowest - self.least else (lowest, since + 1)
        return len(errors) >= self.limit or since >= self.patience


@dataclass(frozen=True)
class UntilInterrupted:
    """A stopping criterion that extends `criterion` to also stop at the end of the epoch in which Ctrl-C sets `flag`.

    Workers in one process query it in turn, and a signal may arrive between two queries. The first answer for each
    epoch is therefore cached, so that all workers stop together.
    """

    criterion: Stopping
    flag: StopFlag
    _decisions: dict[tuple[int, float], bool] = field(default_factory=dict, compare=False)

    @property
    def limit(self) -> int:
        """The maximum number of epochs to train."""
        return self.criterion.limit

    def done(self, errors: Sequence[float]) -> bool:
        """Return whether training should stop, because the wrapped criterion is met or Ctrl-C was pressed."""
        stopped = self._decisions.setdefault((len(errors), errors[-1]), bool(self.flag.signal_number))
        return stopped or self.criterion.done(errors)


UNTIL_END = sys.maxsize
"""A value of `Rule.steps` that `Task.optimizer` replaces with the number of steps in the task."""


@dataclass(frozen=True)
class BySteps:
    """A stopping criterion for training whose length or evaluations are counted in steps.

    Attributes:
        criterion: Criterion that may end training early. It sees one error per evaluation.
        epochs: Maximum number of epochs, or None if only `max_steps` limits training.
        max_steps: Maximum number of updates per worker, or None if only `epochs` limits training.
        eval_every: Number of steps between evaluations. None evaluates after every epoch.
        steps_per_epoch: Number of steps in an epoch, which the task fills in.
        step_offset: That of the task's shard.
    """

    criterion: Stopping
    epochs: int | None = None
    max_steps: int | None = None
    eval_every: int | None = None
    steps_per_epoch: int = 1
    step_offset: int = 0

    def __post_init__(self) -> None:
        if self.epochs is not None:
            _check_limit(self.epochs)

    def with_epoch_length(self, steps: int, step_offset: int = 0) -> "BySteps":
        """Return a copy for epochs of `steps` steps."""
        return replace(self, steps_per_epoch=steps, step_offset=step_offset)

    @property
    def steps(self) -> int:
        """Number of steps after which training ends at the latest."""
        return min(self.max_steps or sys.maxsize, self._step_map.count_steps(self.epochs or sys.maxsize))

    @property
    def limit(self) -> int:
        """Maximum number of epochs, of which the last may be incomplete."""
        return self._step_map.count_begun_epochs(self.steps)

    @property
    def _step_map(self) -> StepMap:
        return StepMap(self.steps_per_epoch, self.step_offset)

    def is_exhausted(self, epochs: int, steps: int) -> bool:
        """Return whether the finished `epochs` or `steps` have reached their limit."""
        return epochs >= (self.epochs or math.inf) or steps >= (self.max_steps or math.inf)

    def done(self, errors: Sequence[float]) -> bool:
        """Return whether `criterion` ends training early, given the error of each evaluation."""
        return self.criterion.done(errors)


def _check_limit(limit: int) -> None:
    if limit < 1:
        raise UsageError(f"The number of epochs must be at least 1, but got {limit}.")


Measure = Callable[[], tuple[float, float]]
"""A function that returns this rank's share of the monitored error, as (sum over examples, number of examples)."""


@dataclass(frozen=True)
class ErrorMeasure:
    """The way in which the error for a stopping criterion is measured.

    Attributes:
        measure: Function that computes it, or None to use the mean training loss.
        finish: Function that converts the mean to the error, such as a square root for an RMS error.
        quantity: Its name in messages.
    """

    measure: Measure | None
    finish: Callable[[float], float]
    quantity: str


@dataclass
class EpochLog:
    """The per-epoch errors and step count of a training phase, used for stopping decisions and failover.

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
        """Return whether the stopping `criterion` is met by the epochs recorded so far."""
        errors = [error for error, _ in itertools.groupby(self.errors)] if self.asynchronous else self.errors
        return len(self.errors) >= criterion.limit or criterion.done(errors)

    def state(self) -> dict[str, Any]:
        """Return the per-epoch errors and step count as a JSON-serializable dict, for recovery from a rank failure."""
        return {"errors": self.errors, "steps": self.steps, "ended": self.stop_requested}

    def load_state(self, state: dict[str, Any]) -> None:
        """Restore the per-epoch errors and step count from another rank's `state`."""
        self.errors[:] = state["errors"]
        self.steps, self.stop_requested = state["steps"], state["ended"]
