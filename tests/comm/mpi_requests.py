"""Script that checks nonblocking MPI operations on two ranks: `mpi_requests.py DIR`."""

import json
import sys
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import pytest
import torch
from numpy.typing import NDArray
from outcomes import outcome
from time_limits import scale_timeout
from torch import Tensor

from anabranch.comm import Communicator
from anabranch.comm.mpi import MpiCommunicator
from anabranch.comm.mpi import messages as mpi_request
from anabranch.comm.mpi.buffers import PROGRESS, ProgressEngine
from anabranch.comm.mpi.failures import FailureTracker
from anabranch.comm.mpi.library import MPI
from anabranch.comm.mpi.messages import get_receive_buffer
from anabranch.comm.mpi.window import MpiWindow
from anabranch.errors import CommunicationError, ReceiveTimeout, Unsupported, UsageError

LARGE = 1_650_000  # elements; a message this large progresses only during MPI calls


def number(value: float) -> Tensor:
    return torch.tensor([value])


def await_without_mpi(reached: Callable[[], bool]) -> bool:
    """Return whether `reached` becomes true while this thread makes no MPI call."""
    end = time.monotonic() + scale_timeout(20)
    while not reached() and time.monotonic() < end:
        time.sleep(0.001)
    return reached()


def check_irecvs_can_be_awaited_in_any_order(comm: Communicator) -> None:
    lengths = (1, 100_000, 1, 100_000)
    if comm.rank == 1:
        for i, length in enumerate(lengths):
            comm.isend(torch.full((length,), float(i)), 0).wait()
        return
    outs = [torch.zeros(length) for length in lengths]
    receiving = [comm.irecv(out, 1) for out in outs]
    for request in reversed(receiving):
        request.wait()
    assert all(out.eq(i).all() for i, out in enumerate(outs))


def check_recv_does_not_take_the_message_of_an_earlier_irecv(comm: Communicator) -> None:
    if comm.rank == 1:
        for i in range(2):
            comm.send(number(i), 0)
        comm.barrier()
        for i in (2, 3):
            comm.send(number(i), 0)
        return
    first, second, third = number(-1), number(-1), number(-1)
    receiving = comm.irecv(first, 1)
    assert comm.recv(second, 1) == 1
    late = comm.irecv(third, 1)
    assert (first.item(), second.item()) == (0, 1)
    for source in (1, None):
        with pytest.raises(ReceiveTimeout):
            comm.recv(second, source, timeout=0.01)
    comm.barrier()
    assert comm.recv(second, None) == 1
    receiving.wait()
    late.wait()
    assert (second.item(), third.item()) == (3, 2)


def check_oversized_message_does_not_overrun_the_buffer(comm: Communicator) -> None:
    for length in (6, 100_000):  # Open MPI 5.0.11 itself writes the longer one beyond the end
        arena = torch.zeros(200_000)
        receiving = comm.irecv(arena[:5], 1 - comm.rank)
        sending = comm.isend(torch.ones(length), 1 - comm.rank)
        for query in (receiving.wait, receiving.done, receiving.wait):
            with pytest.raises(CommunicationError, match=f"{4 * length} bytes"):
                query()
        sending.wait()
        assert arena.eq(0).all()


def check_large_messages_progress_in_the_background(comm: Communicator) -> None:
    assert MPI.Query_thread() == MPI.THREAD_MULTIPLE
    out = torch.zeros(LARGE)
    receiving = comm.irecv(out, 1 - comm.rank)
    sending = comm.isend(torch.full((LARGE,), 1.0 + comm.rank), 1 - comm.rank)
    assert await_without_mpi(lambda: bool(out[-1] == 2 - comm.rank))
    receiving.wait()
    sending.wait()
    assert out.eq(2 - comm.rank).all()


def check_unreferenced_requests_still_complete(comm: Communicator) -> None:
    out = torch.zeros(LARGE)
    comm.irecv(out, 1 - comm.rank)
    comm.isend(torch.ones(LARGE), 1 - comm.rank)
    assert await_without_mpi(lambda: not PROGRESS._pending)
    assert out.eq(1).all()


def check_progress_thread_is_idle_without_pending_requests(comm: Communicator) -> None:
    calls = []

    class Counted:
        def advance(self) -> bool:
            calls.append(threading.get_ident())
            return True

    progress, operation = ProgressEngine(threaded=True), Counted()
    progress.register(operation)
    assert await_without_mpi(lambda: len(calls) >= 3)
    assert threading.get_ident() not in calls
    progress.unregister(operation)
    time.sleep(0.02)
    before = len(calls)
    time.sleep(0.05)
    assert len(calls) == before
    progress.register(operation)
    assert await_without_mpi(lambda: len(calls) > before)
    progress.stop()
    before = len(calls)
    progress.register(operation)
    time.sleep(0.02)
    assert len(calls) == before


def check_wait_completes_without_a_progress_thread(comm: Communicator) -> None:
    with patch.object(mpi_request, "PROGRESS", ProgressEngine(threaded=False)) as progress:
        out = torch.zeros(LARGE)
        receiving = comm.irecv(out, 1 - comm.rank)
        sending = comm.isend(torch.ones(LARGE), 1 - comm.rank)
        assert progress._pending
        receiving.wait()
        sending.wait()
        assert not progress._pending
    assert out.eq(1).all()


def check_shared_memory_rejects_mismatched_size_or_dtype(comm: Communicator) -> None:
    for local in (torch.zeros(3 + comm.rank), torch.zeros(3, dtype=(torch.float32, torch.int32)[comm.rank])):
        with pytest.raises(CommunicationError, match="same size and dtype"), comm.shared(local):
            raise AssertionError("expected an error")


def check_exception_in_a_shared_memory_block_does_not_wait_for_other_ranks(comm: Communicator) -> None:
    with pytest.raises(ZeroDivisionError):
        fail_while_sharing(comm)
    if comm.rank == 0:
        comm.send(torch.zeros(1), 1)


def fail_while_sharing(comm: Communicator) -> None:
    with comm.shared(torch.zeros(3)):
        if comm.rank == 1:
            comm.recv(torch.zeros(1), 0)  # sent after rank 0 has left the block
        raise ZeroDivisionError


def check_shared_memory_is_unsupported_across_nodes(comm: Communicator) -> None:
    comm.provides = frozenset()
    with pytest.raises(Unsupported, match="on one node"), comm.shared(torch.zeros(3)):
        raise AssertionError("expected an error")


def check_get_accumulate_rejects_an_output_of_another_size(comm: Communicator) -> None:
    with comm.window(torch.zeros(5)) as window:
        with pytest.raises(UsageError, match="requires `out` to have the same size"):
            window.get_accumulate(0, torch.ones(3), torch.zeros(2))
        comm.barrier()
        assert window.local.eq(0).all()


def check_messages_of_two_gib_and_more_are_sized_correctly(comm: Communicator) -> None:
    """Only the status of a probe is faked, so the memory is never touched."""
    status = MPI.Status()
    for elements in (2**29 - 1, 2**29, 2**29 + 5):
        status.Set_elements(MPI.BYTE, 4 * elements)
        out = torch.empty(elements)
        memory, error = get_receive_buffer(status, 3, out)
        assert memory is not None
        if isinstance(memory, list):  # one element of a long type
            memory, count, datatype = memory
            assert count * datatype.Get_size() == datatype.Get_extent()[1] == out.nbytes
        assert (memory.ctypes.data, memory.nbytes, error) == (out.data_ptr(), out.nbytes, None)
        memory, error = get_receive_buffer(status, 3, torch.empty(7))
        assert memory is not None
        assert memory.nbytes in range(4 * elements, 4 * elements + 8)
        assert f"rank 3 sent {4 * elements} bytes" in str(error)


def check_message_of_undefined_size_is_rejected(comm: Communicator) -> None:
    fake_status = SimpleNamespace(Get_elements=lambda _: MPI.UNDEFINED)
    memory, error = get_receive_buffer(cast(MPI.Status, fake_status), 3, torch.empty(7))
    assert memory is None
    assert "rank 3 sent more than MPI can count" in str(error)


def check_messages_above_the_mpi_3_count_limit_arrive(comm: Communicator) -> None:
    """Only the receiver touches all of its memory."""
    many, marks = torch.empty(2**31 + 5, dtype=torch.int8), [0, 2**31 - 9, 2**31 - 8, -1]
    comm.alone().broadcast(many, 0)  # A collective is split into several calls.
    many[marks] = 7 * comm.rank
    (comm.isend(many, 0) if comm.rank else comm.irecv(many, 1)).wait()
    assert many[marks].tolist() == [7] * 4


def check_fetch_add_operand_stays_alive_until_the_flush(comm: Communicator) -> None:
    """MPI may read the operand as late as the flush."""
    operands: list[weakref.ref[NDArray[Any]]] = []
    alive: list[bool] = []
    lazy = SimpleNamespace(
        Fetch_and_op=lambda origin, *_: operands.append(weakref.ref(origin)),
        Flush=lambda _: alive.append(operands[0]() is not None),
    )
    MpiWindow(
        cast(MPI.Win, lazy), torch.zeros(1, dtype=torch.int64), [1], FailureTracker(MPI.COMM_SELF, False)
    ).fetch_add(0, 0, 5)
    assert alive == [True]


CHECKS = {name.removeprefix("check_"): check for name, check in globals().items() if name.startswith("check_")}


def main(directory: Path) -> None:
    world = MpiCommunicator.world()
    table: dict[str, str | None] = {}
    for name, check in CHECKS.items():
        # Use a new communicator, so that pending messages of a failed check cannot reach the next one.
        comm = world.split(0)
        assert comm is not None
        table[name] = outcome(check, comm)
        (directory / f"{world.rank}.json").write_text(json.dumps(table))
        world.barrier()
    # This receive never completes. The process must still exit.
    world.irecv(torch.zeros(1), 1 - world.rank)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
