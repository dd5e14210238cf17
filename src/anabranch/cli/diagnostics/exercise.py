"""Correctness tests and timings of communication operations, for the self-test of `anabranch doctor`.

They work on any backend.
"""

import json

import torch

from anabranch.comm.base import Communicator
from anabranch.simulation.calibration.communication import operation_seconds, ping_pong

LENGTH = 1000  # elements per test vector, few enough that all values are exact in float32
ALLREDUCE = 1_650_000  # elements in the timed allreduce: the size of De Filippo De Grazia's 784-500-500-2000 network
LATENCY_BYTES = 8  # bytes in a message that is small enough to measure only latency


def check_operations(comm: Communicator) -> dict[str, str]:
    """Test allreduce, send and one-sided MPI operations. On rank 0, return an error message per operation.

    An operation without errors maps to "". This call is collective, and all ranks must be on one machine.
    """
    local_errors = {
        "allreduce": _check_allreduce(comm),
        "send": _check_send(comm),
        "window get": "",
        "window accumulate": "",
    }
    local_errors["window get"], local_errors["window accumulate"] = _check_window(comm)
    all_errors = [json.loads(str(text)) for text in comm.gather(json.dumps(local_errors)) or []]
    return {
        name: "; ".join(f"rank {rank} {errors[name]}" for rank, errors in enumerate(all_errors) if errors[name])
        for name in local_errors
    }


def measure_timings(comm: Communicator) -> tuple[float, float]:
    """Return the one-way latency between ranks 0 and 1 and the time of a large allreduce, in seconds. Collective."""
    latency = ping_pong(comm, 0, 1, sizes=(LATENCY_BYTES,))[0][1] if comm.rank < 2 else 0.0
    x = torch.zeros(ALLREDUCE)
    return latency, operation_seconds(comm, lambda: comm.allreduce(x), x.nbytes)


def _check_allreduce(comm: Communicator) -> str:
    x = torch.arange(LENGTH) * float(comm.rank + 1)
    comm.allreduce(x)
    return _describe_mismatch(x, torch.arange(LENGTH) * float(comm.size * (comm.size + 1) // 2))


def _check_send(comm: Communicator) -> str:
    """Exchange a vector between each even rank and the next rank. Return a description of any wrong value, or ""."""
    odd = comm.rank % 2
    other = comm.rank - 1 if odd else comm.rank + 1
    if other == comm.size:
        return ""
    x, out = torch.arange(LENGTH) + float(comm.rank), torch.zeros(LENGTH)
    if odd:
        comm.recv(out, other)
        comm.send(x, other)
    else:
        comm.send(x, other)
        comm.recv(out, other)
    return _describe_mismatch(out, torch.arange(LENGTH) + float(other))


def _check_window(comm: Communicator) -> tuple[str, str]:
    """Test get and accumulate on an MPI one-sided window. Return an error message for each, or "" if it passed."""
    start, out = torch.arange(LENGTH) + float(comm.rank), torch.zeros(LENGTH)
    get_error, accumulate_error = "", ""
    with comm.window(start) as window:
        for owner in range(comm.size):
            window.get(owner, out)
            get_error = get_error or _describe_mismatch(out, torch.arange(LENGTH) + float(owner))
        comm.barrier()
        for owner in range(comm.size):
            window.accumulate(owner, torch.full((LENGTH,), float(comm.rank + 1)))
        comm.barrier()
        for owner in range(comm.size):
            window.get(owner, out)
            total = comm.size * (comm.size + 1) // 2
            accumulate_error = accumulate_error or _describe_mismatch(out, torch.arange(LENGTH) + float(owner + total))
    return get_error, accumulate_error


def _describe_mismatch(actual: torch.Tensor, expected: torch.Tensor) -> str:
    if torch.equal(actual, expected):
        return ""
    first = int((actual != expected).nonzero()[0])
    return f"has {float(actual[first]):g} at index {first}, expected {float(expected[first]):g}"
