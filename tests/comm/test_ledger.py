"""The simulator's ledger, which splits each rank's time into computing, waiting and communicating."""

import math
from collections.abc import Sequence

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from anabranch.comm import Account, CollectiveCost, Ledger, SimulatedCommunicator, SimulatedWorld, Span, Transfer
from anabranch.errors import PeerLost, ReceiveTimeout, Unsupported


class TwoSeconds:
    """A cost model in which every operation takes 2 s, and a message first queues for 1 s."""

    def links(self) -> "TwoSeconds":
        return self

    def collective(self, operation: str, size: int, ranks: Sequence[int], now: float) -> CollectiveCost:
        return CollectiveCost(2.0, sent=10.0)

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        return Transfer(now + 1, now + 3)

    def same_node(self, one: int, other: int) -> bool:
        return one == other


def simulate(program: object, size: int = 2, spans: int = 100) -> SimulatedWorld:
    world = SimulatedWorld(size, TwoSeconds(), spans=spans)
    world.run(program)  # type: ignore[arg-type]
    return world


def test_collective_time_is_split_into_waiting_and_communicating() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        comm.elapse(1 + 4 * comm.rank)
        comm.allreduce(torch.zeros(1))

    world = simulate(program)
    assert world.ledger.accounts() == [Account(7, 1, 4, 2, 10), Account(7, 5, 0, 2, 10)]
    assert sorted(world.ledger.spans) == [
        Span(0, "communicating", "allreduce", 5, 7),
        Span(0, "computing", "computing", 0, 1),
        Span(0, "waiting", "allreduce", 1, 5),
        Span(1, "communicating", "allreduce", 5, 7),
        Span(1, "computing", "computing", 0, 5),
    ]


def test_time_that_a_sender_blocks_on_a_late_receiver_counts_as_waiting() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        x = torch.zeros(1)
        if comm.rank == 0:
            comm.send(x, 1)  # posted at 0, in flight from 1 to 3, received at 10
        else:
            comm.elapse(10)
            comm.recv(x, 0)

    assert simulate(program).ledger.accounts() == [Account(10, 0, 8, 2, 4), Account(10, 10, 0, 0, 0)]


def test_time_that_a_receiver_blocks_on_a_late_sender_counts_as_waiting() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        x = torch.zeros(1)
        if comm.rank == 0:
            comm.elapse(5)
            comm.send(x, 1)
        else:
            comm.recv(x, 0)

    assert simulate(program).ledger.accounts() == [Account(8, 5, 1, 2, 4), Account(8, 0, 6, 2, 0)]


def test_one_sided_operation_time_is_split_into_waiting_and_communicating() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        with comm.window(torch.zeros(2)) as window:
            if comm.rank == 0:
                window.accumulate(1, torch.ones(2))
                window.get(1, torch.ones(2))

    first, second = simulate(program).ledger.accounts()
    assert first == Account(10, 0, 2, 8, 28)  # open 2 s, twice (queue 1 s + transfer 2 s), close 2 s
    assert second == Account(10, 0, 6, 4, 28)  # the owner counts as the sender of a get


def test_one_sided_access_to_own_memory_sends_no_bytes() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        with comm.window(torch.zeros(2)) as window:
            if comm.rank == 0:
                window.accumulate(0, torch.ones(2))
                window.get_accumulate(0, torch.ones(2), torch.zeros(2))
                window.get(0, torch.ones(2))

    assert [account.sent for account in simulate(program).ledger.accounts()] == [20.0, 20.0]  # to open and to close


class OneNode(TwoSeconds):
    def links(self) -> "OneNode":
        return self

    def same_node(self, one: int, other: int) -> bool:
        return True


@pytest.mark.parametrize(("costs", "clock"), [(TwoSeconds(), 2 + 4 + 2), (OneNode(), 2 + 3 + 4 + 2)])
def test_nonblocking_get_overlaps_computation_across_nodes_but_not_within_one(costs: TwoSeconds, clock: float) -> None:
    """The get takes 3 s and the computation 4 s. Opening and closing the window take 2 s each."""

    def program(comm: SimulatedCommunicator) -> Account:
        with comm.window(torch.zeros(2)) as window:
            if comm.rank == 0:
                request = window.start_get(1, torch.zeros(2))
                comm.elapse(4)
                request.wait()
        return comm.accounts()[0]

    account = SimulatedWorld(2, costs).run(program)[0]
    assert (account.clock, account.computing) == (clock, 4)


def test_shared_memory_requires_all_ranks_on_one_node() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        with comm.shared(torch.zeros(2)) as memory:
            memory[comm.rank] = 1

    SimulatedWorld(2, OneNode()).run(program)
    with pytest.raises(Unsupported, match="Shared memory requires all 2 ranks to be on one node"):
        SimulatedWorld(2, TwoSeconds()).run(program)


def test_gather_time_depends_on_the_largest_message_not_on_arrival_order() -> None:
    class Bytes(TwoSeconds):
        def links(self) -> "Bytes":
            return self

        def collective(self, operation: str, size: int, ranks: Sequence[int], now: float) -> CollectiveCost:
            return CollectiveCost(float(size))

    def spent(late: int) -> float:
        """Return the total time if rank `late` arrives last."""

        def program(comm: SimulatedCommunicator) -> None:
            comm.elapse(float(comm.rank == late))
            comm.gather("x" * (1000 * comm.rank))

        world = SimulatedWorld(2, Bytes())
        world.run(program)
        return world.ledger.accounts()[0].clock

    assert spent(0) == spent(1) > 1000


def test_time_until_a_timeout_or_peer_failure_counts_as_waiting() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        if comm.rank == 0:
            with pytest.raises(ReceiveTimeout):
                comm.recv(torch.zeros(1), timeout=3)

    assert simulate(program).ledger.accounts()[0] == Account(3, 0, 3, 0, 0)

    def lose(comm: SimulatedCommunicator) -> None:
        comm.elapse(5.0 * comm.rank)
        if comm.rank == 0:
            with pytest.raises(PeerLost):
                comm.barrier()
        else:
            from anabranch.comm import RankDied

            raise RankDied

    assert simulate(lose).ledger.accounts()[0] == Account(5, 0, 5, 0, 0)


def test_adjacent_trace_intervals_with_the_same_name_are_merged() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        for _ in range(3):
            comm.elapse(0.5)
        comm.elapse(1, "another")

    assert simulate(program, size=1).ledger.spans == [
        Span(0, "computing", "computing", 0, 1.5, 3),
        Span(0, "computing", "another", 1.5, 2.5),
    ]


def test_limit_on_trace_length_does_not_affect_time_totals() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        for number in range(10):
            comm.elapse(1, f"step {number}")

    ledger = simulate(program, size=1, spans=4).ledger
    assert [span.name for span in ledger.spans] == [f"step {number}" for number in range(5)]
    assert ledger.cut == 4.0
    assert ledger.accounts() == [Account(10, 10, 0, 0, 0)]


def test_time_totals_are_still_recorded_when_tracing_is_disabled() -> None:
    ledger = simulate(lambda comm: comm.elapse(1), size=1, spans=0).ledger
    assert ledger.spans == []
    assert ledger.cut == math.inf
    assert ledger.accounts() == [Account(1, 1, 0, 0, 0)]


def test_untimed_collectives_add_no_simulated_time_or_traffic() -> None:
    def program(comm: SimulatedCommunicator) -> float:
        comm.elapse(1)
        comm.untimed.barrier()
        comm.untimed.gather({"rank": comm.rank})
        comm.barrier()
        return comm.clock()

    world = SimulatedWorld(3, TwoSeconds())
    assert world.run(program) == [3.0] * 3
    assert world.ledger.accounts() == [Account(3, 1, 0, 2, 10)] * 3


def test_resumed_simulation_has_the_same_time_totals_as_an_uninterrupted_one() -> None:
    def half(comm: SimulatedCommunicator) -> None:
        comm.elapse(1 + comm.rank)
        comm.barrier()

    def both_halves(comm: SimulatedCommunicator) -> None:
        half(comm)
        half(comm)

    uninterrupted, first = SimulatedWorld(2, TwoSeconds()), SimulatedWorld(2, TwoSeconds())
    uninterrupted.run(both_halves)
    first.run(half)
    second = SimulatedWorld(2, TwoSeconds(), start=first.ledger.accounts())
    second.run(half)
    assert second.ledger.accounts() == uninterrupted.ledger.accounts()


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 2), st.sampled_from(["elapse", "allreduce", "send"])), max_size=30), st.data())
def test_compute_wait_and_communication_times_add_up_to_total_simulated_time(
    plan: list[tuple[int, str]], data: st.DataObject
) -> None:
    seconds = data.draw(st.lists(st.floats(0, 10), min_size=len(plan), max_size=len(plan)))

    def program(comm: SimulatedCommunicator) -> float:
        x = torch.zeros(1)
        for (rank, action), each in zip(plan, seconds, strict=True):
            if action == "allreduce":
                comm.allreduce(x)
            elif action == "send" and comm.rank == rank:
                comm.send(x, (rank + 1) % 3)
            elif action == "send" and comm.rank == (rank + 1) % 3:
                comm.recv(x, rank)
            elif action == "elapse" and comm.rank == rank:
                comm.elapse(each)
        return comm.clock()

    world = SimulatedWorld(3, TwoSeconds())
    for clock, account in zip(world.run(program), world.ledger.accounts(), strict=True):
        assert account.clock == clock
        assert math.isclose(sum(account[1:4]), clock, abs_tol=1e-9)


def test_time_and_byte_totals_start_at_zero() -> None:
    assert Ledger(2).accounts() == [Account(), Account()]
