"""Small tasks on which strategies are tested, and the checks that both contracts share."""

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
from anabranch.strategies import EpochReport, FixedEpochs, Journal, Shard, Silent, Stopping, Strategy, Task, TaskState
from anabranch.types import Batch

FEATURES, CLASSES = 6, 3


class Quadratic(Objective):
    """½|w - x|² averaged over the batch: the minimum lies at the mean of the data."""

    def __init__(self) -> None:
        self._weights = torch.zeros(FEATURES)

    @property
    def weights(self) -> Tensor:
        """[FEATURES]."""
        return self._weights

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Mean loss, and w - mean(x)."""
        difference = self.weights - batch.x
        return float(difference.square().sum(1).mean()) / 2, difference.mean(0)

    def start_epoch(self, seed: int) -> None:
        """No noise."""


def quadratic() -> Objective:
    """A convex objective without noise."""
    return Quadratic()


def rbm() -> Objective:
    """Contrastive divergence."""
    return ContrastiveDivergence(RBM(FEATURES, 5, std=0.1, generator=generator(1)), weight_cost=0.01)


def pcd() -> Objective:
    """Contrastive divergence with a state of its own: persistent chains."""
    return ContrastiveDivergence(RBM(FEATURES, 5, std=0.1, generator=generator(1)), chains=4)


def autoencoder() -> Objective:
    """A denoising autoencoder."""
    return DenoisingAutoencoder(RBM(FEATURES, 5, std=0.1, generator=generator(1)), weight_cost=0.01)


def classifier() -> Objective:
    """Back-propagation."""
    return BackPropagation(mlp([FEATURES, 5, CLASSES], generator=generator(1)))


def examples(n: int = 60) -> Examples:
    """`n` random rows with random labels, always the same."""
    chance = generator(9)
    x = torch.rand(n, FEATURES, generator=chance)
    return Examples(x, torch.randint(CLASSES, (n,), generator=chance))


def make_shard(rank: int, size: int, batch_size: int = 5, n: int = 60, seed: int = 4) -> Shard:
    """Of one worker; a rank below 0 serves."""
    members = shard(n, rank, size, seed) if rank >= 0 else torch.empty(0, dtype=torch.int64)
    return Shard(examples(n), members, n, max(rank, -1), size, batch_size, seed)


class TrafficJournal(Silent):
    """Keeps what a task reports of asynchronous work."""

    def __init__(self) -> None:
        self.traffic: dict[str, Any] = {}

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        """Keep it."""
        self.traffic = traffic


@dataclass(frozen=True)
class RankResult:
    """What one rank has at the end.

    Attributes:
        weights: [P].
        losses: of its updates, in order.
        errors: of the epochs, as all ranks agreed on them.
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
    """Train on so many simulated workers, which come after the servers; what each rank has in the end.

    Args:
        strategy: what is tried.
        workers: how many.
        objective: makes each rank's own.
        stopping: after three epochs unless given.
        batch_size: the most examples of a worker's batch.
        n: examples, of all workers together.
        journals: one a rank.
        restored: where each rank goes on.
        servers: ranks that serve.
        costs: of communication.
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
    """As one rank of `comm`, whatever world that is of."""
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


# What the contracts of both kinds of strategies share: a breach, a strategy with another rule, ranks that agree.


WORKERS = (1, 2, 5)
EPOCHS = 40  # until the minimum of the quadratic must be found
SIGNAL = 2
OBJECTIVES = (quadratic, pcd, classifier)


class BrokenContract(AnabranchError, AssertionError):
    """A strategy does not do what every strategy must."""


class StoppingJournal(TrafficJournal):
    """Asks to stop in or after so many epochs (0: never), and keeps the checkpoint."""

    def __init__(self, stop_after: int) -> None:
        super().__init__()
        self.stop_after, self.saved, self.reports = stop_after, TaskState(), 0

    def on_epoch(self, report: EpochReport) -> None:  # noqa: ARG002
        """Count it."""
        self.reports += 1

    def stop_signal(self) -> int:
        """From the end of that epoch on."""
        return SIGNAL if self.stop_after and self.reports + 1 >= self.stop_after else 0

    def save(self, state: TaskState, comm: Communicator) -> None:  # noqa: ARG002
        """Keep a copy."""
        tensors = {name: tensor.clone() for name, tensor in state.tensors.items()}
        self.saved = TaskState(state.errors, state.steps, tensors)


def has_rule(strategy: object) -> bool:
    """Whether the learning rate is ours to choose: of another class than a dataclass it is not."""
    return dataclasses.is_dataclass(strategy) and any(field.name == "rule" for field in dataclasses.fields(strategy))


def with_rule(strategy: Strategy, rule: Rule) -> Strategy:
    """`strategy` with that rule, if it has one."""
    changed: Any = strategy
    return dataclasses.replace(changed, rule=rule) if has_rule(strategy) else strategy


def check_agree(outcomes: Sequence[RankResult], workers: int) -> None:
    """All ranks end with the same weights and errors."""
    first = outcomes[0]
    for rank, outcome in enumerate(outcomes):
        if not torch.equal(outcome.weights, first.weights):
            off = float((outcome.weights - first.weights).abs().max())
            raise BrokenContract(
                f"on {workers} workers ranks 0 and {rank} end with weights that differ by up to {off:.3g}: "
                "end with the same weights on every rank (comm.allreduce(w, op='mean'))."
            )
        if outcome.errors != first.errors:
            raise BrokenContract(f"on {workers} workers ranks 0 and {rank} end with different task.errors.")


def check_diverges(strategy: Strategy, servers: int = 0) -> None:
    """A rate of 1e30 must not pass unnoticed."""
    if not has_rule(strategy):
        return
    try:
        train(with_rule(strategy, Rule("sgd", 1e30)), 2, stopping=FixedEpochs(30), servers=servers)
    except DivergedError:
        return
    raise BrokenContract("at a learning rate of 1e30 it ends as if well: report every loss by task.step(loss, batch).")


def same(one: RankResult, other: RankResult) -> bool:
    """Bit for bit."""
    return torch.equal(one.weights, other.weights) and one.errors == other.errors
