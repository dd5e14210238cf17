"""The native allreduce, which sums with the collective of MPI, Gloo or NCCL instead of in rank order.

All ranks still get the same result, but its rounding depends on the library and the number of processes.
"""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Literal, Protocol, Self, runtime_checkable

import torch
from torch import Tensor
from torch.distributed import ProcessGroup, Work

from anabranch.comm import base, checks
from anabranch.comm.base import Communicator, CompletedRequest, Op, Request, Window
from anabranch.comm.nccl import DeviceGroup, DeviceGroups, find_obstacle, start_messages
from anabranch.comm.reduce import HALF, divide, reduce_in_order
from anabranch.comm.wrappers import CommunicatorWrapper
from anabranch.errors import flag
from anabranch.utils.notices import notice

AllreduceMode = Literal["auto", "ordered", "native"]


@runtime_checkable
class SummingLibrary(Protocol):
    """The optional members through which a communicator exposes its library's sum of float32 or float64 tensors."""

    def native_sum(self, x: Tensor) -> None:
        """Sum `x` over all ranks in place."""

    def start_native_sum(self, x: Tensor) -> Request:
        """Start summing `x` over all ranks in place."""


@contextmanager
def using_allreduce(
    comm: Communicator, mode: AllreduceMode, device: torch.device, user_group: ProcessGroup | None = None
) -> Iterator[Communicator]:
    """Yield a communicator of the processes of `comm` that sums as `mode` says. Entering and leaving are collective.

    "auto" is native if the ranks can reduce on their GPUs, and otherwise ordered. `user_group` is the user's process
    group of the same ranks, which then reduces the tensors on `device`.
    """
    if mode == "ordered" or comm.size == 1:
        yield comm
        return
    obstacle = find_obstacle(comm, device, user_group)
    if obstacle and comm.rank == 0:
        if mode == "native":
            notice(f"{flag('allreduce', 'native')} sums with MPI or Gloo instead of NCCL, because {obstacle}.")
        else:
            remedy = " Give each rank its own GPU, as with torch.cuda.set_device." if "share a GPU" in obstacle else ""
            notice(f"Sums and messages pass through host memory instead of NCCL, because {obstacle}.{remedy}")
    if obstacle or device.type == "cpu":
        yield NativeCommunicator(comm) if mode == "native" else comm
        return
    with DeviceGroups(comm, device, user_group) as groups:
        yield NativeCommunicator(comm, groups)


class NativeCommunicator(CommunicatorWrapper):
    """A communicator wrapper whose floating-point sums and means use the library's own allreduce.

    Half precision is added in float32 on a CPU. On a GPU it is sent as it is, as by DDP. Other reductions are exact,
    and do not go to the library, whose maximum may drop a NaN and whose small integers may saturate. A simulated
    communicator has no library, and adds in rank order. Broadcasts, all-gathers and exchanges stay on the GPUs too.

    Args:
        comm: The communicator of a backend, without other wrappers.
        groups: Source of the process groups for tensors on a device, or None to pass all tensors to `comm`.
    """

    def __init__(self, comm: Communicator, groups: DeviceGroups | None = None) -> None:
        super().__init__(comm)
        self._groups = groups
        self._library = comm if comm.size > 1 and isinstance(comm, SummingLibrary) else None

    @property
    def native(self) -> bool:
        return True

    @property
    def reads_gpus(self) -> bool:
        """Whether the wrapped communicator accepts GPU tensors in messages and collectives."""
        return base.supports_gpu_tensors(self._comm)

    @property
    def reduces_on(self) -> str | None:
        """The type of device, other than the CPU, whose tensors `allreduce` reduces where they are."""
        return self._groups.device.type if self._groups else None

    @property
    def exchanges_on(self) -> str | None:
        """The type of device whose tensors `start_exchange` sends from GPU to GPU."""
        return self.reduces_on if self._groups and self._groups.has_messages and self.size > 1 else None

    def start_exchange(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]) -> Request:
        assert self._groups is not None
        return _DeviceRequest(start_messages(self._group, self._groups.device, self.rank, sends, receives))

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Reduce `x` over all ranks in place."""
        self._reduce(x, op, blocking=True).wait()

    def start_allreduce(self, x: Tensor, op: Op = "sum") -> Request:
        """Start reducing `x` over all ranks in place. All ranks must start their collectives in the same order."""
        return self._reduce(x, op, blocking=False)

    def _reduce(self, x: Tensor, op: Op, *, blocking: bool) -> Request:
        is_sum, on_device = op in ("sum", "mean") and x.is_floating_point(), x.device.type == self.reduces_on
        if not (on_device or (is_sum and self._library)):
            if not blocking:
                return base.start_allreduce(self._comm, x, op)
            self._comm.allreduce(x, op)
            return CompletedRequest()
        checks.check_reduction(x, op)
        if self.size == 1 or not x.numel():
            return CompletedRequest()
        x = x.view(-1)
        if not is_sum:
            rows = x.new_empty(self.size, len(x))
            self._group.allgather([list(rows.view(torch.uint8))], [x.view(torch.uint8)]).wait()
            reduce_in_order(rows, op, x)
            return CompletedRequest()
        if on_device and x.dtype in HALF:
            if op == "mean":  # before the sum, which could overflow in float16
                divide(x, self.size)
            return _DeviceRequest(self._group.allreduce([x]))
        total = x.float() if x.dtype in HALF else x
        request = _DeviceRequest(self._group.allreduce([total])) if on_device else self._sum(total, blocking=blocking)

        def store() -> None:
            if op == "mean":
                divide(total, self.size)
            if total is not x:
                x.copy_(total)

        return base.ChainedRequest(request, store)

    def _sum(self, x: Tensor, *, blocking: bool) -> Request:
        assert self._library is not None
        if not self.reads_gpus:
            checks.check_memory(x)
        if not blocking:
            return self._library.start_native_sum(x)
        self._library.native_sum(x)  # MPI's blocking collectives are tuned separately, and usually better.
        return CompletedRequest()

    @property
    def _group(self) -> DeviceGroup:
        assert self._groups is not None
        return self._groups.connect(self._comm)

    def allgather(self, x: Tensor, out: Tensor) -> None:
        if x.device.type != self.reduces_on:
            self._comm.allgather(x, out)
            return
        checks.check_allgather(x, out, self.size)
        if self.size == 1 or not x.numel():
            out.view(-1).copy_(x.view(-1))
        else:
            self._group.allgather([list(_view_bytes(out).view(self.size, -1))], [_view_bytes(x)]).wait()

    def broadcast(self, x: Tensor, root: int) -> None:
        if x.device.type != self.reduces_on:
            self._comm.broadcast(x, root)
            return
        checks.check_tensor(x, "broadcast")
        checks.check_rank(root, self.size, "broadcast's root")
        if self.size > 1 and x.numel():
            self._group.broadcast(_view_bytes(x), root).wait()

    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        self._comm.send(x, to, tag)

    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        return self._comm.recv(out, source, tag, timeout)

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        return self._comm.isend(x, to, tag)

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        return self._comm.irecv(out, source, tag)

    def shared(self, local: Tensor) -> AbstractContextManager[Tensor]:
        return self._comm.shared(local)

    def window(self, local: Tensor) -> AbstractContextManager[Window]:
        return self._comm.window(local)

    def _wrap(self, comm: Communicator) -> Self:
        return type(self)(comm, self._groups)


def _view_bytes(x: Tensor) -> Tensor:
    return x.view(-1).view(torch.uint8)  # NCCL lacks some dtypes


class _DeviceRequest:
    """A collective on a device. With NCCL, `wait` makes the current stream wait, and does not block the host."""

    def __init__(self, work: Work) -> None:
        self._work = work

    def done(self) -> bool:
        return self._work.is_completed()

    def wait(self) -> None:
        self._work.wait()


def uses_native_buckets(comm: Communicator) -> bool:
    """Return whether uncompressed buckets go through the library's allreduce.

    The simulator has no non-blocking collectives, so it models their overlap with messages.
    """
    return base.is_native(comm) and base.get_virtual_time(comm) is None


class NativeBucket:
    """The slice `[start:stop]` of a `BucketedMean`, which the library averages in place. No rank serves a chunk."""

    def __init__(self, comm: Communicator, start: int, stop: int) -> None:
        self.start, self.stop, self._comm = start, stop, comm
        self._request: Request = CompletedRequest()

    def begin(self, x: Tensor, error: Tensor) -> None:  # noqa: ARG002
        self._request = base.start_allreduce(self._comm, x[self.start : self.stop], "mean")

    def try_serve(self) -> bool:
        return True

    def wait_for_rows(self) -> None:
        pass

    def wait_for_means(self) -> None:
        self._request.wait()
