"""Simulated runs with rank failures, which test that a parameter server applies every update exactly once.

The weights start at zero and every worker adds its batch sizes to them, so each weight counts the examples applied.
"""

import random
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.costs import ScheduledFailure, Transfer, ZeroCosts
from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
from anabranch.optim import Rule
from anabranch.strategies import FixedEpochs, Hosting, Task
from anabranch.strategies.parameter_server import Add, Plan, Replica, asynchronous
from anabranch.strategies.parameter_server.partition import Placing
from anabranch.testing.tasks import FEATURES, Quadratic, TrafficJournal, make_shard
from anabranch.types import Batch, Step

BATCH, EXAMPLES, EPOCHS = 5, 30, 2
DURATION = 14.0  # duration in seconds of a run with the fewest workers
DETECTION_DELAY = 0.01  # seconds from a failure until the other ranks can detect it


@dataclass(frozen=True)
class Schedule:
    """The configuration of a simulated run, with the times at which ranks fail.

    Attributes:
        hosting: Placement of the shared parameters.
        workers: Number of workers.
        deaths: Failure time in seconds, by rank.
        overlap: Whether fetches and pushes overlap with computation.
        quorum: Fraction of the workers that must finish an epoch to end it, or None for no quorum.
    """

    hosting: Hosting
    workers: int
    deaths: Mapping[int, float]
    overlap: bool = False
    quorum: float | None = None

    @classmethod
    def from_seed(cls, seed: int) -> "Schedule":
        """Return a random schedule of rank failures that training should survive.

        Fewer servers fail than there are copies of a shard, and fewer than half of the workers.
        """
        rng = random.Random(seed)
        servers, workers = rng.randint(2, 4), rng.randint(1, 4)
        copies = rng.randint(2, servers)
        placing: Placing = "hashed" if rng.random() < 0.5 else "contiguous"
        failing = rng.sample(range(servers), rng.randint(0, copies - 1))
        failing += rng.sample(range(servers, servers + workers), rng.randint(0, (workers - 1) // 2))
        return cls(
            Hosting("ranks", servers, placing, reassign=rng.random() < 0.5, copies=copies),
            workers,
            {rank: rng.uniform(0.5, DURATION) for rank in failing},
            overlap=rng.random() < 0.5,
            quorum=rng.choice([None, None, 0.5, 1.0]),
        )

    def run(self) -> "RunOutcome":
        """Simulate training with the scheduled rank failures, and return the final weights and statistics."""
        return _Run(self).ending


@dataclass
class RunOutcome:
    """The outcome of a simulated run with rank failures.

    Attributes:
        begun: Number of examples for which each rank started a push.
        acknowledged: Number of examples for which each rank's push completed.
        weights: Final weights of each surviving rank.
        errors: Per-epoch errors of each surviving rank.
        traffic: Push and fetch statistics, as reported by the first surviving rank.
    """

    begun: Counter[int] = field(default_factory=Counter)
    acknowledged: Counter[int] = field(default_factory=Counter)
    weights: dict[int, Tensor] = field(default_factory=dict)
    errors: dict[int, list[float]] = field(default_factory=dict)
    traffic: dict[str, Any] = field(default_factory=dict)

    def find_problems(self) -> Iterator[str]:
        """Yield a message for each inconsistency in the simulated run, such as a lost or duplicated update.

        Ranks that disagree on the weights or the epochs are reported too.
        """
        first, *others = self.weights.values()
        if not all(torch.equal(weights, first) for weights in others):
            yield "the surviving ranks have different weights"
        if len(set(map(tuple, self.errors.values()))) > 1 or len(self.errors[min(self.errors)]) != EPOCHS:
            yield f"the surviving ranks have inconsistent epochs: {self.errors}"
        least, most = self.acknowledged.total(), self.begun.total()
        if not least <= float(first.min()) <= float(first.max()) <= most:
            yield f"{least} examples were acknowledged and {most} pushed, but the weights have {first.tolist()}"
        counts = self.traffic["examples"]
        if counts["applied"] != first[0] or counts["computed"] != counts["applied"] + counts["lost"]:
            yield f"the example counts are {counts}, but the first shard has {first[0]:g}"


class Links(ZeroCosts):
    """A simulated network in which every message takes 0.1 seconds, about a tenth of a training step."""

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        """Return a transfer that starts immediately and takes 0.1 seconds."""
        return Transfer(now, now + 0.1)


class _BatchSizeObjective(Quadratic):
    """A fake objective for counting examples: every element of its gradient equals the batch size.

    A step takes about one simulated second, and longer on higher ranks.
    """

    def __init__(self, comm: SimulatedCommunicator) -> None:
        super().__init__()
        self._comm = comm

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Advance the simulated clock, and return a loss of 1 and a gradient filled with the batch size."""
        self._comm.elapse(1 + 0.07 * self._comm.rank)
        return 1.0, torch.full((FEATURES,), float(len(batch)))


class _Run:
    """One simulated training run in which ranks fail at scheduled times."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule, self.ending = schedule, RunOutcome()
        size = schedule.hosting.servers + schedule.workers
        self._journals = [TrafficJournal() for _ in range(size)]
        failures = {rank: ScheduledFailure(at, at + DETECTION_DELAY) for rank, at in schedule.deaths.items()}
        SimulatedWorld(size, Links(), failures=failures).run(self._program)
        self.ending.traffic = self._journals[min(self.ending.weights)].traffic

    def _program(self, comm: SimulatedCommunicator) -> None:
        schedule, ending = self._schedule, self.ending
        part = make_shard(comm.rank - schedule.hosting.servers, schedule.workers, BATCH, EXAMPLES)
        task = Task(_BatchSizeObjective(comm), part, FixedEpochs(EPOCHS), monitor=self._journals[comm.rank])
        plan = Plan(schedule.hosting, Add(), Rule(), overlap=schedule.overlap, quorum=schedule.quorum)

        def work(_task: Task, replica: Replica) -> Iterator[Step]:
            x = torch.zeros(FEATURES)
            for _, batch in replica.batches():
                replica.refresh()
                loss, sizes = replica.gradient(batch)
                yield replica.step(loss, batch)
                before = ending.begun[comm.rank]
                ending.begun[comm.rank] += len(batch)
                x = replica.push(x.copy_(sizes))
                ending.acknowledged[comm.rank] = before if schedule.overlap else ending.begun[comm.rank]
            replica.end()
            ending.acknowledged[comm.rank] = ending.begun[comm.rank]

        for _ in asynchronous(task, comm, plan, work):
            pass
        ending.weights[comm.rank], ending.errors[comm.rank] = task.objective.weights.clone(), task.errors
