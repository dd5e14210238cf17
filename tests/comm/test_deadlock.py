"""Error messages for deadlocks and mismatched collectives in the simulator."""

from collections.abc import Callable

import pytest
import torch

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.comm.simulated.scheduler import format_deadlock, format_ranks
from anabranch.errors import CommunicationError, DeadlockError

Program = Callable[[SimulatedCommunicator], None]


def get_error_message(size: int, program: Program, kind: type[CommunicationError] = DeadlockError) -> str:
    with pytest.raises(kind) as caught:
        SimulatedWorld(size).run(program)
    return str(caught.value)


def test_one_rank_in_allreduce_and_another_in_recv_is_reported_as_deadlock() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        comm.barrier()
        comm.barrier()
        if comm.rank == 0:
            comm.allreduce(torch.zeros(1))
        else:
            comm.recv(torch.zeros(1), 0)

    assert get_error_message(2, program) == (
        "Deadlock: rank 0 waits for allreduce #3 (1 of 2 arrived); rank 1 waits for recv from rank 0 (tag 0)."
    )


def test_mutual_blocking_sends_are_reported_as_deadlock() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        comm.send(torch.zeros(1), 1 - comm.rank, tag=comm.rank)

    assert get_error_message(2, program) == (
        "Deadlock: rank 0 waits for send to rank 1 (tag 0); rank 1 waits for send to rank 0 (tag 1)."
    )


def test_rank_that_skips_a_barrier_is_reported_as_deadlock() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        if comm.rank != 2:
            comm.barrier()

    assert get_error_message(4, program) == (
        "Deadlock: ranks 0-1 and 3 wait for barrier #1 (3 of 4 arrived); rank 2 has finished."
    )


def test_deadlock_in_a_subgroup_is_reported_with_global_ranks() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        subgroup = comm.split(comm.rank // 2)
        assert subgroup is not None
        if comm.rank == 2:
            subgroup.recv(torch.zeros(1))
        elif comm.rank == 3:
            subgroup.recv(torch.zeros(1), 0, tag=4)

    assert get_error_message(4, program) == (
        "Deadlock: rank 2 waits for recv from any rank (tag 0); rank 3 waits for recv from rank 2 (tag 4); "
        "ranks 0-1 have finished."
    )


def test_recv_timeout_is_not_reported_as_deadlock() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        if comm.rank == 0:
            comm.recv(torch.zeros(1), timeout=1)

    assert "within 1 s" in get_error_message(2, program, CommunicationError)


def test_deadlock_message_is_truncated_for_many_ranks() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        comm.recv(torch.zeros(1), (comm.rank + 1) % comm.size)

    text = get_error_message(500, program)
    assert text.endswith("; and 492 more ranks.")
    assert len(text) < 600


def test_deadlock_message_abbreviates_long_lists_of_ranks() -> None:
    """The message also names waiting ranks before failed ones."""
    assert format_ranks([3]) == "rank 3"
    assert format_ranks([4, 0, 1, 2]) == "ranks 0-2 and 4"
    assert format_ranks(range(0, 80, 2)) == "ranks 0, 2, 4, 6, 8, 10 and 34 more"
    message = format_deadlock({0: "has failed", 1: "waits for a"})
    assert message == "Deadlock: rank 1 waits for a; rank 0 has failed."


MISMATCHES: dict[str, tuple[Program, str]] = {
    "operation": (
        lambda comm: comm.barrier() if comm.rank == 2 else comm.allreduce(torch.zeros(2)),
        r"call #1 is allreduce \(sum\) of float32 \[2\] on ranks 0-1, but barrier on rank 2\. All ranks must",
    ),
    "shape": (
        lambda comm: comm.allreduce(torch.zeros(2 + comm.rank // 2)),
        r"allreduce \(sum\) of float32 \[2\] on ranks 0-1, but allreduce \(sum\) of float32 \[3\] on rank 2",
    ),
    "dtype": (
        lambda comm: comm.broadcast(torch.zeros(2, dtype=torch.float64 if comm.rank == 1 else None), 0),
        r"broadcast \(root 0\) of float32 \[2\] on rank 0, but broadcast \(root 0\) of float64 \[2\] on rank 1",
    ),
    "op": (
        lambda comm: comm.allreduce(torch.zeros(1), "max" if comm.rank else "sum"),
        r"allreduce \(sum\) of float32 \[1\] on rank 0, but allreduce \(max\) of float32 \[1\] on rank 1",
    ),
    "root": (
        lambda comm: comm.broadcast(torch.zeros(1), comm.rank),
        r"broadcast \(root 0\) of float32 \[1\] on rank 0, but broadcast \(root 1\)",
    ),
}


@pytest.mark.parametrize("mismatch", MISMATCHES)
def test_error_for_mismatched_collectives_names_the_ranks_and_both_calls(mismatch: str) -> None:
    program, expected = MISMATCHES[mismatch]
    with pytest.raises(CommunicationError, match=expected):
        SimulatedWorld(3).run(program)
