"""The simulator's scheduler: the order in which ranks run, and how their virtual clocks advance."""

from collections.abc import Sequence

import pytest
import torch

from anabranch.comm import CollectiveCost, SimulatedCommunicator, SimulatedWorld, Transfer
from anabranch.errors import UsageError

Trace = list[tuple[float, int]]


def run_and_trace(seconds: Sequence[Sequence[float]]) -> Trace:
    """Return (time, rank) for each step, where `seconds[r]` holds the step durations of rank r."""
    trace: Trace = []

    def program(comm: SimulatedCommunicator) -> None:
        for each in seconds[comm.rank]:
            trace.append((comm.clock(), comm.rank))
            comm.elapse(each)

    SimulatedWorld(len(seconds)).run(program)
    return trace


def test_scheduler_orders_ranks_by_simulated_time_and_then_by_rank_number() -> None:
    assert run_and_trace([[3, 3], [1, 1, 1], [2, 2]]) == [(0, 0), (0, 1), (0, 2), (1, 1), (2, 1), (2, 2), (3, 0)]


def test_scheduler_alternates_between_ranks_at_the_same_simulated_time() -> None:
    assert run_and_trace([[0, 0, 0], [0, 0, 0]]) == [(0, 0), (0, 1)] * 3


def test_polling_rank_does_not_starve_other_ranks() -> None:
    def program(comm: SimulatedCommunicator) -> int:
        with comm.window(torch.zeros(1, dtype=torch.int64)) as window:
            polls = 0
            if comm.rank == 1:
                window.fetch_add(0, 0, 1)
            while comm.rank == 0 and window.fetch_add(0, 0, 0) == 0:
                polls += 1
            comm.barrier()
        return polls

    assert SimulatedWorld(2).run(program)[0] <= 2


def test_collective_advances_all_clocks_to_the_slowest_rank() -> None:
    def program(comm: SimulatedCommunicator) -> float:
        comm.elapse(2.0**comm.rank)
        comm.allreduce(torch.ones(1))
        return comm.clock()

    assert SimulatedWorld(4).run(program) == [8.0] * 4


def test_simulated_ranks_continue_in_rank_order_after_a_barrier() -> None:
    order: list[int] = []

    def program(comm: SimulatedCommunicator) -> None:
        comm.elapse(4.0 - comm.rank)
        comm.barrier()
        order.append(comm.rank)

    SimulatedWorld(4).run(program)
    assert order == [0, 1, 2, 3]


def test_blocking_send_and_recv_synchronize_the_clocks_of_sender_and_receiver() -> None:
    def program(comm: SimulatedCommunicator) -> list[float]:
        x, clocks = torch.zeros(1), []
        if comm.rank == 0:
            comm.elapse(5)
            comm.send(x, 1)  # rank 1 has been waiting since 0 s
            clocks.append(comm.clock())
            comm.send(x, 1)  # rank 1 computes until 9 s
        else:
            comm.recv(x, 0)
            clocks.append(comm.clock())
            comm.elapse(4)
            comm.recv(x, 0)
        return [*clocks, comm.clock()]

    assert SimulatedWorld(2).run(program) == [[5, 9], [5, 9]]


class SlowLink:
    """A cost model with 1 s of latency and 1 s per byte."""

    def links(self) -> "SlowLink":
        return self

    def collective(self, operation: str, size: int, ranks: Sequence[int], now: float) -> CollectiveCost:
        return CollectiveCost(0.0 if operation == "barrier" else 1.0 + size)

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        return Transfer(now, now + 1.0 + size)

    def same_node(self, one: int, other: int) -> bool:
        return one == other


def test_communication_advances_clocks_according_to_the_cost_model() -> None:
    def program(comm: SimulatedCommunicator) -> list[float]:
        x = torch.zeros(1)
        comm.allreduce(x)  # 5 s
        clocks = [comm.clock()]
        if comm.rank == 0:
            comm.send(x, 1)  # 5 s
        else:
            comm.recv(x)
        clocks.append(comm.clock())
        with comm.window(torch.zeros(2)) as window:  # 9 s
            if comm.rank == 0:
                window.get(1, x)  # 5 s
            clocks.append(comm.clock())
        return clocks

    assert SimulatedWorld(2, SlowLink()).run(program) == [[5, 10, 24], [5, 10, 19]]


def test_simulated_clocks_are_reset_to_zero_for_each_run() -> None:
    world = SimulatedWorld(2)

    def program(comm: SimulatedCommunicator) -> float:
        comm.elapse(1)
        comm.barrier()
        return comm.clock()

    assert world.run(program) == world.run(program) == [1, 1]


def test_simulations_can_be_nested() -> None:
    def program(comm: SimulatedCommunicator) -> list[int]:
        comm.barrier()

        def inner(small: SimulatedCommunicator) -> int:
            small.barrier()
            return small.rank + 10 * comm.rank

        return SimulatedWorld(2).run(inner)

    assert SimulatedWorld(2).run(program) == [[0, 1], [10, 11]]


def test_allreduce_works_on_a_thousand_simulated_ranks() -> None:
    def program(comm: SimulatedCommunicator) -> float:
        x = torch.ones(4)
        comm.allreduce(x)
        comm.elapse(comm.rank)
        comm.allreduce(x)
        return x[0].item()

    assert set(SimulatedWorld(1000).run(program)) == {1e6}


@pytest.mark.parametrize("seconds", [-1.0, float("nan"), float("inf")])
def test_advancing_the_clock_rejects_negative_and_non_finite_durations(seconds: float) -> None:
    with pytest.raises(UsageError, match=f"non-negative duration, but got {seconds} seconds"):
        SimulatedWorld(1).run(lambda comm: comm.elapse(seconds))


def test_simulating_zero_ranks_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="Cannot simulate 0 ranks"):
        SimulatedWorld(0)
