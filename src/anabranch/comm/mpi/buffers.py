"""Conversion of tensors to MPI buffers, and a background thread that advances pending MPI transfers."""

import atexit
import threading
import time
from functools import cache
from typing import Any, Protocol, cast

import torch
from numpy.typing import NDArray
from torch import Tensor

from anabranch.comm.checks import check_memory
from anabranch.comm.mpi.library import MPI
from anabranch.comm.reduce import HALF
from anabranch.utils.launch_info import is_cuda_aware

_PERIOD = 0.001  # Seconds between MPI calls while an operation is pending.


class PendingOperation(Protocol):
    """A non-blocking operation that the progress thread polls until it finishes."""

    def advance(self) -> bool:
        """Poll the operation and return whether it has finished. Never raises or blocks."""
        ...


class ProgressEngine:
    """Background thread that polls this process's pending MPI operations, so that they overlap with computation.

    MPI libraries transfer large messages only during an MPI call. The thread needs `MPI_THREAD_MULTIPLE`, which mpi4py
    requests by default. Without it, messages advance only in `done()` and `wait()`.

    The engine also keeps pending operations alive, because MPI still accesses the buffer of a dropped request.
    """

    def __init__(self, threaded: bool) -> None:
        self._pending: set[PendingOperation] = set()
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run, name="anabranch-mpi", daemon=True) if threaded else None
        self._stopped = False
        self._device: torch.device | None = None

    def use_device(self, device: torch.device) -> None:
        """Make `device` current in the progress thread before its next MPI call.

        The current CUDA device is a per-thread setting, and any MPI call may advance a transfer in GPU memory.
        """
        self._device = device

    def register(self, operation: PendingOperation) -> None:
        """Poll `operation` in the background until it is unregistered."""
        with self._changed:
            self._pending.add(operation)
            if self._thread is None or self._stopped:
                return
            if self._thread.ident is None:
                self._thread.start()
            self._changed.notify()

    def unregister(self, operation: PendingOperation) -> None:
        """Stop polling a finished operation."""
        with self._changed:
            self._pending.discard(operation)

    def stop(self) -> None:
        """Stop the progress thread before MPI is finalized."""
        with self._changed:
            self._stopped = True
            self._changed.notify()
        if self._thread is not None and self._thread.ident is not None:
            self._thread.join()

    def _run(self) -> None:
        current = None
        while self._await_work():
            # Sleep first: the caller has just called MPI, and short operations finish without this thread.
            time.sleep(_PERIOD)
            for operation in self._list_pending():
                if (device := self._device) is not None and device != current:
                    torch.cuda.set_device(device)
                    torch.cuda.current_stream(device).synchronize()  # set_device alone may not bind the context
                    current = device
                operation.advance()

    def _await_work(self) -> bool:
        with self._changed:
            self._changed.wait_for(lambda: self._pending or self._stopped)
            return not self._stopped

    def _list_pending(self) -> list[PendingOperation]:
        with self._changed:
            return [] if self._stopped or MPI.Is_finalized() else list(self._pending)


PROGRESS = ProgressEngine(MPI.Query_thread() == MPI.THREAD_MULTIPLE)
# This runs before mpi4py finalizes MPI, which happens after the interpreter has shut down.
atexit.register(PROGRESS.stop)


_MPI_DTYPES = frozenset({torch.float64, torch.float32, torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8})


MAX_BYTES = 2**31 - 8  # Open MPI has 32-bit counts, and some dtypes are sent as bytes.


def as_mpi_message(x: Tensor) -> Any:
    """Return the buffer of `x` for a send or a receive. One that MPI cannot count is one element of a long type."""
    memory = as_mpi_buffer(x)
    return memory if x.nbytes <= MAX_BYTES else [memory, 1, _make_long_type(x.nbytes)]


@cache
def _make_long_type(nbytes: int) -> MPI.Datatype:
    starts = range(0, nbytes, MAX_BYTES)
    return MPI.BYTE.Create_hindexed([min(MAX_BYTES, nbytes - start) for start in starts], list(starts)).Commit()


def as_mpi_buffer(x: Tensor) -> NDArray[Any]:
    """Return a flat view of the contiguous tensor `x` that can be passed to MPI as a buffer.

    Half precision is viewed as int16, and other dtypes that MPI lacks as bytes, so MPI can copy but not reduce them.
    Call this immediately before the MPI call, because it synchronizes the CUDA stream of a GPU tensor.
    """
    flat = x.view(-1) if x.dtype in _MPI_DTYPES else x.view(-1).view(torch.int16 if x.dtype in HALF else torch.uint8)
    if x.device.type == "cuda" and is_cuda_aware():
        PROGRESS.use_device(x.device)
        torch.cuda.current_stream(x.device).synchronize()  # MPI does not wait for pending CUDA kernels.
        return cast(NDArray[Any], flat)  # mpi4py accepts CUDA tensors directly.
    check_memory(x)
    return flat.numpy()
