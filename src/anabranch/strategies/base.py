"""The `Strategy` protocol, which every distributed training algorithm implements.

A strategy is an SPMD training loop that follows the pseudocode of its paper.
"""

from collections.abc import Callable, Iterator
from typing import Protocol

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError
from anabranch.objectives import Objective
from anabranch.strategies.runtime.monitor import Journal, NullJournal
from anabranch.strategies.runtime.task import Task, keep_last_edits
from anabranch.types import Step


class Strategy(Protocol):
    """A distributed training algorithm: a frozen dataclass of hyperparameters whose `run` method every rank calls.

    A strategy uses only the task and the communicator. It must stop when the task says so, at the same point on every
    rank, and leave the same weights on every rank. `anabranch.testing.check_strategy` tests this.

    Example:
        >>> from dataclasses import dataclass
        >>> import anabranch
        >>> @dataclass(frozen=True)
        ... class MeanGradient:
        ...     rule: anabranch.Rule = anabranch.Rule("sgd", learning_rate=0.1)
        ...
        ...     def run(self, task, comm):
        ...         weights = task.objective.weights
        ...         comm.broadcast(weights, root=0)
        ...         task.keep("weights", weights)  # save them in checkpoints
        ...         optimizer = task.optimizer(self.rule, weights)
        ...         for batches in task.epochs(comm):
        ...             for batch in batches:
        ...                 loss, gradient = task.objective.gradient(batch)
        ...                 comm.allreduce(gradient, op="mean")
        ...                 optimizer.step(gradient)
        ...                 yield task.step(loss, batch)
        >>> from anabranch.testing import check_strategy
        >>> check_strategy(MeanGradient())  # doctest: +SKIP
    """

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train `task.objective.weights` in place, and yield one `Step` per update."""
        ...


ObjectiveWrapper = Callable[[Objective, str, Communicator], Objective]
"""A function with which a backend wraps the objective of a named task. The simulator uses it to add compute time."""


def identity_wrapper(objective: Objective, name: str, comm: Communicator) -> Objective:  # noqa: ARG001
    """Return the training `objective` unchanged, for runs that do not simulate compute time.

    This is the `ObjectiveWrapper` of backends that run in real time.
    """
    return objective


def iter_steps(strategy: Strategy, task: Task, comm: Communicator) -> Iterator[Step]:
    """Return `strategy.run(task, comm)`, and raise `UsageError` if that method has no `yield`."""
    steps: Iterator[Step] | None = strategy.run(task, comm)
    if steps is None:
        raise UsageError(
            f"{type(strategy).__name__}.run returned None. End each update with `yield task.step(loss, batch)`."
        )
    return steps


def run_task(strategy: Strategy, task: Task, comm: Communicator, journal: Journal) -> None:
    """Run `strategy` through one training phase (`task`), and log the start and end of the phase to `journal`."""
    journal.begin(task.name, task.stopping.limit, task.shard.steps, task.epoch)
    if isinstance(journal, NullJournal) and not journal.has_step_hooks():
        task.sole_driver = strategy
    for _ in iter_steps(strategy, task, comm):
        pass
    keep_last_edits(task)
    journal.end()
