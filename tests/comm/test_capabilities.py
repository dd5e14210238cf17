"""Optional communicator capabilities are found through wrappers, and have fallbacks where they are missing."""

from typing import Any

from anabranch.comm import Account, Communicator, Counting, SimulatedCommunicator, SimulatedWorld
from anabranch.comm.base import get_time_spent_fn, get_untimed, get_virtual_time, split_by_node
from anabranch.comm.costs import ZeroCosts


class MinimalCommunicator:
    """A user-defined communicator that has only the members of the `Communicator` protocol."""

    def __init__(self, comm: Communicator) -> None:
        # Since Python 3.12, `isinstance` does not ask `__getattr__` for the members of a protocol.
        for name in (*dir(Communicator), *Communicator.__annotations__):
            if not name.startswith("_"):
                setattr(self, name, getattr(comm, name))


def test_wrapped_communicator_still_exposes_the_simulated_clock() -> None:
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


def test_timing_helpers_accept_a_communicator_that_does_not_track_time() -> None:
    def program(bare: SimulatedCommunicator) -> None:
        minimal: Any = MinimalCommunicator(bare)
        for comm in (minimal, Counting(minimal)):
            assert isinstance(comm, Communicator)
            assert get_time_spent_fn(comm) is None
            assert get_virtual_time(comm) is None
        assert get_untimed(minimal) is minimal
        get_untimed(Counting(minimal)).barrier()

    SimulatedWorld(2).run(program)


def test_splitting_a_communicator_by_node_groups_ranks_of_the_same_node() -> None:
    """Two nodes have three cores each. A reordered and a wrapped communicator are split too."""

    class ThreeCoreNodes(ZeroCosts):
        def same_node(self, one: int, other: int) -> bool:
            return one // 3 == other // 3

    def program(comm: SimulatedCommunicator) -> list[tuple[int, ...]]:
        backwards = comm.split(0, key=-comm.rank)
        assert backwards is not None
        nodes = [split_by_node(comm), split_by_node(backwards), split_by_node(Counting(comm))._comm]  # type: ignore[attr-defined]
        return [node.members for node in nodes if isinstance(node, SimulatedCommunicator)]

    first, second = [(0, 1, 2), (2, 1, 0), (0, 1, 2)], [(3, 4), (4, 3), (3, 4)]
    assert SimulatedWorld(5, ThreeCoreNodes()).run(program) == [first] * 3 + [second] * 2
