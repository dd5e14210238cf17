"""Simulated ranks that fail at a scheduled virtual time, and when the other ranks detect the failure."""

import math
from collections.abc import Callable

import pytest
import torch

from anabranch.comm import ScheduledFailure, SimulatedCommunicator, SimulatedWorld
from anabranch.errors import DeadlockError, PeerLost

OPERATIONS: dict[str, Callable[[SimulatedCommunicator], object]] = {
    "allreduce": lambda comm: comm.allreduce(torch.zeros(1)),
    "barrier": lambda comm: comm.barrier(),
    "send": lambda comm: comm.send(torch.zeros(1), 1),
    "recv": lambda comm: comm.recv(torch.zeros(1), 1),
    "recv from any": lambda comm: comm.recv(torch.zeros(1)),
}


def make_world(size: int, fails_at: float, detected_at: float, rank: int = 1) -> SimulatedWorld:
    return SimulatedWorld(size, failures={rank: ScheduledFailure(fails_at, detected_at)})


@pytest.mark.parametrize("name", OPERATIONS)
@pytest.mark.parametrize("begin", [0.0, 3.5, 9.0], ids=["before failure", "before detection", "after detection"])
def test_communicating_with_a_failed_rank_raises_once_the_failure_is_detected(name: str, begin: float) -> None:
    def program(comm: SimulatedCommunicator) -> float:
        if comm.rank == 1:
            comm.elapse(10)
        comm.elapse(begin)
        with pytest.raises(PeerLost, match="Lost contact with rank 1"):
            OPERATIONS[name](comm)
        return comm.clock()

    assert make_world(3, 3.0, 4.0).run(program) == [max(4.0, begin), None, max(4.0, begin)]


def test_scheduled_failure_interrupts_computation_at_the_exact_time() -> None:
    reached: list[float] = []

    def program(comm: SimulatedCommunicator) -> None:
        for _ in range(4):
            comm.elapse(1.0)
            reached.append(comm.clock())

    simulation = make_world(1, 2.5, 2.5, rank=0)
    assert simulation.run(program) == [None]
    assert reached == [1.0, 2.0]
    assert simulation.ledger.accounts()[0].computing == 2.5


def test_allreduce_fails_if_a_rank_dies_while_waiting_in_it() -> None:
    """Rank 1 enters the allreduce but fails before the last rank arrives, so no rank may get the sum."""

    def program(comm: SimulatedCommunicator) -> float:
        comm.elapse({0: 5.0, 1: 1.0, 2: 1.0}[comm.rank])
        with pytest.raises(PeerLost):
            comm.allreduce(torch.ones(1))
        return comm.clock()

    assert make_world(3, 3.0, 7.0).run(program) == [7.0, None, 7.0]


def test_allreduce_completed_before_a_failure_keeps_its_result() -> None:
    def program(comm: SimulatedCommunicator) -> float:
        x = torch.ones(1)
        comm.allreduce(x)
        comm.elapse(1)
        return x.item()

    assert make_world(3, 0.5, 0.5).run(program) == [3.0, None, 3.0]


def test_surviving_ranks_can_shrink_the_communicator_after_a_failure_is_detected() -> None:
    def program(comm: SimulatedCommunicator) -> tuple[int, float]:
        comm.elapse(1)
        with pytest.raises(PeerLost):
            comm.barrier()
        return comm.shrink().size, comm.clock()

    assert make_world(4, 0.0, 6.0).run(program) == [(3, 6.0), None, (3, 6.0), (3, 6.0)]


def test_rank_failure_that_is_never_detected_is_reported_as_deadlock() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        comm.elapse(2)
        comm.barrier()

    with pytest.raises(DeadlockError, match=r"rank 0 waits for barrier #1 \(1 of 2 arrived\); rank 1 has stopped"):
        make_world(2, 1.0, math.inf).run(program)


def test_simulated_rank_failure_cannot_be_caught_as_an_ordinary_exception() -> None:
    """A killed process runs no exception handlers."""
    survived: list[str] = []

    def program(comm: SimulatedCommunicator) -> None:
        try:
            comm.elapse(5)
        except Exception:
            survived.append("except")

    assert make_world(2, 1.0, 2.0).run(program) == [None, None]
    assert survived == []


def test_failure_scheduled_for_a_nonexistent_rank_has_no_effect() -> None:
    def program(comm: SimulatedCommunicator) -> float:
        comm.elapse(comm.rank)
        comm.barrier()
        return comm.clock()

    assert SimulatedWorld(3, failures={7: ScheduledFailure(0.5, 0.5)}).run(program) == [2.0, 2.0, 2.0]


def test_two_failures_are_reported_in_order_of_detection() -> None:
    def program(comm: SimulatedCommunicator) -> list[list[int]]:
        reported = []
        for _ in range(2):
            try:
                comm.recv(torch.zeros(1))
            except PeerLost as lost:
                reported.append(sorted(lost.ranks))
        return reported

    both = SimulatedWorld(4, failures={1: ScheduledFailure(1.0, 8.0), 2: ScheduledFailure(2.0, 3.0)})

    def receive_on_rank_0(comm: SimulatedCommunicator) -> list[list[int]] | None:
        if comm.rank == 0:
            return program(comm)
        comm.elapse(20)
        return None

    assert both.run(receive_on_rank_0) == [[[2], [1, 2]], None, None, None]


def test_send_raises_when_the_receiver_failed_after_calling_irecv() -> None:
    def program(comm: SimulatedCommunicator) -> float:
        if comm.rank == 1:
            comm.irecv(torch.zeros(1), 0)
            comm.elapse(10)
        comm.elapse(2)
        with pytest.raises(PeerLost):
            comm.isend(torch.ones(1), 1).wait()
        return comm.clock()

    assert make_world(2, 1.0, 5.0).run(program) == [5.0, None]
