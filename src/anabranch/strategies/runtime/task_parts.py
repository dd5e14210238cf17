"""The view that `EpochLoop` and `EpochEvaluation` have of their task: its public names, and its shared parts."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from anabranch.comm.base import Communicator
from anabranch.errors import DivergedError, Interrupted
from anabranch.objectives.base import Objective
from anabranch.strategies.runtime.edits import CallbackEdits
from anabranch.strategies.runtime.evaluation_weights import EvaluationWeights
from anabranch.strategies.runtime.monitor import Monitor, NullJournal, TaskState
from anabranch.strategies.runtime.shard import Shard
from anabranch.strategies.runtime.stopping import BySteps, EpochLog
from anabranch.strategies.runtime.task_state import CheckpointState, Intervals, Tally

if TYPE_CHECKING:
    from anabranch.strategies.runtime.sites import Sites


class TaskInterface(Protocol):
    """The public names of `Task` that its loop uses. Read them at each use, since strategies replace some."""

    objective: Objective
    shard: Shard
    name: str
    errors: list[float]
    eval_every: int | None
    is_mid_epoch: bool
    sites: "Sites | None"

    @property
    def epoch(self) -> int: ...
    @property
    def steps(self) -> int: ...
    @property
    def is_done(self) -> bool: ...
    @property
    def best_epoch(self) -> int: ...
    def admit_sites(self) -> None: ...
    def advance(self, epoch: int) -> None: ...
    def check_finite(self) -> None: ...
    def interrupted(self, signal_number: int) -> Interrupted: ...
    def save(self, comm: Communicator) -> None: ...
    def settle(self) -> None: ...


@dataclass(frozen=True)
class TaskParts:
    """The records and the functions that a task shares with its loop.

    Attributes:
        log: The errors, the steps and any request to stop.
        tally: The training losses of the current epoch.
        state: The tensors of a checkpoint.
        intervals: The epochs and the losses between evaluations, if the task has `eval_every`.
        by_steps: The stopping criterion, if the task trains by steps.
        edits: The changes that callbacks make to the model.
        monitor: The receiver of the task's events.
        journal: The same object if it can poll, and otherwise one that does nothing.
        counts_labels: Whether the loss is a mean over labels, of which batches have different numbers.
        pools_statistics: Function that tells whether the workers combine their batch-norm statistics.
        find_evaluation_weights: Function that returns what the strategy has passed to `Task.evaluate_with`, if any.
        record_epoch: Function that reports an epoch, its error, its loss, its examples and the error's name.
        collect_state: Function that returns the task's state after a number of batches of the current epoch.
        doing: Function that returns a context in which other sites see an activity, such as "saves".
        make_divergence_error: Function that returns the error for a problem, such as "The loss became nan".
        make_interruption: Function that returns the error for a signal and a position, such as "epoch 3".
    """

    log: EpochLog
    tally: Tally
    state: CheckpointState
    intervals: Intervals | None
    by_steps: BySteps | None
    edits: CallbackEdits
    monitor: Monitor
    journal: NullJournal
    counts_labels: bool
    pools_statistics: Callable[[], bool]
    find_evaluation_weights: Callable[[], EvaluationWeights | None]
    record_epoch: Callable[[int, float, float, int, str], object]
    collect_state: Callable[[int], TaskState]
    doing: Callable[[str], AbstractContextManager[None]]
    make_divergence_error: Callable[[str], DivergedError]
    make_interruption: Callable[[int, str], Interrupted]

    def is_exhausted(self, task: TaskInterface) -> bool:
        """Return whether `task` trains by steps, and has taken all of them."""
        return self.by_steps is not None and self.by_steps.is_exhausted(task.epoch, task.steps)
