"""Simulated ranks that raise an exception or die."""

from collections.abc import Callable

import pytest
import torch

from anabranch.comm import RankDied, SimulatedCommunicator, SimulatedWorld
from anabranch.comm.costs import ScheduledFailure
from anabranch.errors import PeerLost


def test_exception_on_one_rank_stops_the_simulation_and_names_the_rank() -> None:
    ended: list[int] = []

    def program(comm: SimulatedCommunicator) -> None:
        try:
            comm.elapse(comm.rank)
            if comm.rank == 1:
                raise ValueError("broken")
            comm.barrier()
        finally:
            ended.append(comm.rank)

    with pytest.raises(ValueError, match="broken") as caught:
        SimulatedWorld(4).run(program)
    assert caught.value.__notes__ == ["Raised by rank 1 of 4."]
    assert ended == [1, 0, 2, 3]


@pytest.mark.parametrize("kind", [KeyboardInterrupt, SystemExit])
def test_keyboard_interrupt_and_system_exit_stop_the_simulation(kind: type[BaseException]) -> None:
    def program(comm: SimulatedCommunicator) -> None:
        if comm.rank == 1:
            raise kind
        comm.recv(torch.zeros(1))

    with pytest.raises(kind):
        SimulatedWorld(3).run(program)


def test_send_during_simulation_shutdown_does_not_hang() -> None:
    reached: list[str] = []

    def program(comm: SimulatedCommunicator) -> None:
        if comm.rank == 1:
            raise ValueError("first")
        try:
            comm.barrier()
        finally:
            reached.append("finally")
            comm.send(torch.zeros(1), 1)
            reached.append("after")

    with pytest.raises(ValueError, match="first"):
        SimulatedWorld(2).run(program)
    assert reached == ["finally"]


def dies_at(comm: SimulatedCommunicator, rank: int, seconds: float) -> None:
    if comm.rank == rank:
        comm.elapse(seconds)
        raise RankDied


OPERATIONS: dict[str, Callable[[SimulatedCommunicator], object]] = {
    "allreduce": lambda comm: comm.allreduce(torch.zeros(1)),
    "barrier": lambda comm: comm.barrier(),
    "split": lambda comm: comm.split(0),
    "send": lambda comm: comm.send(torch.zeros(1), 1),
    "recv": lambda comm: comm.recv(torch.zeros(1), 1),
    "recv from any": lambda comm: comm.recv(torch.zeros(1)),
}


@pytest.mark.parametrize("begin", [0.0, 5.0], ids=["pending", "later"])
@pytest.mark.parametrize("name", OPERATIONS)
def test_operation_involving_a_failed_rank_raises_peer_lost_error(name: str, begin: float) -> None:
    def program(comm: SimulatedCommunicator) -> tuple[float, list[int], list[int]]:
        dies_at(comm, 1, 3.0)
        comm.elapse(begin)
        with pytest.raises(PeerLost) as lost:
            OPERATIONS[name](comm)
        return comm.clock(), sorted(lost.value.ranks), sorted(comm.failed())

    at = max(3.0, begin)
    assert SimulatedWorld(3).run(program) == [(at, [1], [1]), None, (at, [1], [1])]


def test_surviving_ranks_can_allreduce_after_shrinking_the_communicator() -> None:
    def program(comm: SimulatedCommunicator) -> tuple[int, int, float]:
        dies_at(comm, 1, 3.0)
        x = torch.tensor([float(comm.rank)])
        with pytest.raises(PeerLost):
            comm.allreduce(x)
        survivors = comm.shrink()
        survivors.allreduce(x)
        return survivors.rank, survivors.size, x.item()

    assert SimulatedWorld(4).run(program) == [(0, 3, 5), None, (1, 3, 5), (2, 3, 5)]


def test_rank_that_fails_while_the_communicator_shrinks_is_excluded() -> None:
    def program(comm: SimulatedCommunicator) -> int:
        dies_at(comm, 0, 1.0)
        dies_at(comm, 3, 5.0)
        with pytest.raises(PeerLost):
            comm.barrier()
        return comm.shrink().size

    assert SimulatedWorld(4).run(lambda comm: program(comm)) == [None, 2, 2, None]


def test_shrinking_the_communicator_blocks_until_the_rank_failure_is_detected() -> None:
    """Rank 1 fails at 1 s. The others wait until the failure is detected at 5 s."""

    def program(comm: SimulatedCommunicator) -> float:
        comm.elapse(2.0 if comm.rank == 1 else 0.5)
        assert comm.shrink().size == 2
        return comm.clock()

    world = SimulatedWorld(3, failures={1: ScheduledFailure(1.0, 5.0)})
    assert world.run(program) == [5.0, None, 5.0]
    assert [account.waiting for account in world.ledger.accounts()] == [4.5, 0.0, 4.5]


def test_pending_recv_raises_when_the_sender_shrinks_the_communicator() -> None:
    def program(comm: SimulatedCommunicator) -> int:
        dies_at(comm, 0, 1.0)
        with pytest.raises(PeerLost):
            comm.recv(torch.zeros(1), 0 if comm.rank == 1 else 1)
        return comm.shrink().size

    assert SimulatedWorld(3).run(program) == [None, 2, 2]


def test_surviving_ranks_can_still_exchange_messages_after_a_rank_fails() -> None:
    """They do not have to shrink the communicator first."""

    def program(comm: SimulatedCommunicator) -> float:
        dies_at(comm, 2, 1.0)
        comm.elapse(2.0)
        x = torch.tensor([4.0])
        if comm.rank == 0:
            comm.send(x, 1)
        else:
            comm.recv(x.zero_(), 0)
        return x.item()

    assert SimulatedWorld(3).run(program) == [4, 4, None]


def test_recv_from_any_source_reports_each_failure_once() -> None:
    def program(comm: SimulatedCommunicator) -> list[str]:
        dies_at(comm, 1, 1.0)
        dies_at(comm, 2, 3.0)
        x = torch.zeros(1)
        if comm.rank == 3:
            for _ in range(2):
                comm.elapse(2)
                comm.send(x, 0)
            return []
        events = []
        for _ in range(4):
            try:
                events.append(f"message from {comm.recv(x)}")
            except PeerLost as lost:
                events.append(f"lost {sorted(lost.ranks)}")
        return events

    events = SimulatedWorld(4).run(program)[0]
    assert events == ["lost [1]", "message from 3", "lost [1, 2]", "message from 3"]


def test_rank_failure_affects_only_subgroups_that_contain_the_rank() -> None:
    def program(comm: SimulatedCommunicator) -> float:
        subgroup = comm.split(comm.rank % 2)
        assert subgroup is not None
        dies_at(comm, 3, 1.0)
        comm.elapse(2)
        x = torch.ones(1)
        if comm.rank % 2 == 0:
            subgroup.allreduce(x)
        else:
            with pytest.raises(PeerLost, match="Lost contact with rank 1") as lost:
                subgroup.allreduce(x)
            assert lost.value.ranks == {1}
        return x.item()

    assert SimulatedWorld(4).run(program) == [2, 1, 2, None]


def test_accessing_the_window_of_a_failed_rank_raises_peer_lost_error() -> None:
    def program(comm: SimulatedCommunicator) -> float:
        x = torch.ones(1)
        window = comm.window(torch.zeros(1))
        memory = window.__enter__()
        dies_at(comm, 2, 1.0)
        comm.elapse(2)
        memory.accumulate(1, x)
        with pytest.raises(PeerLost):
            memory.get(2, x)
        with pytest.raises(PeerLost):
            window.__exit__(None, None, None)
        memory.get(1, x)
        return x.item()

    assert SimulatedWorld(3).run(program) == [2, 2, None]


def test_irecv_from_a_failed_rank_raises_on_every_wait_or_poll() -> None:
    """A failed request must never look like a delivered message."""

    def program(comm: SimulatedCommunicator) -> int:
        if comm.rank == 1:
            raise RankDied
        request = comm.irecv(torch.zeros(2), 1)
        lost: list[frozenset[int]] = []
        for query in (request.wait, request.done, request.wait):
            with pytest.raises(PeerLost) as caught:
                query()
            lost.append(caught.value.ranks)
        return lost.count(frozenset({1}))

    assert SimulatedWorld(2).run(program)[0] == 3


def test_simulation_returns_none_for_every_rank_when_all_fail() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        raise RankDied

    assert SimulatedWorld(2).run(program) == [None, None]
