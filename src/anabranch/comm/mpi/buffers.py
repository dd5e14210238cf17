"""Tensors as MPI buffers, and background progress for the messages that use them."""

import atexit
import threading
import time
from typing import Any, Protocol, cast

import torch
from numpy.typing import NDArray
from torch import Tensor

from anabranch.comm.checks import check_memory
from anabranch.comm.mpi.library import MPI
from anabranch.comm.reduce import HALF
from anabranch.utils.launch_info import is_cuda_aware

# Messages get on while this process computes: MPI libraries move large ones only inside of a call, so a thread calls.
#
# MPI must allow calls from all threads. It does as mpi4py starts it; where not, messages get on at `done()` and
# `wait()`.


_PERIOD = 0.001  # seconds between calls while something is under way


class Pending(Protocol):
    """What the thread brings to its end."""

    def advance(self) -> bool:
        """Let MPI get on with it, and whether it has ended. Raises nothing, waits for nobody."""
        ...


class ProgressEngine:
    """The operations of this process that are under way, and the thread that lets MPI get on with them.

    It also holds them: a request that its owner forgets still has memory that MPI reads or writes.
    """

    def __init__(self, threaded: bool) -> None:
        self._pending: set[Pending] = set()
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run, name="anabranch-mpi", daemon=True) if threaded else None
        self._ended = False
        self._device: torch.device | None = None

    def use_device(self, device: torch.device) -> None:
        """Make `device` current in the progress thread before its next MPI call.

        The current CUDA device is a per-thread setting, and any MPI call may advance a transfer in GPU memory.
        """
        self._device = device

    def watch(self, operation: Pending) -> None:
        """Let `operation` get on until `forget`."""
        with self._changed:
            self._pending.add(operation)
            if self._thread is None or self._ended:
                return
            if self._thread.ident is None:
                self._thread.start()
            self._changed.notify()

    def forget(self, operation: Pending) -> None:
        """`operation` has ended."""
        with self._changed:
            self._pending.discard(operation)

    def end(self) -> None:
        """Make no more calls: MPI is about to be finalized."""
        with self._changed:
            self._ended = True
            self._changed.notify()
        if self._thread is not None and self._thread.ident is not None:
            self._thread.join()

    def _run(self) -> None:
        current = None
        while self._await_work():
            # First the nap: whoever started the operation has just called MPI, and short ones need no help.
            time.sleep(_PERIOD)
            for operation in self._under_way():
                if (device := self._device) is not None and device != current:
                    torch.cuda.set_device(device)
                    torch.cuda.current_stream(device).synchronize()  # set_device alone may not bind the context
                    current = device
                operation.advance()

    def _await_work(self) -> bool:
        with self._changed:
            self._changed.wait_for(lambda: self._pending or self._ended)
            return not self._ended

    def _under_way(self) -> list[Pending]:
        with self._changed:
            return [] if self._ended or MPI.Is_finalized() else list(self._pending)


PROGRESS = ProgressEngine(MPI.Query_thread() == MPI.THREAD_MULTIPLE)
# Runs before mpi4py finalizes MPI, which it does when the interpreter is gone.
atexit.register(PROGRESS.end)


_NUMPY = frozenset({torch.float64, torch.float32, torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8})


def buffer(x: Tensor) -> NDArray[Any]:
    """The memory of the contiguous `x` as a flat array.

    Half precision comes as int16 and what MPI has no type for as bytes: good for moving, not for MPI's arithmetic.
    Ask for it right before MPI takes it: a GPU's memory is ready then, and perhaps not later.
    """
    flat = x.view(-1) if x.dtype in _NUMPY else x.view(-1).view(torch.int16 if x.dtype in HALF else torch.uint8)
    if x.device.type == "cuda" and is_cuda_aware():
        PROGRESS.use_device(x.device)
        torch.cuda.current_stream(x.device).synchronize()  # MPI knows nothing of what is under way there
        return cast(NDArray[Any], flat)  # which mpi4py takes as it is
    check_memory(x)
    return flat.numpy()
