"""Tensors of a GPU for a communicator that knows the CPU's memory: they go through the latter, pinned.

Windows and their operations always do. Messages and collective operations need not where MPI is CUDA-aware.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Self

import torch
from torch import Tensor

from anabranch.comm import base, checks
from anabranch.comm.base import Communicator, Feature, Op, Request, Window
from anabranch.comm.wrappers import Around
from anabranch.errors import Unsupported, flag


def reaching(comm: Communicator, device: torch.device) -> Communicator:
    """`comm` for tensors on `device` and on the CPU."""
    if device.type == "cpu" or base.virtual_time(comm) is not None:  # whose ranks are all in this process
        return comm
    return Staging(comm, device)


class Staging(Around):
    """`comm`, whose operations take tensors on `device`, too. Those on the CPU pass as they are."""

    def __init__(self, comm: Communicator, device: torch.device) -> None:
        super().__init__(comm)
        self.provides = comm.provides - {Feature.SHARED}
        self._device = device
        self._direct = device.type == "cuda" and base.reads_gpus(comm)

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        with self._message(x, "allreduce") as here:
            self._comm.allreduce(here, op)

    def allgather(self, x: Tensor, out: Tensor) -> None:
        given, room = self._message(x, "allgather", written=False), self._message(out, "allgather", read=False)
        with given as here, room as gathered:
            self._comm.allgather(here, gathered)

    def broadcast(self, x: Tensor, root: int) -> None:
        leads = self.rank == root
        with self._message(x, "broadcast", read=leads, written=not leads) as here:
            self._comm.broadcast(here, root)

    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        with self._message(x, "send", written=False) as here:
            self._comm.send(here, to, tag)

    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        with self._message(out, "recv", read=False) as here:
            return self._comm.recv(here, source, tag, timeout)

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        with self._message(x, "send", written=False) as here:  # which lives as long as the request
            return self._comm.isend(here, to, tag)

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        if self._passes(out):
            return self._comm.irecv(out, source, tag)
        checks.check_tensor(out, "recv")
        here = self._room(out)
        return _Landing(self._comm.irecv(here, source, tag), here, out)

    def shared(self, local: Tensor) -> AbstractContextManager[Tensor]:
        """See `Communicator.shared`.

        Raises:
            Unsupported: for tensors on the device, whose memory processes do not share.
        """
        if local.device.type != self._device.type:
            return self._comm.shared(local)
        raise Unsupported(
            f"processes share no memory on {self._device.type}: use {flag('world')} simulated, whose workers do, or a "
            "strategy that sends messages, such as downpour."
        )

    def of_node(self) -> Self:
        """This rank alone: processes share no memory on the device."""
        return self.alone()

    def window(self, local: Tensor) -> AbstractContextManager[Window]:
        """See `Communicator.window`. Its memory is the CPU's."""
        return self._window(local)

    def _wrap(self, comm: Communicator) -> Self:
        return type(self)(comm, self._device)

    def _passes(self, x: Tensor) -> bool:
        """Whether the communicator takes `x` as it is."""
        return self._direct or x.device.type != self._device.type

    @contextmanager
    def _message(self, x: Tensor, operation: str, *, read: bool = True, written: bool = True) -> Iterator[Tensor]:
        """`x` where the communicator can read it; what was written there goes back."""
        if self._passes(x):
            yield x
            return
        checks.check_tensor(x, operation)
        here = self._copy(x) if read else self._room(x)
        yield here
        if written:
            x.copy_(here)

    def _copy(self, x: Tensor) -> Tensor:
        return self._room(x).copy_(x)

    def _room(self, x: Tensor) -> Tensor:
        return torch.empty(x.shape, dtype=x.dtype, pin_memory=self._device.type == "cuda")

    @contextmanager
    def _window(self, local: Tensor) -> Iterator[Window]:
        there = local.device.type == self._device.type
        with self._comm.window(self._copy(local) if there else local) as window:
            yield _StagedWindow(window, self) if there else window


class _Landing:
    """A message that comes into memory of the CPU, and goes on to `out` when it is there."""

    def __init__(self, request: Request, here: Tensor, out: Tensor) -> None:
        self._request, self._here, self._out = request, here, out
        self._over = False

    def done(self) -> bool:
        if self._request.done():
            self._land()
        return self._over

    def wait(self) -> None:
        self._request.wait()
        self._land()

    def _land(self) -> None:
        if not self._over:
            self._over = True
            self._out.copy_(self._here)


class _StagedWindow:
    """A window in the CPU's memory, for tensors on a device."""

    def __init__(self, window: Window, staging: Staging) -> None:
        self._window, self._staging = window, staging

    @property
    def local(self) -> Tensor:
        """See `Window.local`. It is on the CPU."""
        return self._window.local

    def get(self, owner: int, out: Tensor, start: int = 0) -> None:
        here = self._staging._room(out)
        self._window.get(owner, here, start)
        out.copy_(here)

    def put(self, owner: int, x: Tensor, start: int = 0) -> None:
        self._window.put(owner, self._staging._copy(x), start)

    def accumulate(self, owner: int, x: Tensor, start: int = 0) -> None:
        self._window.accumulate(owner, self._staging._copy(x), start)

    def get_accumulate(self, owner: int, x: Tensor, out: Tensor, start: int = 0) -> None:
        here = self._staging._room(out)
        self._window.get_accumulate(owner, self._staging._copy(x), here, start)
        out.copy_(here)

    def start_get(self, owner: int, out: Tensor, start: int = 0) -> Request:
        here = self._staging._room(out)
        return _Landing(self._window.start_get(owner, here, start), here, out)

    def start_accumulate(self, owner: int, x: Tensor, start: int = 0) -> Request:
        return self._window.start_accumulate(owner, self._staging._copy(x), start)

    def fetch_add(self, owner: int, index: int, by: int) -> int:
        return self._window.fetch_add(owner, index, by)
