"""Small training problems for testing strategies, and checks shared by synchronous and asynchronous tests."""

import dataclasses
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.costs import Costs
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data import Examples, shard
from anabranch.errors import AnabranchError, DivergedError
from anabranch.models import RBM, mlp
from anabranch.objectives import BackPropagation, ContrastiveDivergence, DenoisingAutoencoder, Objective
from anabranch.optim import Rule
from anabranch.seeding import derive_seed, generator
from anabranch.strategies import (
    EpochReport,
    FixedEpochs,
    Journal,
    NullJournal,
    Shard,
    Stopping,
    Strategy,
    Task,
    TaskState,
)
from anabranch.types import Batch

FEATURES, CLASSES = 6, 3


class Quadratic(Objective):
    """The objective ½|w - x|² averaged over the batch, whose minimum is the mean of the data."""

    def __init__(self) -> None:
        self._weights = torch.zeros(FEATURES)

    @property
    def weights(self) -> Tensor:
        """The weight vector, of length `FEATURES`."""
        return self._weights

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the mean loss and its gradient, w - mean(x)."""
        difference = self.weights - batch.x
        return float(difference.square().sum(1).mean()) / 2, difference.mean(0)

    def start_epoch(self, seed: int) -> None:
        """Do nothing, because this objective uses no random numbers."""


def quadratic() -> Objective:
    """Return a deterministic convex objective."""
    return Quadratic()


def rbm() -> Objective:
    """Return the contrastive divergence training objective of a small restricted Boltzmann machine."""
    return ContrastiveDivergence(RBM(FEATURES, 5, std=0.1, generator=generator(1)), weight_cost=0.01)


def pcd() -> Objective:
    """Return a persistent contrastive divergence objective for a small RBM.

    Its Markov chains are state that checkpoints must save.
    """
    return ContrastiveDivergence(RBM(FEATURES, 5, std=0.1, generator=generator(1)), chains=4)


def autoencoder() -> Objective:
    """Return the objective of a small denoising autoencoder."""
    return DenoisingAutoencoder(RBM(FEATURES, 5, std=0.1, generator=generator(1)), weight_cost=0.01)


def classifier() -> Objective:
    """Return the objective of a small MLP classifier."""
    return BackPropagation(mlp([FEATURES, 5, CLASSES], generator=generator(1)))


def examples(n: int = 60) -> Examples:
    """Return `n` random examples with random labels, from a fixed seed."""
    rng = generator(9)
    x = torch.rand(n, FEATURES, generator=rng)
    return Examples(x, torch.randint(CLASSES, (n,), generator=rng))


def make_shard(rank: int, size: int, batch_size: int = 5, n: int = 60, seed: int = 4) -> Shard:
    """Return the shard of the synthetic dataset for worker `rank` out of `size` workers.

    A negative rank is a server, and gets no examples.
    """
    members = shard(n, rank, size, seed) if rank >= 0 else torch.empty(0, dtype=torch.int64)
    return Shard(examples(n), members, n, max(rank, -1), size, batch_size, seed)


class TrafficJournal(NullJournal):
    """A training observer that stores the communication statistics of asynchronous training."""

    def __init__(self) -> None:
        self.traffic: dict[str, Any] = {}

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        self.traffic = traffic


@dataclass(frozen=True)
class RankResult:
    """The result of training on one rank.

    Attributes:
        weights: Final weights [P].
        losses: Loss of each of the rank's updates, in order.
        errors: Error of each epoch, aggregated over all ranks.
    """

    weights: Tensor
    losses: list[float]
    errors: list[float]


def train(
    strategy: Strategy,
    workers: int,
    objective: Callable[[], Objective] = quadratic,
    *,
    stopping: Stopping | None = None,
    batch_size: int = 5,
    n: int = 60,
    journals: Sequence[Journal] | None = None,
    restored: list[TaskState] | None = None,
    servers: int = 0,
    costs: Costs | None = None,
) -> list[RankResult]:
    """Train a small model with `strategy` on simulated ranks, and return each rank's result, servers first.

    Args:
        strategy: The strategy to test.
        workers: Number of workers.
        objective: Function that creates each rank's objective.
        stopping: Stopping criterion. Default: three epochs.
        batch_size: Maximum number of examples in a worker's batch.
        n: Number of examples over all workers.
        journals: One journal for each rank.
        restored: State from which each rank resumes.
        servers: Number of server ranks.
        costs: Cost model for communication.
    """

    def program(comm: Communicator) -> RankResult:
        return train_on(
            comm,
            strategy,
            objective,
            stopping=stopping,
            part=make_shard(comm.rank - servers, workers, batch_size, n),
            journal=journals[comm.rank] if journals else None,
            restored=restored[comm.rank] if restored else None,
        )

    return SimulatedWorld(servers + workers, costs).run(program)


def train_on(
    comm: Communicator,
    strategy: Strategy,
    objective: Callable[[], Objective] = quadratic,
    *,
    stopping: Stopping | None = None,
    part: Shard | None = None,
    journal: Journal | None = None,
    restored: TaskState | None = None,
) -> RankResult:
    """Train a small model with `strategy` on this rank of `comm`, and return this rank's result.

    It works on any backend.
    """
    part = make_shard(comm.rank, comm.size) if part is None else part
    task = Task(
        objective(),
        part,
        stopping or FixedEpochs(3),
        seed=derive_seed(4, max(part.rank, 0)),
        monitor=journal,
        restored=restored,
    )
    losses = [step.loss for step in strategy.run(task, comm)]
    return RankResult(task.objective.weights.clone(), losses, task.errors)


WORKERS = (1, 2, 5)
EPOCHS = 40  # the minimum of the quadratic must be found within this many epochs
SIGNAL = 2
OBJECTIVES = (quadratic, pcd, classifier)


class BrokenContract(AnabranchError, AssertionError):
    """The error raised when a strategy fails a check of `check_strategy` or `check_world`."""


class StoppingJournal(TrafficJournal):
    """A training observer that requests a stop in epoch `stop_after`, and keeps the checkpoint in memory.

    If `stop_after` is 0, it never requests a stop.
    """

    def __init__(self, stop_after: int) -> None:
        super().__init__()
        self.stop_after, self.saved, self.reports = stop_after, TaskState(), 0

    def on_epoch(self, report: EpochReport) -> None:  # noqa: ARG002
        self.reports += 1

    def stop_signal(self) -> int:
        """Return a nonzero signal number to request a stop from epoch `stop_after` onwards, and 0 before that."""
        return SIGNAL if self.stop_after and self.reports + 1 >= self.stop_after else 0

    def save(self, state: TaskState, comm: Communicator) -> None:  # noqa: ARG002
        """Store a copy of `state` in `saved`."""
        tensors = {name: tensor.clone() for name, tensor in state.tensors.items()}
        self.saved = TaskState(state.errors, state.steps, tensors)


class SavingJournal(NullJournal):
    """A training observer that requests a checkpoint whenever one can be written, and keeps all of them in `saved`."""

    polls = True

    def __init__(self) -> None:
        self.saved: list[TaskState] = []

    def checkpoint_due(self) -> bool:
        """Request a checkpoint after every epoch."""
        return True

    def poll_requests(self, comm: Communicator) -> tuple[int, bool]:  # noqa: ARG002
        """Request a checkpoint after every step."""
        return 0, True

    def save(self, state: TaskState, comm: Communicator) -> None:  # noqa: ARG002
        """Append a copy of `state` to `saved`."""
        self.saved.append(dataclasses.replace(state, tensors={name: x.clone() for name, x in state.tensors.items()}))


def has_rule(strategy: object) -> bool:
    """Return whether `strategy` is a dataclass with a `rule` field, so that tests can replace its optimizer."""
    return dataclasses.is_dataclass(strategy) and any(field.name == "rule" for field in dataclasses.fields(strategy))


def with_rule(strategy: Strategy, rule: Rule) -> Strategy:
    """Return a copy of `strategy` that uses the optimizer settings `rule`.

    A strategy without a `rule` field is returned unchanged.
    """
    instance: Any = strategy
    return dataclasses.replace(instance, rule=rule) if has_rule(strategy) else strategy


def check_agree(outcomes: Sequence[RankResult], workers: int) -> None:
    """Check that all ranks ended training with the same weights and the same per-epoch errors."""
    first = outcomes[0]
    for rank, outcome in enumerate(outcomes):
        if not torch.equal(outcome.weights, first.weights):
            difference = float((outcome.weights - first.weights).abs().max())
            raise BrokenContract(
                f"With {workers} workers, the final weights of ranks 0 and {rank} differ by up to {difference:.3g}. "
                "End with the same weights on every rank, for example with comm.allreduce(w, op='mean')."
            )
        if outcome.errors != first.errors:
            raise BrokenContract(
                f"With {workers} workers, ranks 0 and {rank} ended with different task.errors. All ranks must record "
                "the same error for each epoch."
            )


def check_diverges(strategy: Strategy, servers: int = 0) -> None:
    """Check that training at a learning rate of 1e30 raises `DivergedError`."""
    if not has_rule(strategy):
        return
    try:
        train(with_rule(strategy, Rule("sgd", 1e30)), 2, stopping=FixedEpochs(30), servers=servers)
    except DivergedError:
        return
    raise BrokenContract(
        "The strategy did not detect divergence at a learning rate of 1e30. Report every loss with "
        "task.step(loss, batch)."
    )


def is_identical(result: RankResult, other: RankResult) -> bool:
    """Return whether two results have bitwise identical weights and errors."""
    return torch.equal(result.weights, other.weights) and result.errors == other.errors
