"""Workers that train one copy of the parameters: what it must equal, who fetches, and what a death leaves."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.comm.costs import Costs, ScheduledFailure, Transfer, ZeroCosts
from anabranch.errors import Unsupported, UsageError
from anabranch.objectives import Objective
from anabranch.optim import Rule
from anabranch.strategies import Downpour, FixedEpochs, Hosting, Task
from anabranch.strategies.parameter_server import Replica
from anabranch.testing import asynchronous
from anabranch.testing.tasks import Quadratic, TrafficJournal, classifier, make_shard, quadratic, rbm, train
from anabranch.types import Batch, Step
from anabranch.utils.notices import Notice

RANKS, PLAIN = Hosting("ranks", 1), Rule("sgd", 0.1)


@dataclass(frozen=True)
class Lone(Downpour):
    """Downpour, of whose workers only one works."""

    who: int = 0

    def _work(self, task: Task, replica: Replica) -> Iterator[Step]:
        if task.shard.rank == self.who:
            yield from super()._work(task, replica)


class Timed(Quadratic):
    """½ |w - 1|², of which a gradient takes some seconds and notes where it was taken."""

    def __init__(self, comm: SimulatedCommunicator, seconds: float) -> None:
        super().__init__()
        self._comm, self._seconds, self.seen = comm, seconds, list[float]()

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        w = self.weights.clone()
        self.seen.append(float(w[0]))
        self._comm.elapse(self._seconds)
        return float((w - 1).square().sum()) / 2, w - 1


class Slow(ZeroCosts):
    """A message takes half a second."""

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        return Transfer(now, now + 0.5)


def timed(
    strategy: Downpour,
    seconds: list[float],
    *,
    epochs: int = 3,
    costs: Costs | None = None,
    dies: dict[int, float] | None = None,
    tasks: int = 1,
) -> tuple[list[dict[str, Any]], list[Timed]]:
    """What each of some tasks reported, and the workers' objectives in the last one; `dies` says which worker when."""
    journals = [TrafficJournal() for _ in range(tasks)]

    def program(comm: SimulatedCommunicator) -> Timed:
        for journal in journals:
            worker = comm.rank - 1
            objective = Timed(comm, seconds[worker])
            monitor = journal if comm.rank == 0 else None
            for _ in strategy.run(
                Task(objective, make_shard(worker, len(seconds)), FixedEpochs(epochs), monitor=monitor), comm
            ):
                pass
        return objective

    fates = {worker + 1: ScheduledFailure(at, at + 0.01) for worker, at in (dies or {}).items()}
    objectives = SimulatedWorld(1 + len(seconds), costs, failures=fates).run(program)
    return [journal.traffic for journal in journals], objectives


@pytest.mark.parametrize("objective", [quadratic, rbm, classifier])
@pytest.mark.parametrize("who", [0, 2])
def test_of_three_workers_one_works(who: int, objective: Callable[[], Objective]) -> None:
    """As one that has a replica to itself, whichever it is; bit for bit."""
    alone, sharing = (
        train(Lone(PLAIN, 2, 3, hosting=RANKS, workers_per_replica=k, who=who), 3, objective, servers=1) for k in (1, 3)
    )
    for one, other in zip(alone, sharing, strict=True):
        assert torch.equal(one.weights, other.weights)
        assert one.losses == other.losses


def test_of_three_workers_one_works_with_overlap() -> None:
    """What comes while it computes replaces the replica's parameters at the same step."""
    alone, sharing = (
        timed(Lone(PLAIN, 2, 3, overlap=True, hosting=RANKS, workers_per_replica=k), [1.0] * 3, costs=Slow())[1]
        for k in (1, 3)
    )
    assert sharing[1].seen == alone[1].seen
    assert len(set(alone[1].seen)) > 12


def test_own_steps_reach_the_neighbour_at_once() -> None:
    """Two workers of unequal speed, which fetch and push only once; where each took its gradients, by hand."""
    eta, seconds = 0.1, [1.0, 1.37]
    _, objectives = timed(Downpour(PLAIN, 10**6, 10**6, hosting=RANKS, workers_per_replica=2), seconds, epochs=1)
    found = [objective.seen for objective in objectives[1:]]
    steps = sorted((step * seconds[i], i) for i in range(2) for step in range(1, len(found[i]) + 1))
    w, read, seen = 0.0, [0.0, 0.0], [[0.0], [0.0]]
    for _, i in steps:
        w -= eta * (read[i] - 1)
        read[i] = w
        seen[i].append(w)
    assert min(map(len, found)) >= 12
    assert found == [pytest.approx(each[:-1], abs=1e-6) for each in seen]
    assert objectives[0].weights.tolist() == pytest.approx([w] * 6, abs=1e-6)  # the server has both pushes


@pytest.mark.parametrize(("most", "replicas"), [(1, 4), (2, 2), (3, 2), (4, 1)])
@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_one_fetches_for_all(most: int, replicas: int) -> None:
    """Once in each of 37 steps; but all do before their first one."""
    ((traffic,), _) = timed(Downpour(PLAIN, hosting=RANKS, workers_per_replica=most), [1.0] * 4, epochs=12)
    assert traffic["pushes"] == 4 * 37
    assert traffic["fetches"] == replicas * 37 + (4 - replicas)


def test_a_slow_neighbour_holds_up_nobody() -> None:
    """The fast worker, here the second, fetches before each of its steps."""
    ((traffic,), objectives) = timed(Downpour(PLAIN, hosting=RANKS, workers_per_replica=2), [8.0, 1.0], epochs=12)
    assert len(objectives[2].seen) - 8 <= traffic["fetches"] <= len(objectives[2].seen) + 2


@pytest.mark.parametrize(("who", "dies"), [(2, 3.0), (2, 5.4), (2, 4.2), (0, 3.0)])
def test_where_one_dies_its_neighbours_go_on(who: int, dies: float) -> None:
    """At first it is the last one who fetches: twice it dies while it does. They share memory in the next task, too."""
    strategy = Downpour(PLAIN, hosting=RANKS, workers_per_replica=3)
    traffic, _ = timed(strategy, [1.0] * 3, epochs=12, costs=Slow(), dies={who: dies}, tasks=2)
    for each in traffic:
        assert each["dead_workers"] == [who]
        assert each["fetches"] >= each["pushes"] / 5
        assert each["examples"]["applied"] >= 12 * 60


@pytest.mark.slow
@pytest.mark.parametrize("check", asynchronous.CHECKS)
@pytest.mark.parametrize(
    "strategy",
    [
        Downpour(asynchronous.RULE, hosting=RANKS, workers_per_replica=2),
        Downpour(asynchronous.RULE, 2, 3, hosting=Hosting("ranks", 2, "hashed"), workers_per_replica=3),
    ],
    ids=["two", "three"],
)
@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_the_contract_holds(strategy: Downpour, check: str) -> None:
    asynchronous.CHECKS[check](strategy)


class Nodes(ZeroCosts):
    """Of so many ranks each."""

    def __init__(self, ranks: int) -> None:
        self._ranks = ranks

    def same_node(self, one: int, other: int) -> bool:
        return one // self._ranks == other // self._ranks


def test_replicas_end_where_nodes_do() -> None:
    """The server has a place on the first of two nodes: its neighbours there are three."""
    strategy = Downpour(PLAIN, hosting=RANKS, workers_per_replica=2)
    with pytest.warns(Notice, match="fewer than 2 workers in 1 of 4 replicas, for the workers of a node are no"):
        train(strategy, 7, servers=1, costs=Nodes(4))


def test_workers_that_share_no_memory_are_refused() -> None:
    with pytest.raises(
        Unsupported, match="--workers-per-replica 2 needs workers that share memory, and here no two do"
    ):
        train(Downpour(hosting=RANKS, workers_per_replica=2), 3, servers=1, costs=Nodes(1))


def test_replicas_without_servers_are_refused() -> None:
    with pytest.raises(UsageError, match="--server window has not: use --server ranks:1"):
        Downpour(workers_per_replica=2)
