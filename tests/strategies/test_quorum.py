"""Tests of epochs that end when a quorum of the workers has finished its pass over the data."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.comm.base import Communicator
from anabranch.comm.costs import ScheduledFailure
from anabranch.errors import Interrupted, UsageError
from anabranch.optim import Rule
from anabranch.strategies import (
    Downpour,
    Elastic,
    EpochReport,
    FetchAdd,
    FetchPut,
    FixedEpochs,
    Hosting,
    ProjectAdam,
    Strategy,
    Task,
    TaskState,
)
from anabranch.strategies.parameter_server import Add, Plan, Replica, asynchronous
from anabranch.strategies.parameter_server.quorum import Quorum, compute_pass_lengths
from anabranch.strategies.parameter_server.shard_server import Worker
from anabranch.strategies.runtime.monitor import Throughput
from anabranch.strategies.runtime.shard import SERVER_RANK
from anabranch.testing.asynchronous import CHECKS
from anabranch.testing.tasks import Quadratic, TrafficJournal, make_shard, train
from anabranch.types import Batch, Step

RANKS, TWO_SERVERS = Hosting("ranks", 1), Hosting("ranks", 2, "hashed")
RULE = Rule("sgd", 0.1)
TWO_SLOW = [1.0] * 6 + [4.0] * 2  # seconds that a step takes
EXAMPLES = 160  # so that each of eight workers makes four steps of five


def quorum(fraction: float, n_workers: int, length: int = 20) -> tuple[Quorum, list[Worker]]:
    workers = [Worker(number) for number in range(n_workers)]
    return Quorum(fraction, workers, lambda alive: dict.fromkeys(alive, length)), workers


@pytest.mark.parametrize(
    ("fraction", "n_workers", "needed"),
    [(0.75, 8, 6), (0.75, 7, 6), (0.75, 1, 1), (0.01, 8, 1), (1, 8, 8), (0.55, 100, 55), (0.3, 10, 3), (0.31, 10, 4)],
)
def test_required_worker_count_is_quorum_fraction_rounded_up(fraction: float, n_workers: int, needed: int) -> None:
    """Floating-point error must not round up: 0.55 times 100 is 55.00000000000001."""
    tracker, workers = quorum(fraction, n_workers)
    for worker in workers[: needed - 1]:
        tracker.record_pass_end(worker.number)
    assert not tracker.reached
    tracker.record_pass_end(workers[needed - 1].number)
    assert tracker.reached


def test_ending_an_epoch_returns_the_number_of_skipped_examples() -> None:
    """Of three workers with 20 examples each the last has pushed 5, then 15, and in the third epoch nothing."""
    tracker, workers = quorum(0.5, 3)
    for pushed, left in ((5, 15), (15, 5), (0, 20)):
        for number in (0, 1):
            workers[number].applied += 20
            tracker.record_pass_end(number)
        workers[2].applied += pushed
        assert tracker.reached
        assert tracker.end_epoch() == left
        assert not tracker.reached


def test_failed_workers_do_not_count_toward_the_quorum() -> None:
    """Two of four workers have finished and three are needed. Two of three are too few, but two of two suffice."""
    tracker, _ = quorum(0.75, 4)
    tracker.record_pass_end(0)
    tracker.record_pass_end(1)
    tracker.record_failure(2)
    assert (tracker.needed, tracker.reached) == (3, False)
    tracker.record_failure(3)
    assert (tracker.needed, tracker.reached) == (2, True)
    assert tracker.end_epoch() == 0
    tracker.record_pass_end(0)
    tracker.record_failure(0)
    assert not tracker.reached  # a worker that finished and then failed does not count either
    tracker.record_failure(1)
    assert not tracker.reached


def test_epoch_length_includes_examples_taken_over_from_failed_workers() -> None:
    """The lengths match `Shard.redistribute` for 11 examples in shards of 3, 3, 3 and 2."""
    assert compute_pass_lengths(11, 4, range(4), reassign=True) == {0: 3, 1: 3, 2: 3, 3: 2}
    assert compute_pass_lengths(11, 4, [0, 3], reassign=False) == {0: 3, 3: 2}
    for alive in ([0, 3], [1, 2, 3], [2]):
        dead = frozenset(range(4)) - set(alive)
        expected = {number: len(make_shard(number, 4, 1, 11).redistribute(dead)) for number in alive}
        assert compute_pass_lengths(11, 4, alive, reassign=True) == expected


class Clocked(Quadratic):
    """Quadratic objective whose gradient takes `seconds` and records the time and the examples."""

    def __init__(self, comm: SimulatedCommunicator, seconds: float) -> None:
        super().__init__()
        self._comm, self._seconds, self.seen = comm, seconds, list[tuple[float, Tensor]]()

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        self._comm.elapse(self._seconds)
        self.seen.append((self._comm.clock(), batch.x))
        return super().gradient(batch)


class EpochJournal(TrafficJournal):
    """Journal that records the epoch reports and the last checkpoint."""

    def __init__(self, stop_after: int = 0) -> None:
        super().__init__()
        self.used, self.left, self.ends = list[int](), list[float](), list[float]()
        self.waiting: list[list[float | None]] = []
        self.rates: list[float | None] = []
        self.clock: Callable[[], float] = lambda: 0.0
        self.stop_after, self.saved = stop_after, TaskState()

    def on_epoch(self, report: EpochReport) -> None:
        self.used.append(report.examples)
        self.left.append(report.figures.get("examples left out", -1))
        self.ends.append(self.clock())
        self.rates.append(report.learning_rate)

    def on_throughput(self, each: Any, staleness: float | None = None) -> None:
        throughputs: list[Throughput] = each
        self.waiting.append([worker.waiting for worker in throughputs])

    def stop_signal(self) -> int:
        return 2 if self.stop_after and len(self.used) >= self.stop_after else 0

    def save(self, state: TaskState, comm: Communicator) -> None:
        self.saved = replace(state, tensors={name: tensor.clone() for name, tensor in state.tensors.items()})


class Run:
    """Simulated run in which each worker's step takes its `seconds`, and ranks fail at the times in `stops`."""

    def __init__(
        self,
        strategy: Any,
        seconds: list[float],
        stops: dict[int, float] | None = None,
        epochs: int = 3,
        journal: EpochJournal | None = None,
        restored: list[TaskState] | None = None,
        signalled: int | None = None,
        n: int = EXAMPLES,
    ) -> None:
        servers = strategy.hosting.servers
        self.journal = journal or EpochJournal()
        self.journals = [self.journal, *(EpochJournal() for _ in range(servers + len(seconds) - 1))]
        if signalled is not None:
            self.journals[signalled].stop_signal = lambda: 15  # type: ignore[method-assign]

        def program(comm: SimulatedCommunicator) -> tuple[Clocked, list[float], Tensor, float]:
            number = comm.rank - servers
            objective = Clocked(comm, seconds[number] if number >= 0 else 0.0)
            self.journals[comm.rank].clock = comm.clock
            task = Task(
                objective,
                make_shard(max(number, SERVER_RANK), len(seconds), n=n),
                FixedEpochs(epochs),
                monitor=self.journals[comm.rank],
                restored=restored[comm.rank] if restored else None,
            )
            for _ in strategy.run(task, comm):
                pass
            return objective, task.errors, objective.weights.clone(), comm.clock()

        failures = {rank: ScheduledFailure(at, at + 0.01) for rank, at in (stops or {}).items()}
        self.results = [*SimulatedWorld(servers + len(seconds), failures=failures).run(program)]

    @property
    def examples(self) -> dict[str, int]:
        """Example counts from the traffic report."""
        counts: dict[str, int] = self.journal.traffic["examples"]
        return counts


@pytest.mark.parametrize("hosting", [RANKS, TWO_SERVERS], ids=str)
def test_epoch_ends_when_six_of_eight_workers_finish(hosting: Hosting) -> None:
    """An epoch ends after four steps of one second, when the slow workers have pushed one batch of four.

    They learn of the end with the fetch for their next batch, so they switch to a new epoch's order at every second
    one.
    """
    run = Run(Downpour(RULE, hosting=hosting, quorum=0.75), TWO_SLOW)
    assert run.journal.ends == [4, 8, 12]
    assert run.journal.used == [6 * 20 + 2 * 5] * 3
    assert run.journal.left == [2 * 15] * 3
    assert run.examples == {"computed": 400, "pushed": 400, "applied": 400, "lost": 0, "left_out": 80}  # one batch late
    assert all(torch.equal(result[2], run.results[0][2]) for result in run.results)


@pytest.mark.slow
def test_slow_worker_skips_different_examples_each_epoch() -> None:
    """Each epoch has its own order, so a slow worker sees its whole shard, a quarter of it per epoch."""
    run = Run(Downpour(RULE, hosting=RANKS, quorum=0.75), TWO_SLOW, epochs=24)
    for objective, *_ in run.results[7:]:
        batches = [x for _, x in objective.seen]
        assert len(batches) == 25  # including the batch in flight at the end
        assert len(torch.cat(batches).unique(dim=0)) == 20
    fast = run.results[1][0]
    for epoch in range(24):
        own_pass = torch.cat([x for _, x in fast.seen[4 * epoch : 4 * epoch + 4]])
        assert len(own_pass.unique(dim=0)) == 20


@pytest.mark.parametrize("n_push", [1, 3])
def test_full_quorum_waits_for_slow_workers_and_skips_no_examples(n_push: int) -> None:
    """An epoch takes 16 s, of which the fast workers wait 12. The wait is reported with the same epoch."""
    run = Run(Downpour(RULE, n_fetch=2, n_push=n_push, hosting=RANKS, quorum=1), TWO_SLOW)
    assert run.journal.ends == [16, 32, 48]
    assert run.journal.used == [160] * 3
    assert run.journal.left == [0] * 3
    assert run.examples == {"computed": 480, "pushed": 480, "applied": 480, "lost": 0, "left_out": 0}
    assert run.journal.waiting == [[12.0] * 6 + [0.0] * 2] * 3
    assert run.journal.traffic["waiting"] == pytest.approx(6 * 12 / (8 * 16))


STRATEGIES: dict[str, Callable[[float], Strategy]] = {
    "downpour": lambda fraction: Downpour(RULE, hosting=RANKS, quorum=fraction),
    "infrequent": lambda fraction: Downpour(RULE, n_fetch=3, n_push=3, hosting=TWO_SERVERS, quorum=fraction),
    "overlap": lambda fraction: Downpour(RULE, n_fetch=2, overlap=True, hosting=RANKS, quorum=fraction),
    "compressed": lambda fraction: Downpour(RULE, hosting=RANKS, compress="bf16", quorum=fraction),
    "easgd": lambda fraction: Elastic(RULE, hosting=TWO_SERVERS, quorum=fraction),
    "fetch-add": lambda fraction: FetchAdd(RULE, RANKS, quorum=fraction),
    "fetch-put": lambda fraction: FetchPut(RULE, RANKS, quorum=fraction),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", STRATEGIES)
def test_every_example_is_either_trained_on_or_counted_as_skipped(name: str) -> None:
    """Two runs must also be bitwise identical."""
    first, second = (Run(STRATEGIES[name](0.75), TWO_SLOW) for _ in range(2))
    used = first.examples
    assert used["computed"] == used["applied"] == 3 * EXAMPLES - used["left_out"] < 3 * EXAMPLES
    assert first.journal.used == second.journal.used
    assert all(torch.equal(a[2], b[2]) for a, b in zip(first.results, second.results, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("check", ["converges", "resumes"])
@pytest.mark.parametrize("name", ["infrequent", "easgd"])
def test_strategy_with_quorum_converges_and_resumes_from_a_checkpoint(name: str, check: str) -> None:
    CHECKS[check](STRATEGIES[name](0.5))


def test_very_slow_worker_skips_entire_epochs() -> None:
    """Nine epochs of 2 s pass during a worker's first step. It learns of them with the fetch for its second."""
    run = Run(Downpour(RULE, hosting=RANKS, quorum=0.5), [1.0, 18.5], epochs=9, n=20)
    assert run.journal.left == [10] * 9
    assert run.examples == {"computed": 100, "pushed": 100, "applied": 100, "lost": 0, "left_out": 8 * 10}


def test_skipped_examples_are_not_reported_without_quorum() -> None:
    run = Run(Downpour(RULE, hosting=RANKS), TWO_SLOW)
    assert run.journal.used == [160] * 3
    assert run.journal.left == [-1] * 3
    assert "left_out" not in run.examples


@pytest.mark.parametrize("reassign", [False, True])
def test_failure_of_last_unfinished_worker_ends_epoch(reassign: bool) -> None:
    """Two have finished after 4 s and wait for the third, which dies at 9.5 s with two of its four steps pushed."""
    hosting = Hosting("ranks", 1, reassign=reassign)
    run = Run(Downpour(RULE, hosting=hosting, quorum=1), [1.0, 1.0, 4.0], {3: 9.5}, n=60)
    assert run.journal.ends[0] == pytest.approx(9.51)
    longer = 6 if reassign else 4  # steps: each takes over ten examples
    assert run.journal.ends[1:] == pytest.approx([9.51 + longer, 9.51 + 2 * longer])
    assert run.journal.used == [50, *([60] * 2 if reassign else [40] * 2)]
    assert run.journal.left == [0] * 3
    assert run.journal.traffic["dead_workers"] == [2]
    assert run.examples["lost"] == 5


def test_quorum_is_recomputed_when_waiting_worker_fails() -> None:
    """Of four workers three are needed. The first waits from 4 s on and dies at 5 s; the others end the epoch."""
    run = Run(Downpour(RULE, hosting=RANKS, quorum=0.75), [1.0, 2.0, 2.0, 3.0], {1: 5.0}, n=80)
    assert run.journal.ends[0] == 12  # all three are needed, because two would be less than three quarters
    assert run.journal.used == [80, 60, 60]
    assert run.results[1] is None


@pytest.mark.parametrize("signalled", [0, 1, 3])
def test_signal_interrupts_workers_waiting_for_quorum(signalled: int) -> None:
    """The signal goes to the server, to a waiting worker, or to the slow worker that the others wait for."""
    journal = EpochJournal()
    with pytest.raises(Interrupted) as caught:
        Run(Downpour(RULE, hosting=RANKS, quorum=1), [1.0, 1.0, 30.0], journal=journal, signalled=signalled, n=60)
    assert caught.value.exit_code == 143
    assert journal.used == []
    assert journal.saved.tensors


def test_quorum_run_resumes_at_interrupted_epoch() -> None:
    """The run stops after two of five epochs. The learning rate schedule continues too."""
    rule = Rule("sgd", 0.5, schedule="linear", epochs=5)
    strategy, journal = Downpour(rule, hosting=RANKS, quorum=0.75), EpochJournal(stop_after=2)
    with pytest.raises(Interrupted):
        Run(strategy, TWO_SLOW, epochs=5, journal=journal)
    assert len(journal.saved.errors) == 2
    states = [journal.saved, *[TaskState(journal.saved.errors)] * 8]
    run = Run(strategy, TWO_SLOW, epochs=5, restored=states)
    assert run.results[0][1][:2] == list(journal.saved.errors)
    assert run.journal.left == [30] * 3
    assert run.journal.rates == pytest.approx([0.3, 0.2, 0.1])
    assert journal.rates == pytest.approx([0.5, 0.4])


@pytest.mark.parametrize("kind", [Downpour, ProjectAdam])
def test_warm_start_examples_count_toward_the_first_epoch(kind: type[Downpour] | type[ProjectAdam]) -> None:
    """One worker trains on 80 examples in 16 s. Then every worker, including that one, starts on its shard."""
    run = Run(kind(RULE, warm_start=0.5, hosting=RANKS, quorum=0.75), TWO_SLOW)
    assert run.journal.ends == [20, 24, 28]
    assert run.journal.used == [80 + 130, 130, 130]
    assert run.journal.left == [30] * 3


def test_worker_fetches_fresh_weights_after_waiting_for_others_to_finish_the_epoch() -> None:
    """Worker 0 trains for 4 s and waits until 16 s. It then fetches, although `n_fetch` is 100."""
    run = Run(Downpour(Rule("sgd", 0.1), n_fetch=100, hosting=RANKS, quorum=1), [1.0, 4.0], epochs=2, n=40)
    assert run.journal.ends == [16, 32]
    assert run.journal.traffic["fetches"] == 4


def test_quorum_without_server_rank_raises_usage_error() -> None:
    for kind in (Downpour, Elastic, FetchAdd, FetchPut):
        with pytest.raises(UsageError, match=r"--quorum 0.75 requires a server .* window has none\. Use --server r"):
            kind(quorum=0.75)
        assert kind(quorum=0.75, hosting=RANKS).quorum == 0.75


def test_ending_an_epoch_with_unpushed_gradients_raises_usage_error() -> None:
    """The examples would otherwise arrive after the end of their epoch."""

    def work(task: Task, replica: Replica) -> Iterator[Step]:
        x = torch.zeros_like(replica.weights)
        for number, batch in replica.batches():
            yield replica.step(0.0, batch)
            if number % 4 == 0:
                x = replica.push(x)

    def program(comm: Communicator) -> None:
        task = Task(Quadratic(), make_shard(comm.rank - 1, 2, n=40), FixedEpochs(1))
        for _ in asynchronous(task, comm, Plan(RANKS, Add(), RULE, quorum=1), work):
            pass

    with pytest.raises(UsageError, match=r"with 15 examples not yet pushed\. .* replica\.at_end_of_pass"):
        SimulatedWorld(3).run(program)
    with pytest.raises(UsageError, match="Use --server ranks:1"):
        Plan(Hosting(), Add(), RULE, quorum=1)


def test_full_quorum_handles_shards_of_unequal_length() -> None:
    """Shards of 9 and 8 examples in batches of at most 5."""
    outcomes = train(Downpour(RULE, hosting=RANKS, quorum=1), 3, n=26, servers=1)
    assert [len(outcome.losses) for outcome in outcomes] == [18, 6, 6, 6]
