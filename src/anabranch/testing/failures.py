"""Simulated runs in which ranks die, while every worker adds the sizes of its batches to weights that begin with zero.

So the weights of a shard say how many examples are in it.
"""

import random
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.costs import Fate, Transfer, ZeroCosts
from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
from anabranch.optim import Rule
from anabranch.strategies import FixedEpochs, Hosting, Task
from anabranch.strategies.parameter_server import Add, Plan, Replica, asynchronous
from anabranch.strategies.parameter_server.partition import Placing
from anabranch.testing.tasks import FEATURES, Quadratic, TrafficJournal, make_shard
from anabranch.types import Batch, Step

BATCH, EXAMPLES, EPOCHS = 5, 30, 2
LASTS = 14.0  # seconds that a run takes with the fewest workers
NOTICED = 0.01  # seconds from a death until the others can know of it


@dataclass(frozen=True)
class Schedule:
    """A run, and who dies in it.

    Attributes:
        hosting: where the parameters are.
        workers: how many.
        deaths: the seconds at which ranks die.
        overlap: as of `Plan`.
        quorum: likewise.
    """

    hosting: Hosting
    workers: int
    deaths: Mapping[int, float]
    overlap: bool = False
    quorum: float | None = None

    @classmethod
    def drawn(cls, seed: int) -> "Schedule":
        """One in which as many servers may die as there are copies to spare, and fewer than half of the workers."""
        chance = random.Random(seed)
        servers, workers = chance.randint(2, 4), chance.randint(1, 4)
        copies = chance.randint(2, servers)
        placing: Placing = "hashed" if chance.random() < 0.5 else "contiguous"
        doomed = chance.sample(range(servers), chance.randint(0, copies - 1))
        doomed += chance.sample(range(servers, servers + workers), chance.randint(0, (workers - 1) // 2))
        return cls(
            Hosting("ranks", servers, placing, reassign=chance.random() < 0.5, copies=copies),
            workers,
            {rank: chance.uniform(0.5, LASTS) for rank in doomed},
            overlap=chance.random() < 0.5,
            quorum=chance.choice([None, None, 0.5, 1.0]),
        )

    def run(self) -> "Ending":
        """Simulate it."""
        return _Run(self).ending


@dataclass
class Ending:
    """What a run came to.

    Attributes:
        begun: examples that each rank has pushed, or begun to push.
        acknowledged: those of them whose push was done.
        weights: of the ranks that live.
        errors: of their epochs.
        traffic: as the first of them has reported it.
    """

    begun: Counter[int] = field(default_factory=Counter)
    acknowledged: Counter[int] = field(default_factory=Counter)
    weights: dict[int, Tensor] = field(default_factory=dict)
    errors: dict[int, list[float]] = field(default_factory=dict)
    traffic: dict[str, Any] = field(default_factory=dict)

    def complaints(self) -> Iterator[str]:
        """What is wrong: examples that count twice or not at all, or ranks that do not agree."""
        first, *others = self.weights.values()
        if not all(torch.equal(each, first) for each in others):
            yield "the living have other weights"
        if len(set(map(tuple, self.errors.values()))) > 1 or len(self.errors[min(self.errors)]) != EPOCHS:
            yield f"the living know of other epochs: {self.errors}"
        least, most = self.acknowledged.total(), self.begun.total()
        if not least <= float(first.min()) <= float(first.max()) <= most:
            yield f"{least} examples were acknowledged and {most} pushed, but the weights have {first.tolist()}"
        used = self.traffic["examples"]
        if used["applied"] != first[0] or used["computed"] != used["applied"] + used["lost"]:
            yield f"the account is {used}, and the first shard has {first[0]:g}"


class Links(ZeroCosts):
    """A message takes a tenth of a step."""

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:  # noqa: ARG002
        """At once, to all."""
        return Transfer(now, now + 0.1)


class _Sizes(Quadratic):
    """Its gradient is the size of the batch, and takes about a second: workers differ."""

    def __init__(self, comm: SimulatedCommunicator) -> None:
        super().__init__()
        self._comm = comm

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """[FEATURES]."""
        self._comm.elapse(1 + 0.07 * self._comm.rank)
        return 1.0, torch.full((FEATURES,), float(len(batch)))


class _Run:
    """One simulation of a schedule."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule, self.ending = schedule, Ending()
        size = schedule.hosting.servers + schedule.workers
        self._journals = [TrafficJournal() for _ in range(size)]
        fates = {rank: Fate(at, at + NOTICED) for rank, at in schedule.deaths.items()}
        SimulatedWorld(size, Links(), fates=fates).run(self._program)
        self.ending.traffic = self._journals[min(self.ending.weights)].traffic

    def _program(self, comm: SimulatedCommunicator) -> None:
        schedule, ending = self._schedule, self.ending
        part = make_shard(comm.rank - schedule.hosting.servers, schedule.workers, BATCH, EXAMPLES)
        task = Task(_Sizes(comm), part, FixedEpochs(EPOCHS), monitor=self._journals[comm.rank])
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
