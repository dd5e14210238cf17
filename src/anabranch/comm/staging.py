"""GPU tensor support for CPU-only communicators, by staging the data through pinned CPU memory.

Window operations are always staged. Messages and collectives are passed directly if MPI is CUDA-aware, and so are
the collectives and exchanges of a native communicator that has NCCL.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Self

import torch
from torch import Tensor

from anabranch.comm import base, checks, slices
from anabranch.comm.base import Communicator, Feature, Op, Request, Window
from anabranch.comm.wrappers import CommunicatorWrapper
from anabranch.errors import Unsupported, flag
from anabranch.utils.portable import allocate_on_host


def wrap_for_device(comm: Communicator, device: torch.device) -> Communicator:
    """Return `comm`, wrapped if necessary so that it accepts tensors on `device` as well as on the CPU."""
    if device.type == "cpu" or base.get_virtual_time(comm) is not None:  # Simulated ranks are all in this process.
        return comm
    return StagingCommunicator(comm, device)


class StagingCommunicator(CommunicatorWrapper):
    """A communicator wrapper that supports GPU tensors by copying them to and from CPU memory.

    Only tensors on `device` are copied. CPU tensors are passed unchanged.
    """

    def __init__(self, comm: Communicator, device: torch.device) -> None:
        super().__init__(comm)
        self.provides = comm.provides - {Feature.SHARED}
        self._device = device
        self._direct = device.type == "cuda" and base.supports_gpu_tensors(comm)
        self.reduces_on: str | None = getattr(comm, "reduces_on", None)
        self.exchanges_on: str | None = getattr(comm, "exchanges_on", None)

    def start_exchange(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]) -> Request:
        return base.start_exchange(self._comm, sends, receives)

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        with nullcontext(x) if x.device.type == self.reduces_on else self._stage(x, "allreduce") as staged:
            self._comm.allreduce(staged, op)

    def reduce_scatter(self, x: Tensor, counts: Sequence[int], op: Op = "sum") -> None:
        with self._stage(x, "reduce_scatter") as staged:
            slices.reduce_scatter(self._comm, staged, counts, op)

    def allgather_slices(self, x: Tensor, counts: Sequence[int]) -> None:
        with self._stage(x, "allgather_slices") as staged:
            slices.allgather_slices(self._comm, staged, counts)

    def prefers_slices(self) -> bool:
        return slices.prefers_slices(self._comm)

    def start_allreduce(self, x: Tensor, op: Op = "sum") -> Request:
        if x.device.type == self.reduces_on or self._is_direct(x):
            return base.start_allreduce(self._comm, x, op)
        checks.check_tensor(x, "allreduce")
        staged = self._copy_to_cpu(x)
        return _copy_after(base.start_allreduce(self._comm, staged, op), staged, x)

    def allgather(self, x: Tensor, out: Tensor) -> None:
        if x.device.type == self.reduces_on:
            self._comm.allgather(x, out)
            return
        staged_input, staged_output = (
            self._stage(x, "allgather", written=False),
            self._stage(out, "allgather", read=False),
        )
        with staged_input as staged, staged_output as gathered:
            self._comm.allgather(staged, gathered)

    def broadcast(self, x: Tensor, root: int) -> None:
        if x.device.type == self.reduces_on:
            self._comm.broadcast(x, root)
            return
        is_root = self.rank == root
        with self._stage(x, "broadcast", read=is_root, written=not is_root) as staged:
            self._comm.broadcast(staged, root)

    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        with self._stage(x, "send", written=False) as staged:
            self._comm.send(staged, to, tag)

    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        with self._stage(out, "recv", read=False) as staged:
            return self._comm.recv(staged, source, tag, timeout)

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        with self._stage(x, "send", written=False) as staged:  # The request keeps the staged copy alive.
            return self._comm.isend(staged, to, tag)

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        if self._is_direct(out):
            return self._comm.irecv(out, source, tag)
        checks.check_tensor(out, "recv")
        staged = self._allocate_on_cpu(out)
        return _copy_after(self._comm.irecv(staged, source, tag), staged, out)

    def shared(self, local: Tensor) -> AbstractContextManager[Tensor]:
        """Open memory that all ranks share, initialized from a CPU tensor. Raise Unsupported for a GPU tensor."""
        if local.device.type != self._device.type:
            return self._comm.shared(local)
        raise Unsupported(
            f"This strategy needs shared memory, but processes cannot share memory on {self._device.type}. "
            f"Use {flag('backend')} simulated, or a strategy that sends messages, such as 'downpour'."
        )

    def split_by_node(self) -> Self:
        """Return a communicator of only this rank, because processes cannot share device memory."""
        return self.alone()

    def window(self, local: Tensor) -> AbstractContextManager[Window]:
        """Open a buffer for one-sided communication. It is in CPU memory, even if `local` is on the GPU."""
        return self._window(local)

    def _wrap(self, comm: Communicator) -> Self:
        return type(self)(comm, self._device)

    def _is_direct(self, x: Tensor) -> bool:
        """Return whether the wrapped communicator accepts `x` directly, without a copy in CPU memory."""
        return self._direct or x.device.type != self._device.type

    @contextmanager
    def _stage(self, x: Tensor, operation: str, *, read: bool = True, written: bool = True) -> Iterator[Tensor]:
        """Yield a CPU staging buffer for `x`, or `x` itself if the wrapped communicator accepts it directly.

        With `read`, the buffer is filled from `x` first. With `written`, it is copied back to `x` afterwards.
        """
        if self._is_direct(x):
            yield x
            return
        checks.check_tensor(x, operation)
        staged = self._copy_to_cpu(x) if read else self._allocate_on_cpu(x)
        yield staged
        if written:
            x.copy_(staged)

    def _copy_to_cpu(self, x: Tensor) -> Tensor:
        return self._allocate_on_cpu(x).copy_(x)

    def _allocate_on_cpu(self, x: Tensor) -> Tensor:
        return allocate_on_host(x.shape, x.dtype, for_device=self._device)

    @contextmanager
    def _window(self, local: Tensor) -> Iterator[Window]:
        on_device = local.device.type == self._device.type
        with self._comm.window(self._copy_to_cpu(local) if on_device else local) as window:
            yield _StagedWindow(window, self) if on_device else window


def _copy_after(request: Request, staged: Tensor, out: Tensor) -> Request:
    """Return a request that copies the CPU buffer `staged` to the device tensor `out` when `request` completes."""
    return base.ChainedRequest(request, lambda: out.copy_(staged))


class _StagedWindow:
    """A window in CPU memory whose operations accept tensors on a device."""

    def __init__(self, window: Window, staging: StagingCommunicator) -> None:
        self._window, self._staging = window, staging

    @property
    def local(self) -> Tensor:
        """The local buffer of this rank, which is on the CPU."""
        return self._window.local

    def get(self, owner: int, out: Tensor, start: int = 0) -> None:
        staged = self._staging._allocate_on_cpu(out)
        self._window.get(owner, staged, start)
        out.copy_(staged)

    def put(self, owner: int, x: Tensor, start: int = 0) -> None:
        self._window.put(owner, self._staging._copy_to_cpu(x), start)

    def accumulate(self, owner: int, x: Tensor, start: int = 0) -> None:
        self._window.accumulate(owner, self._staging._copy_to_cpu(x), start)

    def get_accumulate(self, owner: int, x: Tensor, out: Tensor, start: int = 0) -> None:
        staged = self._staging._allocate_on_cpu(out)
        self._window.get_accumulate(owner, self._staging._copy_to_cpu(x), staged, start)
        out.copy_(staged)

    def start_get(self, owner: int, out: Tensor, start: int = 0) -> Request:
        staged = self._staging._allocate_on_cpu(out)
        return _copy_after(self._window.start_get(owner, staged, start), staged, out)

    def start_accumulate(self, owner: int, x: Tensor, start: int = 0) -> Request:
        return self._window.start_accumulate(owner, self._staging._copy_to_cpu(x), start)

    def fetch_add(self, owner: int, index: int, by: int) -> int:
        return self._window.fetch_add(owner, index, by)
