"""The observer interface through which training reports progress and asks whether to checkpoint or stop.

Every rank has a monitor, and its methods may be collective. To observe a run, write an `anabranch.Callback` instead.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.strategies.runtime.task_state import Scope
from anabranch.types import Batch, Step


@dataclass(frozen=True)
class EpochReport:
    """The results of one epoch, aggregated over all ranks.

    Attributes:
        task: Name of the task.
        epoch: Zero-based index of the epoch.
        error: Value that the stopping criterion monitors, averaged over the examples of all ranks.
        loss: Mean training loss over the examples of all ranks.
        examples: Number of examples that all ranks trained on.
        steps: Number of updates on this rank since the task began.
        learning_rate: Learning rate during the epoch, or None if the strategy has no optimizer.
        last: Whether this is the last epoch of the task.
        quantity: Name of the error, such as "reconstruction error", "loss" or "RMS error".
        figures: Custom metrics of the strategy, by name.
        remark: Warning if the loss shows no progress, otherwise empty.
        evaluation: Number of this evaluation, from 1, if the task evaluates by steps. The report then covers the steps
            since the previous evaluation.
    """

    task: str
    epoch: int
    error: float
    loss: float
    examples: int
    steps: int
    learning_rate: float | None
    last: bool
    quantity: str = "loss"
    figures: dict[str, float] = field(default_factory=dict)
    remark: str = ""
    evaluation: int | None = None


class ProgressCheck(Protocol):
    """A check that warns when the training loss shows no progress."""

    def __call__(self, epoch: int, steps: int, loss: float, *, last: bool) -> str:
        """Return a warning about the mean `loss` of the one-based `epoch`, or "" if training is progressing.

        `steps` is the total number of updates that each worker has made.
        """
        ...


@dataclass(frozen=True)
class Throughput:
    """The examples that one rank processed in an epoch, and the time it spent computing and waiting.

    Attributes:
        rank: Rank within the task's communicator.
        examples: Number of examples processed.
        working: Seconds by the backend's clock, excluding waiting.
        waiting: Seconds spent waiting for other ranks and for transfers, or None if the backend does not measure it.
    """

    rank: int
    examples: int
    working: float
    waiting: float | None = None

    @property
    def rate(self) -> float:
        """Examples per second of working time."""
        return self.examples / self.working if self.working > 0 else 0.0

    @property
    def waiting_fraction(self) -> float | None:
        """Fraction of the rank's time that it spent waiting, or None if unknown."""
        if self.waiting is None or not self.working + self.waiting:
            return None
        return self.waiting / (self.working + self.waiting)


@dataclass(frozen=True)
class TaskState:
    """The checkpoint state that one rank needs to resume a training phase.

    Attributes:
        errors: Error of each finished epoch.
        steps: Number of updates on this rank so far.
        tensors: State of the strategy, the optimizers and the objective, by name.
        ended: Whether a monitor has ended the task.
        position: Number of minibatches finished in the current epoch.
        scopes: The scope of each of the `tensors`. Checkpoints do not store it, so it is empty in a loaded state.
    """

    errors: tuple[float, ...] = ()
    steps: int = 0
    tensors: dict[str, Tensor] = field(default_factory=dict)
    ended: bool = False
    position: int = 0
    scopes: dict[str, Scope] = field(default_factory=dict)


class Monitor(Protocol):
    """An observer of training on one rank, which can also request a checkpoint or a stop.

    The results of `checkpoint_due` and `stop_signal` may differ between ranks. The task combines them.
    """

    def on_step(self, step: Step) -> None:
        """Receive the result of a finished training step."""
        ...

    def on_epoch(self, report: EpochReport) -> object:
        """Receive the report of a finished epoch. Returning a true value on any rank stops training on all ranks."""
        ...

    def on_epoch_sync(self, comm: Communicator) -> None:
        """Run this observer's collective communication at the end of an epoch.

        This hook is called before `on_epoch`.
        """
        ...

    def is_evaluating(self) -> bool:
        """Return whether `on_epoch` evaluates the model. The result must be the same on every rank."""
        ...

    def on_throughput(self, each: Sequence[Throughput], staleness: float | None = None) -> None:
        """Receive the workers' throughputs (`each`) and the mean gradient staleness for an epoch.

        This hook is called before `on_epoch`.

        Only asynchronous strategies call this, on the rank that tracks epochs.
        """
        ...

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        """Receive the parameter-server communication statistics of asynchronous training."""
        ...

    def checkpoint_due(self) -> bool:
        """Return whether this rank requests a checkpoint at the end of this epoch."""
        ...

    def stop_signal(self) -> int:
        """Return the number of the signal that asked this process to stop, or 0."""
        ...

    def save(self, state: TaskState, comm: Communicator) -> None:
        """Write a checkpoint. All ranks of `comm` call this together."""
        ...


class Journal(Monitor, Protocol):
    """A training observer that also records which phases of a run have finished, so that the run can resume.

    A phase, such as one DBN layer or fine-tuning, is a `Task`.
    """

    def is_finished(self, task: str) -> bool:
        """Return whether the training phase named `task` has already finished."""
        ...

    def restored(self, task: str) -> TaskState | None:
        """Return the checkpoint state for resuming the training phase `task`, or None if it starts from scratch."""
        ...

    def begin(self, task: str, epochs: int, steps: int, done: int) -> None:
        """Record the start of the training phase named `task`.

        It runs for at most `epochs` epochs of `steps` steps each. `done` epochs are already finished.
        """
        ...

    def end(self) -> None:
        """Record the end of the current training phase."""
        ...


def is_user_code(function: object) -> bool:
    """Return whether `function` was defined outside this package."""
    return not str(getattr(function, "__module__", "")).startswith("anabranch.")


class NullJournal:
    """A training observer (`Journal`) whose hooks all do nothing.

    Subclass it to observe a task in your own training loop.

    Attributes:
        polls: Whether `poll_requests` is called between the steps of an epoch.
    """

    polls = False

    def has_step_hooks(self) -> bool:
        """Return whether a user's code runs after each step, where it could look at the model or change it."""
        return is_user_code(self.on_step)

    def list_leader_hooks(self) -> set[str] | None:
        """Return the hooks, such as "on_epoch", in which a user's code runs on rank 0 only and may change the model.

        None, on all ranks, means that no such changes need to be looked for.
        """
        return None

    def needs_state(self) -> bool:
        """Return whether `save` should be called. Collecting the state for it may take time and memory."""
        return True

    def on_step(self, step: Step) -> None:
        """Ignore the result of a training step."""

    def on_epoch(self, report: EpochReport) -> object:
        """Ignore the report of a finished epoch."""
        return None

    def on_epoch_sync(self, comm: Communicator) -> None:
        """Do nothing when the ranks synchronize after an epoch."""

    def is_evaluating(self) -> bool:
        """Return False, because this no-op observer does not evaluate the model."""
        return False

    def on_throughput(self, each: Sequence[Throughput], staleness: float | None = None) -> None:
        """Ignore the throughput of the workers."""

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        """Ignore the communication statistics."""

    def checkpoint_due(self) -> bool:
        """Return False, because this no-op observer never requests a checkpoint."""
        return False

    def stop_signal(self) -> int:
        """Return 0, because this no-op observer never requests a stop."""
        return 0

    def save(self, state: TaskState, comm: Communicator) -> None:
        """Discard `state` without writing a checkpoint."""

    def is_finished(self, task: str) -> bool:
        """Return False, so that no training phase is skipped."""
        return False

    def restored(self, task: str) -> TaskState | None:
        """Return None, so that every training phase starts from scratch."""
        return None

    def begin(self, task: str, epochs: int, steps: int, done: int) -> None:
        """Ignore the start of a training phase."""

    def expect_steps(self, steps: int | None) -> None:
        """Ignore the maximum number of steps of the next training phase, which is None if it counts in epochs."""

    def end(self) -> None:
        """Ignore the end of a training phase."""

    def keeps_step(self, steps: int) -> bool:
        """Return whether a checkpoint is wanted after that many `steps`. All ranks must give the same answer."""
        return False

    def poll_requests(self, comm: Communicator) -> tuple[int, bool]:
        """Check with all ranks for stop and checkpoint requests, and return (signal number or 0, checkpoint due).

        This is a collective call.
        """
        return 0, False

    def measure_unless_stopped(self, measure: Callable[[], tuple[float, float]]) -> tuple[float, float] | None:
        """Return the result of `measure`, or None if a signal has ended its `iter_until_stopped`."""
        return measure()

    def iter_until_stopped(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        """Yield the `batches` of an evaluation, which a signal may end if it is long."""
        yield from batches

    def get_late_signal(self) -> int:
        """Return the number of the signal that has ended an evaluation on the test set, or 0."""
        return 0

    def is_out_of_time(self) -> bool:
        """Return whether the last `poll_requests` found that the time limit has passed. All ranks agree on it."""
        return False

    def failover_state(self) -> dict[str, Any]:
        """Return this observer's state, so that another rank can continue the logging if this rank fails."""
        return {}

    def load_failover_state(self, state: dict[str, Any]) -> None:
        """Load another rank's observer state, so that this rank can continue the logging if that rank fails.

        The state comes from that rank's `failover_state`.
        """

    def take_over(self) -> None:
        """Make this rank responsible for logging and displaying the run."""
