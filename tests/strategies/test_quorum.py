"""A quorum of the workers ends an epoch: who is counted, what is left out, and what it does to whole runs."""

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
from anabranch.strategies.monitor import Throughput
from anabranch.strategies.parameter_server import Add, Plan, Replica, asynchronous
from anabranch.strategies.parameter_server.quorum import Quorum, compute_pass_lengths
from anabranch.strategies.parameter_server.shard_server import Worker
from anabranch.strategies.shard import SERVER_RANK
from anabranch.testing.asynchronous import CHECKS
from anabranch.testing.tasks import Quadratic, TrafficJournal, make_shard, train
from anabranch.types import Batch, Step

RANKS, TWO = Hosting("ranks", 1), Hosting("ranks", 2, "hashed")
RULE = Rule("sgd", 0.1)
TWO_SLOW = [1.0] * 6 + [4.0] * 2  # seconds that a step takes
EXAMPLES = 160  # so that each of eight workers makes four steps of five


def quorum(part: float, living: int, length: int = 20) -> tuple[Quorum, list[Worker]]:
    workers = [Worker(number) for number in range(living)]
    return Quorum(part, workers, lambda alive: dict.fromkeys(alive, length)), workers


@pytest.mark.parametrize(
    ("part", "living", "needed"),
    [(0.75, 8, 6), (0.75, 7, 6), (0.75, 1, 1), (0.01, 8, 1), (1, 8, 8), (0.55, 100, 55), (0.3, 10, 3), (0.31, 10, 4)],
)
def test_how_many_are_needed(part: float, living: int, needed: int) -> None:
    """Rounded up, but not for the sake of binary fractions: 0.55 times 100 is 55.00000000000001."""
    one, workers = quorum(part, living)
    for worker in workers[: needed - 1]:
        one.record_pass_end(worker.number)
    assert not one.reached
    one.record_pass_end(workers[needed - 1].number)
    assert one.reached


def test_what_is_left_out_by_hand() -> None:
    """Of three workers with 20 examples each the last has pushed 5, then 15, and in the third epoch nothing."""
    one, workers = quorum(0.5, 3)
    for pushed, left in ((5, 15), (15, 5), (0, 20)):
        for number in (0, 1):
            workers[number].applied += 20
            one.record_pass_end(number)
        workers[2].applied += pushed
        assert one.reached
        assert one.end_epoch() == left
        assert not one.reached


def test_the_dead_are_not_waited_for_and_leave_nothing_out() -> None:
    """Three of four are needed, and two have finished; one dies: two of three are not enough, then two of two are."""
    one, _ = quorum(0.75, 4)
    one.record_pass_end(0)
    one.record_pass_end(1)
    one.record_failure(2)
    assert (one.needed, one.reached) == (3, False)
    one.record_failure(3)
    assert (one.needed, one.reached) == (2, True)
    assert one.end_epoch() == 0
    one.record_pass_end(0)
    one.record_failure(0)
    assert not one.reached  # who has finished, and died, does not count either
    one.record_failure(1)
    assert not one.reached


def test_the_living_share_out_the_examples_of_the_dead() -> None:
    """As `Shard.redistribute` does: 11 examples in shards of 3, 3, 3 and 2."""
    assert compute_pass_lengths(11, 4, range(4), reassign=True) == {0: 3, 1: 3, 2: 3, 3: 2}
    assert compute_pass_lengths(11, 4, [0, 3], reassign=False) == {0: 3, 3: 2}
    for alive in ([0, 3], [1, 2, 3], [2]):
        dead = frozenset(range(4)) - set(alive)
        expected = {number: len(make_shard(number, 4, 1, 11).redistribute(dead)) for number in alive}
        assert compute_pass_lengths(11, 4, alive, reassign=True) == expected


class Clocked(Quadratic):
    """Every gradient takes some seconds, and notes its examples."""

    def __init__(self, comm: SimulatedCommunicator, seconds: float) -> None:
        super().__init__()
        self._comm, self._seconds, self.seen = comm, seconds, list[tuple[float, Tensor]]()

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        self._comm.elapse(self._seconds)
        self.seen.append((self._comm.clock(), batch.x))
        return super().gradient(batch)


class Course(TrafficJournal):
    """What is told of the epochs, and the last checkpoint."""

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
        told: list[Throughput] = each
        self.waiting.append([one.waiting for one in told])

    def stop_signal(self) -> int:
        return 2 if self.stop_after and len(self.used) >= self.stop_after else 0

    def save(self, state: TaskState, comm: Communicator) -> None:
        self.saved = replace(state, tensors={name: tensor.clone() for name, tensor in state.tensors.items()})


class Run:
    """A run of workers whose steps take these `seconds`; ranks of which stop at these times."""

    def __init__(
        self,
        strategy: Any,
        seconds: list[float],
        stops: dict[int, float] | None = None,
        epochs: int = 3,
        course: Course | None = None,
        restored: list[TaskState] | None = None,
        signalled: int | None = None,
        n: int = EXAMPLES,
    ) -> None:
        servers = strategy.hosting.servers
        self.course = course or Course()
        self.journals = [self.course, *(Course() for _ in range(servers + len(seconds) - 1))]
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

        fates = {rank: ScheduledFailure(at, at + 0.01) for rank, at in (stops or {}).items()}
        self.results = [*SimulatedWorld(servers + len(seconds), failures=fates).run(program)]

    @property
    def examples(self) -> dict[str, int]:
        """What became of them."""
        found: dict[str, int] = self.course.traffic["examples"]
        return found


@pytest.mark.parametrize("hosting", [RANKS, TWO], ids=str)
def test_epochs_end_with_the_sixth_of_eight(hosting: Hosting) -> None:
    """After four steps of a second. The slow ones have pushed one batch of four by then; they hear of an epoch's end
    with the fetch for their next batch, and so go on with the epoch's order at every second one."""
    run = Run(Downpour(RULE, hosting=hosting, quorum=0.75), TWO_SLOW)
    assert run.course.ends == [4, 8, 12]
    assert run.course.used == [6 * 20 + 2 * 5] * 3
    assert run.course.left == [2 * 15] * 3
    assert run.examples == {"computed": 400, "pushed": 400, "applied": 400, "lost": 0, "left_out": 80}  # one batch late
    assert all(torch.equal(result[2], run.results[0][2]) for result in run.results)


def test_what_is_left_out_differs_from_epoch_to_epoch() -> None:
    """Each epoch has an order of its own: so a slow worker sees its whole shard, of which an epoch has a quarter."""
    run = Run(Downpour(RULE, hosting=RANKS, quorum=0.75), TWO_SLOW, epochs=24)
    for objective, *_ in run.results[7:]:
        batches = [x for _, x in objective.seen]
        assert len(batches) == 25  # with the one that was under way at the end
        assert len(torch.cat(batches).unique(dim=0)) == 20
    fast = run.results[1][0]
    for epoch in range(24):
        own_pass = torch.cat([x for _, x in fast.seen[4 * epoch : 4 * epoch + 4]])
        assert len(own_pass.unique(dim=0)) == 20


@pytest.mark.parametrize("n_push", [1, 3])
def test_a_quorum_of_all_leaves_nothing_out_and_waits(n_push: int) -> None:
    """Sixteen seconds an epoch, of which the fast ones stand still for twelve: told with the epoch that it was in."""
    run = Run(Downpour(RULE, n_fetch=2, n_push=n_push, hosting=RANKS, quorum=1), TWO_SLOW)
    assert run.course.ends == [16, 32, 48]
    assert run.course.used == [160] * 3
    assert run.course.left == [0] * 3
    assert run.examples == {"computed": 480, "pushed": 480, "applied": 480, "lost": 0, "left_out": 0}
    assert run.course.waiting == [[12.0] * 6 + [0.0] * 2] * 3
    assert run.course.traffic["waiting"] == pytest.approx(6 * 12 / (8 * 16))


MANY: dict[str, Callable[[float], Strategy]] = {
    "downpour": lambda part: Downpour(RULE, hosting=RANKS, quorum=part),
    "seldom": lambda part: Downpour(RULE, n_fetch=3, n_push=3, hosting=TWO, quorum=part),
    "overlap": lambda part: Downpour(RULE, n_fetch=2, overlap=True, hosting=RANKS, quorum=part),
    "compressed": lambda part: Downpour(RULE, hosting=RANKS, compress="bf16", quorum=part),
    "easgd": lambda part: Elastic(RULE, hosting=TWO, quorum=part),
    "fetch-add": lambda part: FetchAdd(RULE, RANKS, quorum=part),
    "fetch-put": lambda part: FetchPut(RULE, RANKS, quorum=part),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MANY)
def test_every_example_is_used_or_left_out(name: str) -> None:
    """And the same run twice has the same bits."""
    first, second = (Run(MANY[name](0.75), TWO_SLOW) for _ in range(2))
    used = first.examples
    assert used["computed"] == used["applied"] == 3 * EXAMPLES - used["left_out"] < 3 * EXAMPLES
    assert first.course.used == second.course.used
    assert all(torch.equal(a[2], b[2]) for a, b in zip(first.results, second.results, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("check", ["converges", "resumes"])
@pytest.mark.parametrize("name", ["seldom", "easgd"])
def test_it_keeps_the_contract(name: str, check: str) -> None:
    CHECKS[check](MANY[name](0.5))


def test_whole_passes_may_be_left_out() -> None:
    """Nine epochs of 2 s pass while a worker makes its first step. It hears of that with the fetch for its second."""
    run = Run(Downpour(RULE, hosting=RANKS, quorum=0.5), [1.0, 18.5], epochs=9, n=20)
    assert run.course.left == [10] * 9
    assert run.examples == {"computed": 100, "pushed": 100, "applied": 100, "lost": 0, "left_out": 8 * 10}


def test_without_a_quorum_nothing_is_told_of_one() -> None:
    run = Run(Downpour(RULE, hosting=RANKS), TWO_SLOW)
    assert run.course.used == [160] * 3
    assert run.course.left == [-1] * 3
    assert "left_out" not in run.examples


@pytest.mark.parametrize("reassign", [False, True])
def test_a_death_ends_the_epoch_for_those_who_wait(reassign: bool) -> None:
    """Two have finished after 4 s and wait for the third, which dies at 9.5 s with two of its four steps pushed."""
    hosting = Hosting("ranks", 1, reassign=reassign)
    run = Run(Downpour(RULE, hosting=hosting, quorum=1), [1.0, 1.0, 4.0], {3: 9.5}, n=60)
    assert run.course.ends[0] == pytest.approx(9.51)
    longer = 6 if reassign else 4  # steps: each takes over ten examples
    assert run.course.ends[1:] == pytest.approx([9.51 + longer, 9.51 + 2 * longer])
    assert run.course.used == [50, *([60] * 2 if reassign else [40] * 2)]
    assert run.course.left == [0] * 3
    assert run.course.traffic["dead_workers"] == [2]
    assert run.examples["lost"] == 5


def test_who_waits_may_die() -> None:
    """Of four workers three are needed. The first waits from 4 s on and dies at 5 s; the others end the epoch."""
    run = Run(Downpour(RULE, hosting=RANKS, quorum=0.75), [1.0, 2.0, 2.0, 3.0], {1: 5.0}, n=80)
    assert run.course.ends[0] == 12  # three of three, for two would be less than three quarters
    assert run.course.used == [80, 60, 60]
    assert run.results[1] is None


@pytest.mark.parametrize("signalled", [0, 1, 3])
def test_a_signal_frees_those_who_wait(signalled: int) -> None:
    """Whoever has it: the server, one that would wait, or the slow one for which the others wait."""
    course = Course()
    with pytest.raises(Interrupted) as caught:
        Run(Downpour(RULE, hosting=RANKS, quorum=1), [1.0, 1.0, 30.0], course=course, signalled=signalled, n=60)
    assert caught.value.exit_code == 143
    assert course.used == []
    assert course.saved.tensors


def test_it_is_resumed_at_the_epoch_that_was_broken_off() -> None:
    """Stopped after two epochs of five; the rates go on, too."""
    rule = Rule("sgd", 0.5, schedule="linear", epochs=5)
    strategy, course = Downpour(rule, hosting=RANKS, quorum=0.75), Course(stop_after=2)
    with pytest.raises(Interrupted):
        Run(strategy, TWO_SLOW, epochs=5, course=course)
    assert len(course.saved.errors) == 2
    states = [course.saved, *[TaskState(course.saved.errors)] * 8]
    run = Run(strategy, TWO_SLOW, epochs=5, restored=states)
    assert run.results[0][1][:2] == list(course.saved.errors)
    assert run.course.left == [30] * 3
    assert run.course.rates == pytest.approx([0.3, 0.2, 0.1])
    assert course.rates == pytest.approx([0.5, 0.4])


@pytest.mark.parametrize("kind", [Downpour, ProjectAdam])
def test_a_warm_start_comes_before_the_first_pass(kind: type[Downpour] | type[ProjectAdam]) -> None:
    """One worker uses 80 examples in 16 s; then all go over their own, it among them."""
    run = Run(kind(RULE, warm_start=0.5, hosting=RANKS, quorum=0.75), TWO_SLOW)
    assert run.course.ends == [20, 24, 28]
    assert run.course.used == [80 + 130, 130, 130]
    assert run.course.left == [30] * 3


def test_who_comes_back_fetches_first() -> None:
    """Worker 0 steps alone for four seconds and waits until the sixteenth; then it begins with what others have found,
    although it fetches at every hundredth step alone."""
    run = Run(Downpour(Rule("sgd", 0.1), n_fetch=100, hosting=RANKS, quorum=1), [1.0, 4.0], epochs=2, n=40)
    assert run.course.ends == [16, 32]
    assert run.course.traffic["fetches"] == 4


def test_it_is_refused_without_server_ranks() -> None:
    for kind in (Downpour, Elastic, FetchAdd, FetchPut):
        with pytest.raises(UsageError, match=r"--quorum 0.75 needs a rank .* --server window has not: use --server r"):
            kind(quorum=0.75)
        assert kind(quorum=0.75, hosting=RANKS).quorum == 0.75


def test_a_strategy_that_keeps_examples_back_is_told() -> None:
    """They would come after the end of their epoch."""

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

    with pytest.raises(UsageError, match=r"with 15 examples that it has not pushed: .* replica\.at_end_of_pass"):
        SimulatedWorld(3).run(program)
    with pytest.raises(UsageError, match="use --server ranks:1"):
        Plan(Hosting(), Add(), RULE, quorum=1)


def test_shards_may_differ_in_length() -> None:
    """Shards of 9 and 8 examples in batches of at most 5."""
    outcomes = train(Downpour(RULE, hosting=RANKS, quorum=1), 3, n=26, servers=1)
    assert [len(outcome.losses) for outcome in outcomes] == [18, 6, 6, 6]
