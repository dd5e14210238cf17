"""The interface through which a task reports progress and asks whether to save or stop.

Every rank has a monitor, and its methods may be collective. To observe a run, write an `anabranch.Callback` instead.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.types import Step


@dataclass(frozen=True)
class EpochReport:
    """One epoch, as all ranks have agreed on it.

    Attributes:
        task: the task's name.
        epoch: counted from 0.
        error: what the stopping criterion watches; the mean over all examples of all ranks.
        loss: the mean loss over the same examples.
        examples: how many all ranks used.
        steps: this rank's updates since the task began.
        learning_rate: in force during the epoch; None of a strategy without an update rule.
        last: whether the task ends with it.
        quantity: what the error is: "reconstruction error", "loss", "RMS error".
        figures: of the strategy's own, by their names.
        remark: a sentence, where nothing is learnt.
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


class Watch(Protocol):
    """Looks whether anything is learnt."""

    def __call__(self, epoch: int, steps: int, loss: float, *, last: bool) -> str:
        """What is to be said after `epoch`, counted from 1, with this mean loss; nothing where it goes well.

        Each worker has made so many `steps` in all.
        """
        ...


@dataclass(frozen=True)
class Throughput:
    """What one rank did since the epoch before.

    Attributes:
        rank: among those of the task.
        examples: that it used.
        working: seconds by the world's clock, without those of waiting.
        waiting: seconds for others, and for bytes; None where the world cannot tell.
    """

    rank: int
    examples: int
    working: float
    waiting: float | None = None

    @property
    def rate(self) -> float:
        """Examples a second of work."""
        return self.examples / self.working if self.working > 0 else 0.0

    @property
    def share(self) -> float | None:
        """Of its time in which it waited."""
        if self.waiting is None or not self.working + self.waiting:
            return None
        return self.waiting / (self.working + self.waiting)


@dataclass(frozen=True)
class TaskState:
    """Where a rank's task stands: all that it needs to go on.

    Attributes:
        errors: of the epochs so far; their number is the number of finished epochs.
        steps: this rank's updates so far.
        tensors: of the strategy, the update rule and the objective, by name.
        ended: whether a monitor has ended the task.
        position: minibatches of the running epoch that are done.
    """

    errors: tuple[float, ...] = ()
    steps: int = 0
    tensors: dict[str, Tensor] = field(default_factory=dict)
    ended: bool = False
    position: int = 0


class Monitor(Protocol):
    """Watches one rank's task. `checkpoint_due`, `stop_signal` may differ between ranks: the task makes them agree."""

    def on_step(self, step: Step) -> None:
        """An update was made."""
        ...

    def on_epoch(self, report: EpochReport) -> object:
        """An epoch has ended on all ranks. A true value of any rank ends the task with it, on all."""
        ...

    def meet(self, comm: Communicator) -> None:
        """All ranks of the task have come to the end of an epoch, which `on_epoch` will tell of. Collective."""
        ...

    def judges(self) -> bool:
        """Whether `on_epoch` judges the task's weights; the same on every rank."""
        ...

    def on_throughput(self, each: Sequence[Throughput], staleness: float | None = None) -> None:
        """What each worker did in the epoch that `on_epoch` will tell of, and how stale its gradients were on average.

        Where workers go at their own pace; on the one rank that tracks the epochs.
        """
        ...

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        """Report the push and fetch statistics of an asynchronous task."""
        ...

    def checkpoint_due(self) -> bool:
        """Whether this rank wants a checkpoint at the end of this epoch."""
        ...

    def stop_signal(self) -> int:
        """The number of the signal that asked this process to stop, or 0."""
        ...

    def save(self, state: TaskState, comm: Communicator) -> None:
        """Write a checkpoint; called by all ranks of the task together."""
        ...


class Journal(Monitor, Protocol):
    """Watches a run of several tasks, and knows what an earlier, broken-off run had done of them."""

    def is_finished(self, task: str) -> bool:
        """Whether the task of this name was finished before."""
        ...

    def restored(self, task: str) -> TaskState | None:
        """Where the task of this name stopped before, if it did."""
        ...

    def begin(self, task: str, epochs: int, steps: int, done: int) -> None:
        """A task of at most `epochs` epochs of `steps` steps begins, `done` epochs of which were made before."""
        ...

    def end(self) -> None:
        """The task has ended."""
        ...


class Silent:
    """A `Journal` that ignores everything. Subclass it to observe a task in your own training loop.

    Attributes:
        polls: Whether `poll_requests` is called between the steps of an epoch.
    """

    polls = False

    def on_step(self, step: Step) -> None:
        pass

    def on_epoch(self, report: EpochReport) -> object:
        return None

    def meet(self, comm: Communicator) -> None:
        pass

    def judges(self) -> bool:
        return False

    def on_throughput(self, each: Sequence[Throughput], staleness: float | None = None) -> None:
        pass

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        pass

    def checkpoint_due(self) -> bool:
        return False

    def stop_signal(self) -> int:
        return 0

    def save(self, state: TaskState, comm: Communicator) -> None:
        pass

    def is_finished(self, task: str) -> bool:
        return False

    def restored(self, task: str) -> TaskState | None:
        return None

    def begin(self, task: str, epochs: int, steps: int, done: int) -> None:
        pass

    def end(self) -> None:
        pass

    def poll_requests(self, comm: Communicator) -> tuple[int, bool]:
        """Return the signal that requests a stop, or 0, and whether to save; the same on all ranks. Collective."""
        return 0, False

    def failover_state(self) -> dict[str, Any]:
        """Return what another rank needs to take over if this one fails."""
        return {}

    def load_failover_state(self, state: dict[str, Any]) -> None:
        """Restore the `failover_state` of the leading rank."""

    def take_over(self) -> None:
        """Make this rank the one that records and shows the run."""
