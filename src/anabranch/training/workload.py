"""The interface between the `Trainer` and the work that it drives: a run, its timing alone, or an estimator's fit."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from anabranch.comm.base import Communicator
from anabranch.training.callbacks.base import Callback
from anabranch.training.plans import Phase

Summary = dict[str, Any]


class RankPhases(ABC):
    """One rank's work in each phase. The `Trainer` decides their order, and which ranks take part.

    Attributes:
        team: The ranks that train the same part of the model as this one.
        training: The first phase: pretraining of a DBN, or all the training of another model. None skips it.
        finetuning: The second phase, if there is one.
    """

    def __init__(self, team: Communicator, training: Phase[Any] | None, finetuning: Phase[Any] | None) -> None:
        self.team, self.training, self.finetuning = team, training, finetuning

    @abstractmethod
    def train(self, name: str, phase: Phase[Any], comm: Communicator) -> None:
        """Run the tasks of one phase together with the other ranks of `comm`."""

    def finish_pretraining(self) -> None:  # noqa: B027 - optional
        """Prepare the model for fine-tuning. It is called on all ranks, even if no fine-tuning follows."""

    def regroup(self, finetuning: Phase[Any]) -> tuple[Phase[Any], Communicator]:
        """Return the fine-tuning phase and its ranks, without those that have failed. Collective."""
        return finetuning, self.team


RunPhases = Callable[[RankPhases], None]
"""The phase loop of the `Trainer`."""


class Workload(Protocol):
    """The work that a `Trainer` distributes over the ranks of its backend."""

    @property
    def ranks(self) -> int:
        """The number of ranks, in all processes."""
        ...

    @property
    def threads(self) -> int:
        """The number of torch threads of each process."""
        ...

    def run_rank(self, comm: Communicator, callbacks: Sequence[Callback], run_phases: RunPhases) -> Summary | None:
        """Set up one rank, pass its `RankPhases` to `run_phases`, and return the summary if this rank leads."""
        ...
