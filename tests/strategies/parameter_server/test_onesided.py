"""Tests of the parameter server that uses one-sided MPI windows instead of server ranks."""

from collections import Counter

import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.comm.costs import Transfer, ZeroCosts
from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.strategies.parameter_server.onesided import OneSided, open_windows
from anabranch.strategies.parameter_server.partition import contiguous, hashed
from anabranch.strategies.parameter_server.transport import PushInfo, TaskStatus
from anabranch.strategies.parameter_server.update import Add, Descend, Put, Update

P = 7
ADAGRAD, PLAIN = Descend(Rule("adagrad", 0.1)), Descend(Rule("sgd", 1.0))


class SlowOperation(ZeroCosts):
    """Cost model in which one window operation takes `seconds[rank]` for the calling rank."""

    def __init__(self, operation: str, *seconds: float) -> None:
        self.operation, self.seconds = operation, seconds

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        return Transfer(now, now + (self.seconds[source] if operation == self.operation else 0.0))

    def same_node(self, one: int, other: int) -> bool:
        return False


def fetch(transport: OneSided) -> tuple[Tensor, list[int]]:
    out = torch.zeros(P)
    fetching = transport.start_fetch(out, 0)
    fetching.wait()
    return out, list(fetching.versions)


def push(transport: OneSided, x: float | Tensor, versions: list[int], info: PushInfo | None = None) -> None:
    transport.start_push(
        x.clone() if isinstance(x, Tensor) else torch.full((P,), x), versions, info or PushInfo()
    ).wait()


def final_state(comm: SimulatedCommunicator, transport: OneSided) -> tuple[Tensor, Tensor]:
    comm.barrier()
    weights, squares = torch.zeros(P), torch.zeros(P)
    transport.snapshot(weights, squares)
    comm.barrier()
    return weights, squares


@pytest.mark.parametrize("ranks", [1, 3, 9])
def test_adagrad_on_sharded_windows_matches_serial_adagrad(ranks: int) -> None:
    """Only the last rank pushes, to all owners. The sums of squares start at nonzero values."""
    rng = torch.Generator().manual_seed(1)
    start, before = torch.randn(P, generator=rng), torch.rand(P, generator=rng)
    gradients = [torch.randn(P, generator=rng) for _ in range(20)]

    def program(comm: SimulatedCommunicator) -> tuple[Tensor, Tensor]:
        with open_windows(comm, hashed(P, ranks, 2), ADAGRAD, start, before, 10, 99, (0, 0.0)) as transport:
            if comm.rank == ranks - 1:
                for g in gradients:
                    push(transport, g, fetch(transport)[1])
            return final_state(comm, transport)

    weights, squares = start.clone(), before.clone()
    for g in gradients:
        squares += g * g
        weights -= 0.1 * g / (squares.sqrt() + 1e-10)
    for actual, sums in SimulatedWorld(ranks).run(program):
        assert torch.equal(sums, squares)
        torch.testing.assert_close(actual, weights, rtol=3e-7, atol=3e-7)


def test_adagrad_accumulates_squared_gradients_from_both_ranks() -> None:
    """Gradients of 3 and then 4 give sums of 9 and 25, so the steps are 1 and 0.8 times the learning rate."""

    def program(comm: SimulatedCommunicator) -> tuple[Tensor, Tensor]:
        with open_windows(
            comm, contiguous(P, 2), ADAGRAD, torch.zeros(P), torch.zeros(P), 10, 99, (0, 0.0)
        ) as transport:
            _, versions = fetch(transport)
            comm.elapse(1.0 + comm.rank)
            push(transport, 3.0 + comm.rank, versions)
            return final_state(comm, transport)

    for weights, squares in SimulatedWorld(2).run(program):
        assert squares.tolist() == [25] * P
        assert weights.tolist() == pytest.approx([-0.1 * (3 / 3 + 4 / 5)] * P, rel=1e-6)


@pytest.mark.parametrize(("update", "total"), [(PLAIN, -100), (Add(), 100)], ids=["sgd", "add"])
@pytest.mark.parametrize("costs", [None, SlowOperation("accumulate", 0.5, 1, 2, 3)], ids=["free", "slow"])
def test_concurrent_pushes_are_all_applied(update: Update, total: int, costs: SlowOperation | None) -> None:
    """Four ranks push ones 25 times."""

    def program(comm: SimulatedCommunicator) -> tuple[Tensor, tuple[int, float], int]:
        with open_windows(comm, contiguous(P, 4), update, torch.zeros(P), None, 10, 99, (7, 0.5)) as transport:
            for _ in range(25):
                push(transport, 1.0, fetch(transport)[1], PushInfo(2, 0.25))
            weights, _ = final_state(comm, transport)
            return weights, transport.read_totals(), transport.staleness.total()

    for weights, used, counted in SimulatedWorld(4, costs).run(program):
        assert weights.tolist() == [total] * P
        assert used == (7 + 4 * 25 * 2, 0.5 + 4 * 25 * 0.25)
        assert counted == 25 * 4  # pushes, of four shards each


@pytest.mark.parametrize(
    ("seconds", "expected"), [((0.0, 0.0), 11.0), ((5.0, 1.0), 1.0)], ids=["in order", "overtaken"]
)
def test_last_write_to_finish_wins_when_two_ranks_overwrite_the_weights(
    seconds: tuple[float, float], expected: float
) -> None:
    """Rank 0 starts to put 1 at 0 s, and rank 1 starts to put 11 at 1 s. A slow put takes effect when it ends."""

    def program(comm: SimulatedCommunicator) -> tuple[Tensor, Tensor]:
        with open_windows(comm, contiguous(P, 1), Put(), torch.zeros(P), None, 10, 99, (0, 0.0)) as transport:
            w, versions = fetch(transport)
            comm.elapse(comm.rank)
            push(transport, w + 1 + 10 * comm.rank, versions)
            return final_state(comm, transport)

    for weights, _ in SimulatedWorld(2, SlowOperation("put", *seconds)).run(program):
        assert weights.tolist() == [expected] * P


def test_staleness_counts_other_workers_pushes_between_fetch_and_push() -> None:
    """Time runs from left to right. There are two shards, so each push counts twice.

    rank 0   fetch (0)   push, stale by 0               fetch (2)   push, stale by 1
    rank 1   fetch (0)         push, stale by 1   fetch (2)   push, stale by 0
    """

    def program(comm: SimulatedCommunicator) -> tuple[list[list[int]], Counter[int]]:
        versions = []
        with open_windows(comm, contiguous(P, 2), PLAIN, torch.zeros(P), None, 10, 99, (0, 0.0)) as transport:
            for fetch_at, push_at in ((0, 1), (4, 6)) if comm.rank == 0 else ((0, 2), (3, 5)):
                comm.elapse(fetch_at - comm.clock())
                versions.append(fetch(transport)[1])
                comm.elapse(push_at - comm.clock())
                push(transport, 1.0, versions[-1])
            final_state(comm, transport)
        return versions, transport.staleness

    first, second = SimulatedWorld(2).run(program)
    assert first == ([[0, 0], [2, 2]], Counter({0: 2, 1: 2}))
    assert second == ([[0, 0], [2, 2]], Counter({1: 2, 0: 2}))


def test_fetch_proceeds_in_background_while_rank_computes() -> None:
    """A get takes 8 s. It returns the weights at its end, and the version at its start."""

    def program(comm: SimulatedCommunicator) -> None:
        with open_windows(comm, contiguous(P, 1), PLAIN, torch.zeros(P), None, 10, 99, (0, 0.0)) as transport:
            comm.elapse(2)
            if comm.rank == 1:
                comm.elapse(3)
                push(transport, 1.0, [0])  # at 5 s
            else:
                out = torch.full((P,), 9.0)
                fetching = transport.start_fetch(out, 0)
                assert comm.clock() == 2
                comm.elapse(7.5)
                assert not fetching.done()
                assert out.tolist() == [9] * P
                comm.elapse(0.5)
                assert fetching.done()
                assert out.tolist() == [-1] * P
                assert list(fetching.versions) == [0]
                waiting = transport.start_fetch(out, 0)
                comm.elapse(3)
                assert not waiting.done()
                waiting.wait()
                assert comm.clock() == 18
                assert list(waiting.versions) == [1]

    SimulatedWorld(2, SlowOperation("get", 8, 8)).run(program)


def test_parameter_version_increases_only_after_a_push_completes() -> None:
    """An addition takes 4 s. Rank 1 fetches before and after its end."""

    def program(comm: SimulatedCommunicator) -> list[tuple[float, list[int]]]:
        seen = []
        with open_windows(comm, contiguous(P, 1), PLAIN, torch.zeros(P), None, 10, 99, (0, 0.0)) as transport:
            if comm.rank == 0:
                pushing = transport.start_push(torch.ones(P), [0], PushInfo())
                comm.elapse(3)
                assert not pushing.done()
                assert transport.staleness.total() == 0
                comm.elapse(1)
                assert pushing.done()
                assert pushing.done()  # polled twice, counted once
                pushing.wait()
                assert transport.staleness == Counter({0: 1})
            else:
                for at in (3, 5):
                    comm.elapse(at - comm.clock())
                    w, versions = fetch(transport)
                    seen.append((float(w[0]), versions))
            final_state(comm, transport)
        return seen

    assert SimulatedWorld(2, SlowOperation("accumulate", 4, 4)).run(program)[1] == [(0.0, [0]), (-1.0, [1])]


def test_all_ranks_see_the_total_example_count_and_any_stop_request() -> None:
    def program(comm: SimulatedCommunicator) -> list[TaskStatus]:
        status = []
        with open_windows(comm, contiguous(P, 3), Add(), torch.zeros(P), None, 10, 99, (0, 0.0)) as transport:
            comm.elapse(comm.rank)
            push(transport, 0.0, [0, 0, 0], PushInfo(5, 1.5))
            status.append(transport.status)
            comm.elapse(3)
            if comm.rank == 1:
                transport.request_stop(130)
                transport.request_stop(130)  # repeating the request has no effect
            comm.elapse(3)
            fetch(transport)
            status.append(transport.status)
        return status

    statuses = SimulatedWorld(3).run(program)
    assert statuses == [[TaskStatus(5 * (rank + 1)), TaskStatus(15, 130)] for rank in range(3)]


def test_pushed_gradient_is_applied_with_the_learning_rate_of_the_current_epoch() -> None:
    """Two pushes make an epoch. The rate falls from 1 to 1/2 in the second of two, and stays there for late pushes."""

    def program(comm: SimulatedCommunicator) -> list[float]:
        seen = []
        rule = Rule("sgd", 1.0, schedule="linear", epochs=2)
        with open_windows(comm, contiguous(P, 1), Descend(rule), torch.zeros(P), None, 10, 2, (0, 0.0)) as transport:
            for _ in range(6):
                push(transport, 1.0, fetch(transport)[1], PushInfo(5, 0.0))
                seen.append(float(fetch(transport)[0][0]))
        return seen

    assert SimulatedWorld(1).run(program) == [[-1, -2, -2.5, -3, -3.5, -4]]


def test_opening_windows_with_adam_raises_usage_error() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        with open_windows(comm, contiguous(P, 1), Descend(Rule("adam")), torch.zeros(P), None, 10, 99, (0, 0.0)):
            pass

    with pytest.raises(UsageError, match="optimizer adam requires a server rank"):
        SimulatedWorld(1).run(program)
