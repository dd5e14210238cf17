"""What only some communicators can do: found behind wrappers, and never missed where it lacks."""

from typing import Any

from anabranch.comm import Account, Communicator, Counting, SimulatedCommunicator, SimulatedWorld
from anabranch.comm.base import get_time_spent_fn, get_untimed, get_virtual_time, split_by_node
from anabranch.comm.costs import ZeroCosts


class Protocolled:
    """A communicator of a program's own: it hands on the protocol's members, and has no others."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm

    def __getattr__(self, name: str) -> Any:
        if name not in dir(Communicator) and name not in Communicator.__annotations__:
            raise AttributeError(name)
        return getattr(self._comm, name)


def test_a_wrapper_hands_on_what_its_communicator_can_do() -> None:
    def program(bare: SimulatedCommunicator) -> tuple[Account, float, int]:
        comm = Counting(bare)
        time, spent = get_virtual_time(comm), get_time_spent_fn(comm)
        assert time is not None
        assert spent is not None
        time.elapse(2.0)
        get_untimed(comm).barrier()
        assert (time.world_rank, time.members) == (comm.rank, (0, 1))
        return time.accounts()[comm.rank], comm.clock(), comm.calls["barrier"]

    assert SimulatedWorld(2).run(program) == [(Account(2.0, 2.0), 2.0, 1)] * 2


def test_a_communicator_with_the_protocol_alone_will_do() -> None:
    def program(bare: SimulatedCommunicator) -> None:
        own: Any = Protocolled(bare)
        for comm in (own, Counting(own)):
            assert isinstance(comm, Communicator)
            assert get_time_spent_fn(comm) is None
            assert get_virtual_time(comm) is None
        assert get_untimed(own) is own
        get_untimed(Counting(own)).barrier()

    SimulatedWorld(2).run(program)


def test_the_ranks_of_a_node_find_each_other() -> None:
    """Two nodes of three cores; also in a communicator with another order, and behind a wrapper."""

    class Threes(ZeroCosts):
        def same_node(self, one: int, other: int) -> bool:
            return one // 3 == other // 3

    def program(comm: SimulatedCommunicator) -> list[tuple[int, ...]]:
        backwards = comm.split(0, key=-comm.rank)
        assert backwards is not None
        found = [split_by_node(comm), split_by_node(backwards), split_by_node(Counting(comm))._comm]  # type: ignore[attr-defined]
        return [node.members for node in found if isinstance(node, SimulatedCommunicator)]

    first, second = [(0, 1, 2), (2, 1, 0), (0, 1, 2)], [(3, 4), (4, 3), (3, 4)]
    assert SimulatedWorld(5, Threes()).run(program) == [first] * 3 + [second] * 2
