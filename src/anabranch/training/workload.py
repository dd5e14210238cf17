"""The interface for jobs that a `Trainer` can run, such as training a model or fitting an estimator.

A timing-only run is another such job.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from anabranch.comm.base import Communicator
from anabranch.training.callbacks.base import Callback
from anabranch.training.plans import Phase

Summary = dict[str, Any]


class RankPhases(ABC):
    """Base class for the training and fine-tuning code that runs on one rank.

    The `Trainer` orders the training phases and selects their ranks.

    Attributes:
        team: This rank's data-parallel group: the ranks that train the same shard of the model.
        training: The first phase: pretraining of a DBN, or the entire training of another model. None skips it.
        finetuning: The fine-tuning phase, if there is one.
    """

    def __init__(self, team: Communicator, training: Phase[Any] | None, finetuning: Phase[Any] | None) -> None:
        self.team, self.training, self.finetuning = team, training, finetuning

    @abstractmethod
    def train(self, name: str, phase: Phase[Any], comm: Communicator) -> None:
        """Run the training or fine-tuning `phase` on this rank, together with the other ranks of `comm`."""

    def finish_pretraining(self) -> None:  # noqa: B027 - optional
        """Prepare the model for fine-tuning. The trainer calls this on all ranks, even if no fine-tuning follows."""

    def regroup(self, finetuning: Phase[Any]) -> tuple[Phase[Any], Communicator]:
        """Choose the ranks for fine-tuning, and return the fine-tuning settings and their communicator. Collective.

        Subclasses override this to exclude failed ranks.
        """
        return finetuning, self.team


RunPhases = Callable[[RankPhases], None]
"""The `Trainer`'s function that runs all training phases on one rank."""


class Workload(Protocol):
    """A job, such as training a model or fitting an estimator, that a `Trainer` runs on every rank."""

    @property
    def ranks(self) -> int:
        """The total number of ranks across all processes."""
        ...

    @property
    def threads(self) -> int:
        """The number of torch threads of each process."""
        ...

    def run_rank(self, comm: Communicator, callbacks: Sequence[Callback], run_phases: RunPhases) -> Summary | None:
        """Run the job on one rank. Return the run summary on the lead rank (normally 0), and None elsewhere.

        Implementations set up the rank and pass its `RankPhases` to `run_phases`.
        """
        ...
