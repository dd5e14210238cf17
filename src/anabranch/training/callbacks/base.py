"""The interface of everything that observes training."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

from anabranch.errors import UsageError
from anabranch.strategies import EpochReport, Throughput
from anabranch.types import Step


@dataclass(frozen=True)
class TaskInfo:
    """A training task that begins or resumes.

    Attributes:
        name: "training", a layer of a deep belief network, or "fine-tuning".
        max_epochs: The upper limit. A stopping criterion or a callback may end the task earlier.
        steps_per_epoch: The number of minibatches of one worker in an epoch.
        completed_epochs: Epochs that were completed before the run was resumed.
        completed_steps: Minibatches of the next epoch that were completed before the run was resumed.
    """

    name: str
    max_epochs: int
    steps_per_epoch: int
    completed_epochs: int = 0
    completed_steps: int = 0


@dataclass(frozen=True)
class Epoch:
    """The results of one epoch of one task, over all workers.

    Attributes:
        task: "training", a layer of a deep belief network, or "fine-tuning".
        number: The epoch's number in its task, from 1.
        quantity: The name of `error`, such as "loss" or "reconstruction error".
        error: The value that the stopping criterion monitors.
        loss: The mean training loss.
        examples: The number of examples that all workers used.
        learning_rate: None if the strategy has no optimizer.
        seconds: Wall-clock training time since the task began.
        test_error: The fraction of misclassified test examples, or None if it was not measured.
        metrics: The metrics given to `fit`, if they were measured. A metric that is not a number is None.
        figures: Values that the strategy reports about the epoch, by name.
        steps: Updates of rank 0 since the task began.
        last: Whether the stopping criterion, or an earlier callback, ends the task with this epoch.
        test_loss: The built-in loss on the test set, if it was measured.
        log_likelihood: The estimate for the test set, if it was measured.
        virtual_clock: Seconds of virtual time since the run began, on a simulated cluster.
        staleness: The mean staleness of the gradients of an asynchronous strategy.
        workers: Each rank's examples, working time and waiting time in this epoch. Only callbacks receive them.
    """

    task: str
    number: int
    quantity: str
    error: float
    loss: float
    examples: int
    learning_rate: float | None
    seconds: float
    test_error: float | None = None
    metrics: Mapping[str, float | None] = field(default_factory=dict)
    figures: Mapping[str, float] = field(default_factory=dict)
    steps: int = 0
    last: bool = False
    test_loss: float | None = None
    log_likelihood: float | None = None
    virtual_clock: float | None = None
    staleness: float | None = None
    workers: tuple[Throughput, ...] = field(default=(), repr=False, compare=False)

    @classmethod
    def from_report(cls, report: EpochReport, seconds: float) -> "Epoch":
        """Create an epoch from a task's report, without any evaluation results."""
        return cls(
            report.task,
            report.epoch + 1,
            report.quantity,
            report.error,
            report.loss,
            report.examples,
            report.learning_rate,
            seconds,
            figures=report.figures,
            steps=report.steps,
            last=report.last,
        )


class Callback:
    """Base class for observers of training. Override the methods that you need; the others do nothing.

    Callbacks run on rank 0, in the order in which they were given. If rank 0 fails and the run survives, they continue
    on the rank that takes over. A run consists of tasks: one for most models, and one per layer plus fine-tuning for
    a deep belief network.

    Examples:
        >>> class StopAtLoss(Callback):
        ...     def on_epoch(self, epoch):
        ...         return epoch.loss < 0.1
    """

    def on_task_begin(self, task: TaskInfo) -> None:
        """Handle the start of a task, or its resumption from a checkpoint."""

    def on_step(self, task: str, step: Step) -> None:
        """Handle an update of rank 0. On a GPU, steps are reported in groups, after they were made."""

    def evaluate(self, epoch: Epoch) -> Epoch:
        """Return `epoch` with measurements added, before any callback's `on_epoch` receives it.

        The model holds the weights that the strategy would return now, even if its workers' weights differ. The time
        that this method takes is not counted as training time.
        """
        return epoch

    def on_epoch(self, epoch: Epoch) -> bool | None:
        """Handle the end of an epoch. Return True to end the task on all ranks."""

    def on_traffic(self, task: str, traffic: dict[str, Any]) -> None:
        """Handle the push, fetch and staleness statistics at the end of an asynchronous task."""

    def on_task_end(self, task: str) -> None:
        """Handle the end of a task."""

    def on_train_end(self) -> None:
        """Release resources. It is called once if a task has begun, even if training raises an exception."""


def end_callbacks(callbacks: Sequence[Callback]) -> None:
    """Call `on_train_end` of each callback in order, even if one of them raises."""
    with ExitStack() as stack:
        for callback in reversed(callbacks):
            stack.callback(callback.on_train_end)


class _EpochFunction(Callback):
    def __init__(self, function: Callable[[Epoch], Any]) -> None:
        self._function = function

    def on_epoch(self, epoch: Epoch) -> Any:
        return self._function(epoch)


def collect_callbacks(
    callbacks: Callback | Iterable[Callback] | None, on_epoch: Callable[[Epoch], object] | None
) -> list[Callback]:
    """Validate the `callbacks` and `on_epoch` arguments of `fit`, and return them as one list."""
    if on_epoch is not None and not callable(on_epoch):
        raise UsageError(f"on_epoch is {on_epoch!r}: give a function of an Epoch.")
    collected = [] if callbacks is None else list(callbacks) if isinstance(callbacks, Iterable) else [callbacks]
    for callback in collected:
        if not isinstance(callback, Callback):
            raise UsageError(
                f"callbacks contains {callback!r}, which is not an instance of anabranch.Callback. Subclass Callback "
                "and pass an instance, or pass a function as on_epoch."
            )
    return collected if on_epoch is None else [_EpochFunction(on_epoch), *collected]
