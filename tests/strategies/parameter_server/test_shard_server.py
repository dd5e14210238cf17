"""Tests of the protocol between server ranks and workers, including rank failures."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from anabranch.comm import RankDied, SimulatedCommunicator, SimulatedWorld
from anabranch.comm.costs import Costs, ScheduledFailure, Transfer, ZeroCosts
from anabranch.errors import PeerLost, ReceiveTimeout
from anabranch.objectives import Objective
from anabranch.optim import Rule
from anabranch.strategies import Downpour, EpochReport, FixedEpochs, Hosting, NullJournal, Shard, Task
from anabranch.strategies.parameter_server.client import Client
from anabranch.strategies.parameter_server.messages import FinalHeader, Kind, RequestHeader, Tag
from anabranch.strategies.parameter_server.partition import Partition, Piece, hashed
from anabranch.strategies.parameter_server.shard_server import ShardServer, TaskTracker, Worker
from anabranch.strategies.parameter_server.transport import FINISHED, PushInfo, TaskStatus, WorkerTotals
from anabranch.strategies.parameter_server.update import Add, Descend, Put, ShardStore, Update
from anabranch.strategies.runtime.shard import SERVER_RANK
from anabranch.testing.tasks import Quadratic, TrafficJournal, make_shard, train
from anabranch.types import Batch, Step

P = 6
TOTALS = WorkerTotals(computed=5, pushed=5)
RANKS = Hosting("ranks", 1)


class RecordingTracker(TaskTracker):
    """Tracker that records the pushes, stop requests and failures that the first server sees in one task."""

    def __init__(self) -> None:
        self.used, self.loss, self.stop = 0, 0.0, 0
        self.dead: list[Worker] = []

    def status(self) -> TaskStatus:
        return TaskStatus(self.used, self.stop, len(self.dead))

    def record_push(self, examples: int, loss: float) -> None:
        self.used, self.loss = self.used + examples, self.loss + loss

    def request_stop(self, stop_code: int) -> None:
        self.stop = self.stop or stop_code

    def record_failure(self, worker: Worker) -> None:
        self.dead.append(worker)

    @property
    def lost(self) -> int:
        return sum(worker.taken - worker.applied for worker in self.dead)


class ServerRun:
    """Simulated run of `servers` servers and one worker per program, which keeps the final state of the servers."""

    def __init__(
        self,
        *programs: Callable[[SimulatedCommunicator, Client], object],
        servers: int = 1,
        update: Update | None = None,
        seconds: float = 0.0,
        shards: Partition | None = None,
        costs: Costs | None = None,
    ) -> None:
        self.ledger, self.shards = RecordingTracker(), shards or hashed(P, servers, 2)  # with 3 servers, one shard each
        self.stores: list[ShardStore] = []
        self.yielded: list[tuple[int, float]] = []
        self.totals: list[WorkerTotals] = []
        self._programs, self._update, self._seconds = programs, update or Add(), seconds
        self.results = SimulatedWorld(servers + len(programs), costs).run(self._program)[servers:]

    def _program(self, comm: SimulatedCommunicator) -> object:
        if comm.rank >= self.shards.owners:
            return self._programs[comm.rank - self.shards.owners](comm, Client(comm, self.shards))
        owned = self.shards.owned_by(comm.rank)
        store = ShardStore(owned, torch.zeros(P), self._update, lambda update, part: update.rule.build(part))
        self.stores.append(store)
        workers = {rank: Worker(rank - self.shards.owners) for rank in range(self.shards.owners, comm.size)}
        tracker = self.ledger if comm.rank == 0 else TaskTracker()
        server = ShardServer(
            comm,
            self.shards,
            store,
            workers,
            len(workers),
            tracker,
            lambda _: comm.elapse(self._seconds),
            lambda _: None,
        )
        for done in server.serve():
            self.yielded.append(done)
        if comm.rank == 0:
            server.notify_servers(Kind.CLOSE, 0)
            self.totals = list(server.worker_totals.values())
        server.send_final_results(FinalHeader(FINISHED, 2), [0.5, 0.25])
        return None


def fetch(client: Client, taken: int = 0) -> tuple[Tensor, list[int]]:
    out = torch.full((P,), 99.0)
    fetching = client.start_fetch(out, taken)
    fetching.wait()
    return out, list(fetching.versions)


def push(client: Client, x: float, versions: list[int], examples: int = 5, loss: float = 1.5) -> None:
    client.start_push(torch.full((P,), x), versions, PushInfo(examples, loss)).wait()


def finish(client: Client) -> tuple[FinalHeader, list[float], Tensor]:
    out = torch.full((P,), 99.0)
    return *client.finish_task(TOTALS, out), out


def push_once(comm: SimulatedCommunicator, client: Client) -> tuple[FinalHeader, list[float], Tensor]:
    """Fetch, push once and finish."""
    comm.elapse(3)
    _, versions = fetch(client, 5)
    push(client, 1.0, versions)
    return finish(client)


@pytest.mark.parametrize("servers", [1, 2, 3, 5])
def test_staleness_counts_other_workers_pushes_between_fetch_and_push(servers: int) -> None:
    """There are three shards, so each push counts three times.

    worker 0   fetch (0) at 0 s   push 1 at 1 s, stale by 0                      fetch (2), push 4 at 4 s, stale by 0
    worker 1   fetch (0) at 0 s                   push 2 at 2 s, stale by 1
    """

    def first(comm: SimulatedCommunicator, client: Client) -> object:
        seen = [fetch(client)]
        comm.elapse(1)
        push(client, 1.0, seen[0][1])
        comm.elapse(3)
        seen.append(fetch(client))
        push(client, 4.0, seen[1][1])
        return [(w.tolist(), versions) for w, versions in seen], finish(client)

    def second(comm: SimulatedCommunicator, client: Client) -> object:
        _, versions = fetch(client)
        comm.elapse(2)
        push(client, 2.0, versions)
        return versions, finish(client)

    run = ServerRun(first, second, servers=servers)
    results: list[Any] = run.results
    (seen, ended), (versions, other) = results
    assert seen == [([0] * P, [0] * 3), ([3] * P, [2] * 3)]
    assert versions == [0] * 3
    for final, errors, w in (ended, other):
        assert (final, errors, w.tolist()) == (FinalHeader(FINISHED, 2), [0.5, 0.25], [7] * P)
    assert sum((store.staleness for store in run.stores), Counter()) == Counter({0: 6, 1: 3})
    assert (run.yielded, run.ledger.used, run.ledger.loss) == ([(5, 1.5)] * 3, 15, 4.5)
    assert run.totals == [TOTALS] * 2
    assert run.ledger.dead == []


@pytest.mark.parametrize(
    ("update", "expected"),
    [(Add(), 3.0), (Put(), 2.0), (Descend(Rule("sgd", 0.5, momentum=0.5)), -0.5 * (1 + (0.5 + 2)))],
    ids=["add", "put", "momentum"],
)
def test_server_applies_additive_overwriting_and_momentum_updates(update: Update, expected: float) -> None:
    def program(comm: SimulatedCommunicator, client: Client) -> Tensor:
        for x in (1.0, 2.0):
            push(client, x, fetch(client)[1])
        return finish(client)[2]

    (w,) = ServerRun(program, servers=3, update=update).results
    assert isinstance(w, Tensor)
    assert w.tolist() == [expected] * P


def test_worker_sees_its_own_pushed_examples_in_the_progress_count_without_fetching() -> None:
    """The first worker counts its own examples immediately, and the other worker's after the next fetch."""

    def first(comm: SimulatedCommunicator, client: Client) -> list[TaskStatus]:
        status = []
        _, versions = fetch(client)
        push(client, 1.0, versions)
        status.append(client.status)
        comm.elapse(2)
        fetch(client)
        status.append(client.status)
        comm.elapse(2)
        pending = client.start_fetch(torch.zeros(P), 0)
        push(client, 1.0, versions, examples=7)
        pending.wait()  # it was answered before the push came
        status.append(client.status)
        finish(client)
        return status

    def second(comm: SimulatedCommunicator, client: Client) -> None:
        comm.elapse(1)
        push(client, 1.0, fetch(client)[1], examples=3)
        comm.elapse(2)
        client.request_stop(130)
        fetch(client)
        finish(client)

    status, _ = ServerRun(first, second).results
    assert status == [TaskStatus(5), TaskStatus(8), TaskStatus(15, 130)]


def test_worker_that_only_pushes_still_learns_of_progress_and_stop_requests() -> None:
    """A push exchanges the status only if no fetch preceded it, so this starts with the second push."""

    def seldom(comm: SimulatedCommunicator, client: Client) -> list[TaskStatus]:
        status = []
        _, versions = fetch(client)
        comm.elapse(2)
        for _ in range(2):
            push(client, 1.0, versions)
            status.append(client.status)
        client.request_stop(130)
        push(client, 1.0, versions)
        status.append(client.status)
        finish(client)
        return status

    def often(comm: SimulatedCommunicator, client: Client) -> TaskStatus:
        push(client, 1.0, fetch(client)[1], examples=3)
        comm.elapse(4)
        fetch(client)
        finish(client)
        return client.status

    status, other = ServerRun(seldom, often).results
    assert status == [TaskStatus(5), TaskStatus(13), TaskStatus(18, 130)]
    assert other == TaskStatus(18, 130)


def test_older_server_reply_does_not_overwrite_newer_status() -> None:
    def program(comm: SimulatedCommunicator, client: Client) -> list[TaskStatus]:
        pushing = client.start_push(torch.ones(P), [0] * 3, PushInfo(5, 1.0))
        client.request_stop(130)
        fetch(client)
        status = [client.status]
        pushing.wait()
        status.append(client.status)
        finish(client)
        return status

    (status,) = ServerRun(program).results
    assert status == [TaskStatus(5, 130)] * 2


class Sized(ZeroCosts):
    """Cost model in which a message takes one second per byte."""

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        return Transfer(now, now + size)


class Late(ZeroCosts):
    """Cost model that delays by 10 s the first message that rank 1 sends at or after 1 s."""

    def __init__(self) -> None:
        self._used = False

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        late = source == 1 and now >= 1 and not self._used
        self._used = self._used or late
        return Transfer(now, now + 10 * late)


def push_ramp(comm: SimulatedCommunicator, client: Client) -> tuple[Tensor, Tensor]:
    """Push 1, 2, 3, ..., and return the weights from a fetch and from the end of the task."""
    comm.elapse(1)
    client.start_push(torch.arange(1.0, P + 1), [0, 0, 0], PushInfo(5, 1.5)).wait()
    return fetch(client)[0], finish(client)[2]


@pytest.mark.parametrize("costs", [ZeroCosts, Sized, Late])
def test_shard_messages_to_one_server_arrive_in_order(costs: Callable[[], Costs]) -> None:
    """This includes the shorter last shard, because MPI keeps the messages between two ranks in order."""
    shards = Partition((Piece(0, 3, 0, 0, 0), Piece(3, 5, 0, 3, 1), Piece(5, P, 0, 5, 2)), 1)
    for layout in (shards, hashed(P, 1, 2)):
        results: list[Any] = ServerRun(push_ramp, shards=layout, costs=costs()).results
        ((fetched, final),) = results
        assert fetched.tolist() == final.tolist() == [1, 2, 3, 4, 5, 6]


def test_push_does_not_overtake_earlier_fetch_request() -> None:
    """Otherwise its examples would count twice: as applied, and as not yet acknowledged."""

    def program(comm: SimulatedCommunicator, client: Client) -> TaskStatus:
        comm.elapse(1)
        pending = client.start_fetch(torch.zeros(P), 0)
        push(client, 1.0, [0], examples=7)
        pending.wait()
        finish(client)
        return client.status

    assert ServerRun(program, shards=hashed(P, 1, P), costs=Late()).results == [TaskStatus(7)]


def fail_after_push_header(comm: SimulatedCommunicator, client: Client) -> None:
    """Fail after sending a push's header, but not its payload."""
    fetch(client, 5)
    comm.elapse(1)
    client.send_header(0, RequestHeader(Kind.PUSH, 0, 0, 5, 1.5, taken=5)).wait()
    raise RankDied


def fail_after_first_shard(comm: SimulatedCommunicator, client: Client) -> None:
    """Fail after pushing the first shard and the second shard's header. The examples count with the first shard."""
    fetch(client, 5)
    client.send_header(0, RequestHeader(Kind.PUSH, 0, 0, 5, 1.5, taken=5)).wait()
    comm.send(torch.ones(2), 0, Tag.PAYLOAD)
    client.send_header(client.shards.pieces[1].owner, RequestHeader(Kind.PUSH, 1)).wait()
    raise RankDied


def fail_before_reply(comm: SimulatedCommunicator, client: Client) -> None:
    """Push, request a fetch, and fail before receiving the reply."""
    _, versions = fetch(client, 5)
    push(client, 1.0, versions)
    comm.elapse(1)
    client.send_header(0, RequestHeader(Kind.FETCH, 0, taken=12)).wait()
    raise RankDied


def fail_after_fetch_request(comm: SimulatedCommunicator, client: Client) -> None:
    """Request a fetch, and fail before the request reaches the server."""
    fetch(client, 5)
    client.start_fetch(torch.zeros(P), 12)
    raise RankDied


def fail_immediately(comm: SimulatedCommunicator, client: Client) -> None:
    """Fail before sending any message."""
    raise RankDied


def fail_before_finish(comm: SimulatedCommunicator, client: Client) -> None:
    """Push all examples, and fail without finishing the task."""
    push(client, 1.0, fetch(client, 5)[1])
    raise RankDied


def fail_during_finish(comm: SimulatedCommunicator, client: Client) -> None:
    """Send the FINISH header, and fail before sending the worker's totals."""
    push(client, 1.0, fetch(client, 5)[1])
    client.send_header(0, RequestHeader(Kind.FINISH, taken=5)).wait()
    raise RankDied


FAILURES: list[tuple[Any, list[float], int]] = [  # failing worker, its effect on the weights, lost examples
    (fail_after_push_header, [0.0] * P, 5),
    (fail_after_first_shard, [1.0] * 2 + [0.0] * 4, 0),
    (fail_before_reply, [1.0] * P, 7),
    (fail_after_fetch_request, [0.0] * P, 12),
    (fail_immediately, [0.0] * P, 0),
    (fail_before_finish, [1.0] * P, 0),
    (fail_during_finish, [1.0] * P, 0),
]


@pytest.mark.parametrize("servers", [1, 3])
@pytest.mark.parametrize(("dying", "expected", "lost"), FAILURES, ids=lambda value: getattr(value, "__name__", ""))
def test_worker_failure_at_any_protocol_step_does_not_affect_other_workers(
    dying: Any, expected: list[float], lost: int, servers: int
) -> None:
    run = ServerRun(push_once, dying, push_once, servers=servers)
    assert [worker.number for worker in run.ledger.dead] == [1]
    assert run.ledger.lost == lost
    assert run.totals == [TOTALS] * 2
    for result in (run.results[0], run.results[2]):
        assert isinstance(result, tuple)
        assert result[0] == FinalHeader(FINISHED, 2)
        assert result[2].tolist() == [2 + value for value in expected]


def test_worker_that_fails_after_finishing_is_not_counted_as_failed() -> None:
    """Its work is complete and counted. The server must not block on sending it the final weights."""

    def leaves(comm: SimulatedCommunicator, client: Client) -> None:
        push(client, 1.0, fetch(client, 5)[1])
        client.send_header(0, RequestHeader(Kind.FINISH, taken=5)).wait()
        comm.send(TOTALS.to_tensor(), 0, Tag.PAYLOAD)
        raise RankDied

    run = ServerRun(leaves, push_once)
    assert run.ledger.dead == []
    assert run.totals == [TOTALS] * 2
    assert run.results[1][2].tolist() == [2.0] * P  # type: ignore[index]


def test_servers_finish_when_all_workers_fail() -> None:
    run = ServerRun(fail_after_push_header, fail_after_fetch_request, fail_immediately, servers=3)
    assert sorted(worker.number for worker in run.ledger.dead) == [0, 1, 2]
    assert run.ledger.lost == 17
    assert run.totals == []


def test_get_failed_workers_returns_workers_that_have_failed_so_far() -> None:
    def asks(comm: SimulatedCommunicator, client: Client) -> object:
        before = client.get_failed_workers(4)
        comm.elapse(5)
        after = client.get_failed_workers(4)
        finish(client)
        return before, after

    def dies_late(comm: SimulatedCommunicator, client: Client) -> None:
        comm.elapse(3)
        raise RankDied

    def ends_early(comm: SimulatedCommunicator, client: Client) -> None:
        finish(client)

    assert ServerRun(dies_late, asks, ends_early, dies_late).results[1] == (frozenset(), {0, 3})


def receive_without_replying(comm: SimulatedCommunicator) -> None:
    """Act as a server that receives requests but never replies, until none arrives for 10 s."""
    header = RequestHeader.new_buffer()
    while True:
        try:
            source = comm.recv(header, None, Tag.REQUEST, timeout=10)
            if RequestHeader.from_tensor(header).kind == Kind.PUSH:
                comm.recv(torch.zeros(2), source, Tag.PAYLOAD)
        except PeerLost:
            continue
        except ReceiveTimeout:
            return


@pytest.mark.parametrize("failing_rank", [0, 1, 2])
@pytest.mark.parametrize("at", [0.0, 2.0], ids=["before", "meanwhile"])
@pytest.mark.parametrize("step", ["fetch", "push", "finish"])
def test_server_failure_raises_peer_lost_error_on_workers(failing_rank: int, at: float, step: str) -> None:
    """The workers start to fetch, push or finish at 1 s."""
    lost_ranks: list[frozenset[int]] = []

    def program(comm: SimulatedCommunicator) -> None:
        if comm.rank == failing_rank:
            comm.elapse(at)
            raise RankDied
        if comm.rank < 3:
            receive_without_replying(comm)
            return
        client = Client(comm, hashed(P, 3, 2))
        comm.elapse(1)
        try:
            if step == "fetch":
                fetch(client)
            elif step == "push":
                push(client, 1.0, [0] * 3)
            else:
                finish(client)
        except PeerLost as lost:
            lost_ranks.append(lost.ranks)

    SimulatedWorld(5).run(program)
    assert lost_ranks == [{failing_rank}] * 2


@pytest.mark.parametrize("failing_rank", [0, 1])
def test_server_failure_aborts_training_with_peer_lost_error(failing_rank: int) -> None:
    with pytest.raises(PeerLost) as caught:
        run_downpour([1.0, 1.0], {failing_rank: 3.5}, Downpour(hosting=Hosting("ranks", 2)))
    assert caught.value.ranks == {failing_rank}


def test_frequently_pushing_worker_does_not_starve_others() -> None:
    """Updating three shards takes 3 s, and the busy worker's next push arrives before the last one is applied."""

    def busy(comm: SimulatedCommunicator, client: Client) -> None:
        for _ in range(100):
            push(client, 1.0, [0] * 3)
        finish(client)

    def quiet(comm: SimulatedCommunicator, client: Client) -> list[tuple[float, list[int]]]:
        seen = []
        comm.elapse(0.5)
        for _ in range(10):
            _, versions = fetch(client)
            seen.append((comm.clock(), versions))
        finish(client)
        return seen

    _, seen = ServerRun(busy, quiet, seconds=1.0).results
    assert isinstance(seen, list)
    waits = [after - before for (before, _), (after, _) in zip([(0.5, None), *seen], seen, strict=False)]
    assert max(waits) <= 6
    assert all(sum(versions) <= clock for clock, versions in seen)  # at most one update a second
    assert sum(seen[-1][1]) <= 60 < 300


class Clocked(Quadratic):
    """Quadratic objective whose gradient takes `seconds` of simulated time."""

    def __init__(self, comm: SimulatedCommunicator, seconds: float) -> None:
        super().__init__()
        self._comm, self._seconds = comm, seconds

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        self._comm.elapse(self._seconds)
        return super().gradient(batch)


def run_downpour(
    seconds: list[float], stops: dict[int, float], strategy: Downpour, epochs: int = 3, costs: Costs | None = None
) -> tuple[TrafficJournal, list[Tensor | None]]:
    """Train workers whose steps take `seconds`. Ranks fail at the times in `stops`, which is detected 10 ms later."""
    record, servers = TrafficJournal(), strategy.hosting.servers

    def program(comm: SimulatedCommunicator) -> Tensor:
        worker = comm.rank - servers
        task = Task(
            Clocked(comm, seconds[worker] if worker >= 0 else 0.0),
            make_shard(max(worker, SERVER_RANK), len(seconds)),
            FixedEpochs(epochs),
            monitor=record if comm.rank == 0 else None,
        )
        for _ in strategy.run(task, comm):
            pass
        return task.objective.weights.clone()

    failures = {rank: ScheduledFailure(at, at + 0.01) for rank, at in stops.items()}
    return record, [*SimulatedWorld(servers + len(seconds), costs, failures=failures).run(program)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stops", "n_push", "applied", "lost"),
    [
        (2.5, 1, 10, 5),  # in its third step
        (2.5, 3, 5, 10),  # the first batch was pushed, the next three would have been after the fourth
        (0.5, 1, 0, 5),
        (3.5, 3, 5, 15),
        (4.5, 3, 20, 5),
    ],
)
def test_unpushed_examples_of_failed_worker_are_counted_as_lost(
    stops: float, n_push: int, applied: int, lost: int
) -> None:
    """Worker 1 takes one step of five examples per second. Its pushed examples are applied, and the rest are lost."""
    record, _ = run_downpour([0.01, 1.0], {2: stops}, Downpour(n_push=n_push, hosting=RANKS), epochs=100)
    used = record.traffic["examples"]
    assert record.traffic["dead_workers"] == [1]
    assert used["lost"] == lost
    assert used["computed"] == used["applied"] + lost
    assert used["pushed"] == used["applied"] >= applied


@pytest.mark.parametrize("servers", [1, 2])
def test_failure_of_all_workers_raises_an_error_that_suggests_resuming(servers: int) -> None:
    stops = {servers: 1.5, servers + 1: 2.5, servers + 2: 3.5}
    with pytest.raises(PeerLost, match=r"All workers have failed during training.* Restart with --resume") as caught:
        run_downpour([1.0] * 3, stops, Downpour(hosting=Hosting("ranks", servers)), epochs=50)
    assert caught.value.ranks == set(stops)


def test_other_workers_start_when_warm_start_worker_fails() -> None:
    """The warm-start worker fails 3.5 s into its epoch. The others start once they learn of the failure."""
    record, weights = run_downpour([1.0] * 3, {1: 3.5}, Downpour(warm_start=1.0, hosting=RANKS))
    assert record.traffic["dead_workers"] == [0]
    assert record.traffic["examples"]["lost"] == 5
    assert weights[1] is None
    assert sum(w is not None for w in weights) == 3


def test_no_examples_are_lost_when_an_idle_worker_fails_during_warm_start() -> None:
    record, _ = run_downpour([1.0] * 3, {2: 3.5}, Downpour(warm_start=1.0, hosting=RANKS))
    assert record.traffic["dead_workers"] == [1]
    assert record.traffic["examples"]["lost"] == 0


def test_worker_failure_detected_while_sending_reply_is_recorded() -> None:
    """One worker fails with a reply in flight while the server is busy. The server next replies to the other."""

    def dies(comm: SimulatedCommunicator, client: Client) -> None:
        client.start_fetch(torch.zeros(P), 5)
        comm.elapse(0.5)
        raise RankDied

    def lives(comm: SimulatedCommunicator, client: Client) -> list[int]:
        comm.elapse(0.1)
        client.start_push(torch.ones(P), [0, 0, 0], PushInfo(5, 1.0))  # the server is busy with it until 3.1
        asked = client.start_fetch(torch.zeros(P), 5)
        asked.wait()
        finish(client)
        return list(asked.versions)

    done = ServerRun(dies, lives, seconds=1.0)
    assert done.results == [None, [1, 1, 1]]
    assert [worker.number for worker in done.ledger.dead] == [0]
    assert done.ledger.lost == 5


def test_in_flight_push_of_worker_marked_as_failed_is_discarded() -> None:
    """One worker fails while the server is busy. Its push arrives after the other worker's fetch request."""

    def dies(comm: SimulatedCommunicator, client: Client) -> None:
        client.start_fetch(torch.zeros(P), 5)
        comm.elapse(0.2)
        client.start_push(torch.ones(P), [0, 0, 0], PushInfo(5, 1.0))
        comm.elapse(0.3)
        raise RankDied

    def lives(comm: SimulatedCommunicator, client: Client) -> list[int]:
        comm.elapse(0.1)
        client.start_push(torch.ones(P), [0, 0, 0], PushInfo(5, 1.0))
        client.start_fetch(torch.zeros(P), 5).wait()
        return [int(w) for w in finish(client)[2]]

    done = ServerRun(dies, lives, seconds=1.0)
    assert done.results == [None, [1] * P]
    assert (done.ledger.used, done.ledger.lost) == (5, 5)


@pytest.mark.parametrize("n_fetch", [4, 10])
@pytest.mark.parametrize("overlap", [False, True])
def test_no_examples_are_reported_lost_if_a_worker_fails_after_pushing_them(n_fetch: int, overlap: bool) -> None:
    """The worker takes one step and one push per second, but announces the examples it started only when fetching.

    Its last fetch is before its fifth step, or before its first. The server never learns of its eighth step.
    """
    strategy = Downpour(n_fetch=n_fetch, overlap=overlap, hosting=RANKS)
    record, _ = run_downpour([0.1, 1.0], {2: 7.5}, strategy, epochs=10)
    used = record.traffic["examples"]
    assert record.traffic["dead_workers"] == [1]
    assert used["lost"] == 0
    assert used["computed"] == used["applied"] >= 600


@pytest.mark.parametrize("overlap", [False, True])
def test_workers_stop_after_the_last_epoch_even_if_they_fetch_only_once(overlap: bool) -> None:
    """Three equal workers share three epochs of 60 examples. Each learns of the end with its next push."""
    strategy = Downpour(n_fetch=10**6, overlap=overlap, hosting=RANKS)
    record, _ = run_downpour([1.0] * 3, {}, strategy, epochs=3)
    batch, workers = 5, 3
    assert 180 <= record.traffic["examples"]["computed"] <= 180 + workers * batch * (1 + overlap)


@pytest.mark.parametrize("hosting", [RANKS, Hosting()], ids=str)
def test_single_worker_with_overlapped_communication_has_staleness_one(hosting: Hosting) -> None:
    """A gradient's parameters were requested before the previous push. The first two gradients share parameters."""
    record, _ = run_downpour([1.0], {}, Downpour(overlap=True, hosting=hosting))
    assert record.traffic["staleness"] == {"0": 1, "1": 35}


def test_staleness_with_overlapped_communication_counts_pushes_since_the_fetch() -> None:
    """Four workers push in turn every second, so seven pushes lie between a gradient's fetch and its push."""
    record, _ = run_downpour([1.0] * 4, {}, Downpour(overlap=True, hosting=RANKS))
    assert record.traffic["staleness"] == {**{str(age): 1 for age in range(7)}, "7": 35}


@pytest.mark.parametrize("dies", [3.37, 8.37, 14.37])
def test_querying_failed_workers_works_while_fetch_is_in_flight(dies: float) -> None:
    """A message takes more than half a step, so the query is sent while a fetch is being answered."""

    class Slow(ZeroCosts):
        def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
            return Transfer(now, now + 0.7)

    strategy = Downpour(overlap=True, hosting=Hosting("ranks", 1, reassign=True))
    record, results = run_downpour([1.0] * 3, {2: dies}, strategy, epochs=10, costs=Slow())
    assert record.traffic["dead_workers"] == [1]
    assert [result is None for result in results] == [False, False, True, False]


def test_learning_rate_stays_at_last_epochs_value_after_schedule_ends() -> None:
    """A rate that decays linearly over three epochs is a third of its initial value in the last one."""
    task = Task(Quadratic(), make_shard(0, 1), FixedEpochs(3))
    optimizer = task.optimizer(Rule("sgd", 0.3, schedule="linear", epochs=3), torch.zeros(1))
    rates = []
    for epoch in range(5):
        task.advance(epoch)
        rates.append(optimizer.learning_rate)
    assert rates == pytest.approx([0.3, 0.2, 0.1, 0.1, 0.1])


class RecordingTask(Task):
    """Task that records the epochs to which its learning rate schedule is advanced."""

    def __init__(self, objective: Objective, part: Shard, stopping: FixedEpochs) -> None:
        self.advanced_to: list[int] = []
        super().__init__(objective, part, stopping)

    def advance(self, epoch: int) -> None:
        super().advance(epoch)
        self.advanced_to.append(epoch)


def test_one_push_that_covers_two_epochs_advances_every_server_by_two_epochs() -> None:
    """A push of 24 batches of five completes two epochs of 60 examples, so every shard's schedule advances by two."""
    strategy = Downpour(Rule("sgd", 0.1), n_fetch=24, n_push=24, hosting=Hosting("ranks", 2))

    def program(comm: SimulatedCommunicator) -> list[int]:
        task = RecordingTask(Quadratic(), make_shard(comm.rank - 2, 1), FixedEpochs(6))
        for _ in strategy.run(task, comm):
            pass
        return task.advanced_to

    assert SimulatedWorld(3).run(program)[:2] == [[0, 2, 4, 6]] * 2


class EventJournal(NullJournal):
    """Journal that records the epoch of each step, and each epoch's end with the step count."""

    def __init__(self) -> None:
        self.events: list[object] = []

    def on_step(self, step: Step) -> None:
        self.events.append(step.epoch)

    def on_epoch(self, report: EpochReport) -> None:
        self.events.append(("end", report.epoch, report.steps))


@pytest.mark.parametrize("servers", [1, 2])
def test_push_that_completes_an_epoch_is_counted_in_that_epoch(servers: int) -> None:
    journal, hosting = EventJournal(), Hosting("ranks", servers)
    train(Downpour(hosting=hosting), 1, journals=[journal, *[NullJournal()] * servers], servers=servers)
    assert journal.events == [*[0] * 12, ("end", 0, 12), *[1] * 12, ("end", 1, 24), *[2] * 12, ("end", 2, 36)]
