"""Asynchronous strategies under random failure schedules: a run finishes or reports the failed ranks."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedCommunicator
from anabranch.errors import AnabranchError, PeerLost
from anabranch.optim import Rule
from anabranch.simulation.cluster import Cluster, Failure, Link, Load, Network, Nodes, Speed
from anabranch.simulation.stage import SimulationContext
from anabranch.strategies import (
    Downpour,
    Elastic,
    EpochReport,
    FetchAdd,
    FixedEpochs,
    Hosting,
    NullJournal,
    Strategy,
    Task,
)
from anabranch.strategies.runtime.shard import SERVER_RANK
from anabranch.testing.tasks import make_shard, rbm

EXAMPLES, EPOCHS, NAME = 60, 3, "layer"
KINDS = ("die", "hang", "slow", "lose")
SERVER_HOSTINGS = (Hosting("ranks", 1), Hosting("ranks", 1, reassign=True), Hosting("ranks", 2))
RULE = Rule(learning_rate=0.05)
STRATEGIES: tuple[Callable[[Hosting], Strategy], ...] = (
    lambda hosting: Downpour(RULE, hosting=hosting),
    lambda hosting: Downpour(RULE, n_push=3, overlap=True, hosting=hosting),
    lambda hosting: Elastic(RULE, every=4, hosting=hosting),
    lambda hosting: FetchAdd(RULE, hosting=hosting),
)
ALL_FAILED = "All workers have failed during training"
START = 2e-3  # end of start-up, during which a failure may end the run (docs/reference/decisions.md)


class TrafficJournal(NullJournal):
    """Journal that records the examples of each epoch and the final traffic statistics."""

    def __init__(self) -> None:
        self.examples: list[int] = []
        self.traffic: dict[str, Any] = {}

    def on_epoch(self, report: EpochReport) -> None:
        self.examples.append(report.examples)

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        self.traffic = traffic


@dataclass
class Outcome:
    """Result of a run: its error, if any, and the final weights and last step time of each rank."""

    error: AnabranchError | None = None
    journal: TrafficJournal = field(default_factory=TrafficJournal)
    weights: dict[int, Tensor] = field(default_factory=dict)
    last_step_time: dict[int, float] = field(default_factory=dict)
    clock: float = 0.0

    @property
    def lost(self) -> frozenset[int]:
        return self.error.ranks if isinstance(self.error, PeerLost) else frozenset()


def cluster(failures: tuple[Failure, ...]) -> Cluster:
    network = Network(Link(1e-5, 1e9), Link(1e-4, 1e8), retransmission=0.02, retries=3)
    speed = Speed(1e6, step_seconds=1e-3)
    return Cluster("failing", Nodes(3, 3), network, (speed,), failures=failures, detection=0.01, supervision=0.2)


def run(strategy: Strategy, workers: int, servers: int, failures: tuple[Failure, ...]) -> Outcome:
    load = Load("contrastive", parameters=41, flop=300, activations=16)
    simulation = SimulationContext(cluster(failures), workers, None, {NAME: load}, "float32", servers)
    outcome, world = Outcome(), simulation.make_world()

    def program(comm: SimulatedCommunicator) -> None:
        worker = comm.rank - servers
        objective, monitor = simulation.wrap_objective(rbm(), NAME, comm), outcome.journal if comm.rank == 0 else None
        shard = make_shard(max(worker, SERVER_RANK), workers, 5, EXAMPLES)
        task = Task(objective, shard, FixedEpochs(EPOCHS), seed=max(worker, 0), monitor=monitor)
        for _ in strategy.run(task, comm):
            outcome.last_step_time[comm.rank] = comm.clock()
        outcome.weights[comm.rank] = objective.weights.clone()

    try:
        world.run(program)
    except AnabranchError as error:
        outcome.error = error
    if outcome.error is None and not outcome.weights:
        outcome.error = PeerLost(range(workers + servers))  # all ranks failed, so none could raise
    outcome.clock = max(account.clock for account in world.ledger.accounts())
    return outcome


def schedule(rng: np.random.Generator, ranks: int, spare: int = 0) -> tuple[Failure, ...]:
    """Draw one to three failures during or after the run. Half of them avoid the first `spare` ranks."""
    failures = []
    for _ in range(rng.integers(1, 4)):
        kind, at = KINDS[rng.integers(len(KINDS))], float(rng.uniform(0, 0.08))
        rank = int(rng.integers(0 if rng.random() < 0.5 else spare, ranks))
        slow = {"factor": float(rng.uniform(1, 5)), "seconds": 0.01} if kind == "slow" else {}
        lose = {"times": int(rng.integers(1, 6))} if kind == "lose" else {}  # 4 or more losses are fatal
        failures.append(Failure(kind, rank=rank, at=at, **slow, **lose))  # type: ignore[arg-type]
    return tuple(failures)


def get_stop_times(failures: tuple[Failure, ...]) -> dict[int, float]:
    """Return the stop time of each rank that has a fatal failure."""
    ends: dict[int, float] = {}
    for failure in failures:
        assert failure.rank is not None
        assert failure.at is not None
        if failure.kind in ("die", "hang") or (failure.kind == "lose" and failure.times > 3):
            ends[failure.rank] = min(failure.at, ends.get(failure.rank, failure.at))
    return ends


def check_finished(outcome: Outcome, workers: int, servers: int, stop_times: dict[int, float], context: object) -> None:
    """Check that every example is counted once and that the surviving ranks have equal weights."""
    traffic, weights = outcome.journal.traffic, outcome.weights
    used, dead = traffic["examples"], traffic["dead_workers"]
    assert len(outcome.journal.examples) == EPOCHS, context
    assert sum(outcome.journal.examples) >= EXAMPLES * EPOCHS, context
    assert used["applied"] + used["lost"] == used["computed"], context
    assert used["applied"] >= sum(outcome.journal.examples), context
    assert all(torch.equal(other, next(iter(weights.values()))) for other in weights.values()), context
    for worker in range(workers):
        rank = worker + servers
        if worker in dead:
            assert rank in stop_times, context
            assert rank not in weights, context
        elif rank not in weights:  # it failed after its last step, so no work was lost
            assert stop_times[rank] >= outcome.last_step_time[rank], context
    assert len(dead) < workers, context


@pytest.mark.slow
def test_parameter_server_training_survives_random_worker_failures() -> None:
    counts = {"finished": 0, "finished without some": 0, "server lost": 0, "start": 0, "all dead": 0}
    for seed in range(100):
        rng = np.random.default_rng(seed)
        hosting = SERVER_HOSTINGS[seed % len(SERVER_HOSTINGS)]
        strategy = STRATEGIES[seed // len(SERVER_HOSTINGS) % len(STRATEGIES)](hosting)
        workers, servers = int(rng.integers(1, 6)), hosting.servers
        failures = schedule(rng, workers + servers, servers)
        stop_times, context = get_stop_times(failures), (seed, strategy, workers, failures)
        outcome = run(strategy, workers, servers, failures)
        if outcome.error is None:
            check_finished(outcome, workers, servers, stop_times, context)
            counts["finished without some" if outcome.journal.traffic["dead_workers"] else "finished"] += 1
        elif ALL_FAILED in str(outcome.error):
            counts["all dead"] += 1
            assert set(range(servers, servers + workers)) == outcome.lost <= set(stop_times), context
        else:
            assert outcome.lost, context
            assert outcome.lost <= set(stop_times), context
            if min(outcome.lost) < servers:
                counts["server lost"] += 1
            else:
                counts["start"] += 1
                assert min(failure.at or 0.0 for failure in failures) < START, context
    assert counts["start"] < 10, counts
    assert min(counts["finished"], counts["finished without some"], counts["server lost"]) >= 10, counts
    assert counts["all dead"] >= 3, counts


@pytest.mark.slow
def test_one_sided_training_under_random_failures_finishes_or_names_the_failed_ranks() -> None:
    counts = {"finished": 0, "lost": 0}
    for seed in range(80):
        rng = np.random.default_rng(1000 + seed)
        workers, strategy = int(rng.integers(2, 6)), STRATEGIES[seed % len(STRATEGIES)](Hosting())
        failures = schedule(rng, workers)
        stop_times, context = get_stop_times(failures), (seed, strategy, workers, failures)
        outcome = run(strategy, workers, 0, failures)
        if outcome.error is None:
            counts["finished"] += 1
            check_finished(outcome, workers, 0, {}, context)
            assert len(outcome.weights) == workers, context
        else:
            counts["lost"] += 1
            assert outcome.lost, context
            assert outcome.lost <= set(stop_times), context
    assert min(counts.values()) > 20, counts


@pytest.mark.slow
def test_same_failure_schedule_gives_the_same_outcome() -> None:
    for seed in range(12):
        rng = np.random.default_rng(seed)
        hosting, failures = SERVER_HOSTINGS[seed % len(SERVER_HOSTINGS)], schedule(rng, 4, 1)
        strategy = STRATEGIES[seed % len(STRATEGIES)](hosting)
        one, other = (run(strategy, 4, hosting.servers, failures) for _ in range(2))
        assert (one.lost, one.clock, one.journal.examples, one.last_step_time) == (
            other.lost,
            other.clock,
            other.journal.examples,
            other.last_step_time,
        )
        assert one.journal.traffic == other.journal.traffic


def test_hanging_worker_delays_the_run_only_until_it_is_detected() -> None:
    """The other workers finish first. The server then waits until it detects the hang, 0.2 s after it began."""
    strategy = STRATEGIES[0](SERVER_HOSTINGS[0])
    baseline, outcome = (run(strategy, 4, 1, failures) for failures in ((), (Failure("hang", rank=2, at=0.01),)))
    assert outcome.error is None
    assert outcome.journal.traffic["dead_workers"] == [1]
    assert baseline.clock < 0.1
    assert abs(outcome.clock - 0.21) < 2e-3
