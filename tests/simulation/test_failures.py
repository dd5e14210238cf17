"""Synchronous strategies under random failure schedules: a run finishes unchanged or reports the failed ranks."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedCommunicator
from anabranch.errors import PeerLost
from anabranch.optim import Rule
from anabranch.simulation.cluster import Cluster, Failure, Link, Load, Network, Nodes, Speed
from anabranch.simulation.stage import SimulationContext
from anabranch.strategies import EpochReport, FixedEpochs, NullJournal, Strategy, Task, strategy
from anabranch.strategies.registry.catalogue import Options
from anabranch.testing.tasks import make_shard, rbm

SCHEDULES, EXAMPLES, EPOCHS = 300, 60, 2
KINDS = ("die", "hang", "slow", "lose")
NAME = "layer"
STRATEGIES: list[tuple[str, int | None]] = [("allreduce", None), ("averaging", None), ("averaging", 2)]


class Counter(NullJournal):
    """Journal that records the number of examples of each epoch."""

    def __init__(self) -> None:
        self.examples: list[int] = []

    def on_epoch(self, report: EpochReport) -> None:
        self.examples.append(report.examples)


@dataclass(frozen=True)
class Outcome:
    """Result of a run: the failed ranks, rank 0's example counts, and the weights if no rank failed."""

    lost: frozenset[int]
    examples: list[int]
    weights: Tensor | None
    clock: float


def cluster(failures: tuple[Failure, ...]) -> Cluster:
    network = Network(Link(1e-5, 1e9), Link(1e-4, 1e8), retransmission=0.02, retries=3)
    speed = Speed(1e6, step_seconds=1e-3)
    return Cluster("failing", Nodes(2, 3), network, (speed,), failures=failures, detection=0.01, supervision=0.2)


def run(method: Strategy, workers: int, failures: tuple[Failure, ...]) -> Outcome:
    load = Load("contrastive", parameters=41, flop=300, activations=16)
    simulation = SimulationContext(cluster(failures), workers, None, {NAME: load}, "float32")
    counter, world = Counter(), simulation.make_world()

    def program(comm: SimulatedCommunicator) -> Tensor:
        objective, monitor = simulation.wrap_objective(rbm(), NAME, comm), counter if comm.rank == 0 else None
        shard = make_shard(comm.rank, comm.size, 5, EXAMPLES)
        task = Task(objective, shard, FixedEpochs(EPOCHS), seed=comm.rank, monitor=monitor)
        for _ in method.run(task, comm):
            pass
        return objective.weights.clone()

    lost: frozenset[int] = frozenset()
    results: list[Tensor | None] = []  # None for failed ranks
    try:
        results = [*world.run(program)]
    except PeerLost as error:
        lost = error.ranks
    weights = [result for result in results if result is not None]
    assert all(torch.equal(weights[0], other) for other in weights)
    if not weights:
        lost = lost or frozenset(range(workers))  # all ranks failed, so none could raise
    clock = max(account.clock for account in world.ledger.accounts())
    return Outcome(lost, counter.examples, weights[0] if weights else None, clock)


def schedule(seed: int) -> tuple[int, tuple[Failure, ...]]:
    """Draw a worker count, and one to three failures during or after the run."""
    rng = np.random.default_rng(seed)
    workers = int(rng.integers(2, 7))
    failures = []
    for _ in range(rng.integers(1, 4)):
        kind, at = KINDS[rng.integers(len(KINDS))], float(rng.uniform(0, 0.06))
        times = int(rng.integers(1, 6))  # 4 or more losses are fatal
        slow = {"factor": float(rng.uniform(1, 5)), "seconds": 0.01} if kind == "slow" else {}
        lose = {"times": times} if kind == "lose" else {}
        failures.append(Failure(kind, rank=int(rng.integers(workers)), at=at, **slow, **lose))  # type: ignore[arg-type]
    return workers, tuple(failures)


def method(seed: int) -> Strategy:
    name, every = STRATEGIES[seed % len(STRATEGIES)]
    return strategy(name, Rule(momentum=0.5), Options(every))


def is_fatal(failure: Failure) -> bool:
    return failure.kind in ("die", "hang") or (failure.kind == "lose" and failure.times > 3)


@pytest.mark.slow
def test_random_failures_either_leave_the_weights_unchanged_or_raise_peer_lost_error() -> None:
    baselines = {(seed % len(STRATEGIES), n): run(method(seed), n, ()) for seed in range(3) for n in range(2, 7)}
    counts = {"finished": 0, "lost": 0}
    for seed in range(SCHEDULES):
        workers, failures = schedule(seed)
        baseline, outcome = baselines[seed % len(STRATEGIES), workers], run(method(seed), workers, failures)
        fatal_ranks = {failure.rank for failure in failures if is_fatal(failure)}
        if outcome.lost:
            counts["lost"] += 1
            assert outcome.lost <= fatal_ranks, (seed, failures)
            assert outcome.examples in ([], [EXAMPLES], [EXAMPLES] * 2), seed
        else:
            counts["finished"] += 1
            assert outcome.examples == [EXAMPLES] * EPOCHS, seed
            assert outcome.weights is not None
            assert baseline.weights is not None
            assert torch.equal(outcome.weights, baseline.weights), seed  # delays do not change the result
            assert outcome.clock >= baseline.clock, seed
        certain = any(is_fatal(f) and f.at is not None and f.at < 0.9 * baseline.clock for f in failures)
        assert outcome.lost or not certain, (seed, failures, baseline.clock)
    assert min(counts.values()) > SCHEDULES // 10, counts


@pytest.mark.parametrize("kind", ["die", "hang"])
def test_crash_or_hang_is_reported_after_its_detection_delay(kind: str) -> None:
    outcome = run(method(0), 4, (Failure(kind, rank=2, at=0.01),))  # type: ignore[arg-type]
    assert outcome.lost == {2}
    assert outcome.clock == pytest.approx(0.01 + {"die": 0.01, "hang": 0.2}[kind], abs=2e-3)


def test_lost_message_delays_the_run_by_its_retransmission_time() -> None:
    """The message is lost twice, which costs 20 ms and then 40 ms."""
    baseline, outcome = (run(method(0), 4, failures) for failures in ((), (Failure("lose", rank=1, at=0.0, times=2),)))
    assert outcome.clock - baseline.clock == pytest.approx(0.06)


@pytest.mark.slow
def test_same_failure_schedule_gives_the_same_outcome() -> None:
    for seed in range(20):
        workers, failures = schedule(seed)
        one, other = (run(method(seed), workers, failures) for _ in range(2))
        assert (one.lost, one.examples, one.clock) == (other.lost, other.examples, other.clock)
