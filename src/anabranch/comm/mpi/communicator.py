"""Communicator over MPI. Importing this module initializes MPI; a process started without mpirun is a single rank."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import wraps
from itertools import accumulate
from typing import Concatenate

import torch
from torch import Tensor

from anabranch.comm import checks
from anabranch.comm import checks as records
from anabranch.comm.base import (
    CompletedRequest,
    Feature,
    Json,
    LinkUsage,
    Op,
    Request,
    RequestGroup,
    SizedTag,
    TimeSpent,
    Window,
)
from anabranch.comm.layout import are_slices_as_cheap
from anabranch.comm.long_link import SMALL_BYTES, LinkMeter
from anabranch.comm.mapped import open_shared
from anabranch.comm.mpi.buffers import MAX_BYTES, as_mpi_buffer, as_mpi_message
from anabranch.comm.mpi.failures import Alarm, FailureTracker, is_ulfm_enabled
from anabranch.comm.mpi.library import MPI
from anabranch.comm.mpi.link import MpiLink
from anabranch.comm.mpi.messages import BlockedTime, ReceiveQueues, Receiver, start_sending, start_summing
from anabranch.comm.mpi.window import open_window
from anabranch.comm.nodes import NodeReducers
from anabranch.comm.reduce import BinaryOp, OrderedReducer, divide
from anabranch.comm.slices import get_slice
from anabranch.errors import Unsupported
from anabranch.utils.launch_info import is_cuda_aware

_MPI_OPS = {"sum": MPI.SUM, "mean": MPI.SUM, "max": MPI.MAX, "min": MPI.MIN}


def _chunked_buffer(x: Tensor, counts: Sequence[int]) -> list[object]:
    """Return an MPI buffer specification that splits `x` into consecutive chunks of `counts` elements."""
    return [as_mpi_buffer(x), (counts, [0, *accumulate(counts[:-1])])]


class MpiReducer(OrderedReducer):
    """An allreduce over an MPI communicator. By default it adds in rank order, so that results are reproducible.

    If `ordered` is false, MPI chooses the order for the dtypes that it supports.
    """

    def __init__(self, comm: MPI.Comm, ordered: bool) -> None:
        super().__init__(comm.Get_rank(), comm.Get_size())
        self._comm, self._ordered = comm, ordered

    def _try_native_allreduce(self, x: Tensor, op: Op | BinaryOp) -> bool:
        if callable(op) or not self._allows_native(x.dtype, op):
            return False
        self._comm.Allreduce(MPI.IN_PLACE, as_mpi_buffer(x), _MPI_OPS[op])
        if op == "mean":
            divide(x, self._size)
        return True

    def _allows_native(self, dtype: torch.dtype, op: Op) -> bool:
        """Return whether MPI's built-in allreduce may be used for `dtype` and `op`, instead of adding in rank order.

        It may if its result is bitwise identical, or if no order is required and MPI handles the dtype correctly.
        """
        if dtype in (torch.int64, torch.int32):
            return True
        if dtype not in (torch.float32, torch.float64):
            return False  # Open MPI would add half precision's bit patterns, and its int8 and int16 sums saturate.
        if not self._ordered:
            return True
        return self._size <= 2 and op in ("sum", "mean")  # Addition commutes, but MPI's max may drop a NaN.

    def _get_chunk_buffer(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        return x[get_slice(counts, self._rank)]  # MPI gathers in place, which saves a copy.

    def _allgather(self, x: Tensor, rows: Tensor) -> None:
        self._comm.Allgather(as_mpi_buffer(x), as_mpi_buffer(rows))

    def _alltoall(self, x: Tensor, counts: Sequence[int], rows: Tensor) -> None:
        self._comm.Alltoallv(_chunked_buffer(x, counts), _chunked_buffer(rows, [counts[self._rank]] * self._size))

    def _allgather_chunks(self, chunk: Tensor, x: Tensor, counts: Sequence[int]) -> None:  # noqa: ARG002
        self._comm.Allgatherv(MPI.IN_PLACE, _chunked_buffer(x, counts))


def _split_for_mpi(x: Tensor) -> Sequence[Tensor]:
    return [x] if x.nbytes <= MAX_BYTES else torch.split(x.view(-1), MAX_BYTES // x.itemsize)


def _translate_errors[**P, R](
    method: Callable[Concatenate["MpiCommunicator", P], R],
) -> Callable[Concatenate["MpiCommunicator", P], R]:
    """Wrap `method` so that MPI exceptions become Anabranch errors and its duration counts as waiting time."""

    @wraps(method)
    def wrapper(self: "MpiCommunicator", /, *args: P.args, **kwargs: P.kwargs) -> R:
        start_time, blocked_before = (
            time.monotonic(),
            self._blocked_time.seconds,
        )  # Nested operations must not count twice.
        try:
            return method(self, *args, **kwargs)
        except MPI.Exception as error:
            raise self._failures.translate(error) from error
        finally:
            self._blocked_time.seconds = blocked_before + time.monotonic() - start_time

    return wrapper


class MpiCommunicator:
    """Implementation of `anabranch.comm.base.Communicator` over an MPI communicator. Creating it is collective.

    With `ordered=False`, MPI chooses the order of float32 and float64 additions. This is faster with 3 or more ranks,
    but rounding then depends on the MPI library and the number of elements.
    """

    def __init__(
        self,
        mpi_comm: MPI.Intracomm,
        ordered: bool = True,
        blocked_time: BlockedTime | None = None,
        provides: frozenset[Feature] | None = None,
        alarm: Alarm | None = None,
    ) -> None:
        self.rank = mpi_comm.Get_rank()
        self.size = mpi_comm.Get_size()
        self._comm = mpi_comm
        self._ordered = ordered
        self._start_time, self._blocked_time = time.monotonic(), blocked_time or BlockedTime()
        self._failures = FailureTracker(mpi_comm, is_ulfm_enabled(), alarm)
        self._expected = ReceiveQueues(mpi_comm, self._failures, self._blocked_time)
        self._receiver = Receiver(mpi_comm, self._failures, self._expected)
        self.provides = self._find_features() if provides is None else provides
        self._link: MpiLink | None = None
        self._connections: int | None = None
        self._reducer, self._nodes = MpiReducer(mpi_comm, ordered), NodeReducers(self)

    def detect_long_link(self, connections: int | None, meter: LinkMeter | None = None) -> "MpiCommunicator":
        """Switch to the transport for long links if a round trip is slow, and return this communicator. Collective.

        `connections` is the user's setting, or None to measure. A job that survives failures keeps MPI's collectives.
        """
        if not self.provides & {Feature.SHARED, Feature.FAILURES}:
            self._link = MpiLink.open(self._comm, self._failures, self._blocked_time, connections, meter or LinkMeter())
            self._nodes, self._connections = NodeReducers(self, self._link), connections
        return self

    @property
    def has_long_link(self) -> bool:
        """Whether round trips between the ranks are slow."""
        return self._link is not None

    @property
    def link_usage(self) -> LinkUsage | None:
        """The traffic of this rank on long links so far, or None if there is no such link."""
        return self._link.meter.read() if self._link else None

    def _find_link(self, x: Tensor) -> MpiLink | None:
        return self._link if x.is_cpu and x.numel() else None

    @classmethod
    def world(cls, ordered: bool = True) -> "MpiCommunicator":
        """Return a communicator over a duplicate of `COMM_WORLD`, which isolates its messages from other libraries."""
        return cls(MPI.COMM_WORLD.Dup(), ordered)

    def clock(self) -> float:
        """Return the wall-clock seconds since this process created its initial communicator."""
        return time.monotonic() - self._start_time

    def time_spent(self) -> TimeSpent:
        """Return the wall-clock seconds spent computing and waiting.

        All time inside communication operations counts as waiting, including transfers and reductions.
        """
        return TimeSpent(self.clock() - self._blocked_time.seconds, self._blocked_time.seconds)

    @property
    def reads_gpus(self) -> bool:
        """Whether the MPI library is CUDA-aware and accepts GPU tensors."""
        return is_cuda_aware()

    @_translate_errors
    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Reduce `x` in place over all ranks. The reduction runs in rank order unless `ordered` is false."""
        checks.check_reduction(x, op)
        for piece in _split_for_mpi(x):
            reducer = self._nodes.find(piece) if self._ordered or Feature.SHARED in self.provides else None
            if (route := reducer or self._find_link(piece)) is None:
                self._failures.guard_collective()
            (route or self._reducer).allreduce(piece.view(-1), op)

    @_translate_errors
    def start_allreduce(self, x: Tensor, op: Op = "sum") -> Request:
        """Start reducing `x` in place over all ranks. This blocks unless `x` is small and the link is long."""
        if x.nbytes <= SMALL_BYTES and (link := self._find_link(x)):
            checks.check_reduction(x, op)
            return link.start_small_allreduce(x.view(-1), op)
        self.allreduce(x, op)
        return CompletedRequest()

    @_translate_errors
    def reduce_scatter(self, x: Tensor, counts: Sequence[int], op: Op = "sum") -> None:
        """Reduce this rank's slice of `x` over all ranks in rank order, in place. See `anabranch.comm.slices`."""
        checks.check_reduction(x, op)
        if reducer := self._nodes.find(x):
            reducer.reduce_scatter(x, counts, op)
        elif x.nbytes > MAX_BYTES:
            self.allreduce(x, op)
        else:
            self._failures.guard_collective()
            self._reducer.reduce_scatter(x, counts, x[get_slice(counts, self.rank)], op)

    @_translate_errors
    def allgather_slices(self, x: Tensor, counts: Sequence[int]) -> None:
        """Fill `x` with each rank's slice of its own `x`. See `anabranch.comm.slices`."""
        if (reducer := self._nodes.find(x)) is None and x.nbytes > MAX_BYTES:
            for rank in range(self.size):
                self.broadcast(x[get_slice(counts, rank)], rank)
            return
        if reducer is None:
            self._failures.guard_collective()
        (reducer or self._reducer).allgather_slices(x, counts)

    def prefers_slices(self) -> bool:
        """Return whether `reduce_scatter` and `allgather_slices` send no more than `allreduce`. Collective."""
        return not self._link and are_slices_as_cheap(self._nodes.shape)

    def add_waiting(self, seconds: float) -> None:
        """Count `seconds` that this rank has waited for others outside the communicator as waiting time."""
        self._blocked_time.seconds += seconds

    @_translate_errors
    def native_sum(self, x: Tensor) -> None:
        """Sum the float32 or float64 tensor `x` over all ranks in place with `MPI_Allreduce`."""
        self._failures.guard_collective()
        for piece in _split_for_mpi(x):
            self._comm.Allreduce(MPI.IN_PLACE, as_mpi_buffer(piece), MPI.SUM)

    @_translate_errors
    def start_native_sum(self, x: Tensor) -> Request:
        """Start summing the float32 or float64 tensor `x` over all ranks in place with `MPI_Iallreduce`."""
        requests = [start_summing(self._comm, each, self._failures, self._blocked_time) for each in _split_for_mpi(x)]
        return requests[0] if len(requests) == 1 else RequestGroup(requests)

    @_translate_errors
    def allgather(self, x: Tensor, out: Tensor) -> None:
        """Concatenate every rank's `x`, in rank order, into `out`, which has `size` times as many elements."""
        checks.check_allgather(x, out, self.size)
        if link := self._find_link(x):
            link.allgather(x.view(-1), out.view(self.size, -1))
            return
        if out.nbytes > MAX_BYTES:
            out.view(self.size, -1)[self.rank].copy_(x.view(-1))
            for rank, row in enumerate(out.view(self.size, -1)):
                self.broadcast(row, rank)
            return
        self._failures.guard_collective()
        self._comm.Allgather(as_mpi_buffer(x), as_mpi_buffer(out))

    @_translate_errors
    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite `x` on every rank with the value from rank `root`."""
        checks.check_tensor(x, "broadcast")
        checks.check_rank(root, self.size, "broadcast's root")
        if link := self._find_link(x):
            link.broadcast(x.view(-1), root)
            return
        self._failures.guard_collective()
        for piece in _split_for_mpi(x):
            self._comm.Bcast(as_mpi_buffer(piece), root)

    @_translate_errors
    def barrier(self) -> None:
        """Block until all ranks have entered the barrier."""
        self._failures.guard_collective()
        self._comm.Barrier()

    @_translate_errors
    def gather(self, record: Json, root: int = 0) -> list[Json] | None:
        """Collect the JSON-serializable object `record` from each rank on rank `root`.

        Return the objects in rank order on `root`, and None on the other ranks.
        """
        checks.check_rank(root, self.size, "gather's root")
        data = torch.frombuffer(bytearray(records.encode_record(record)), dtype=torch.uint8)
        sizes = torch.empty(self.size, dtype=torch.int64)
        self._failures.guard_collective()
        self._comm.Gather(as_mpi_buffer(torch.tensor([len(data)])), as_mpi_buffer(sizes), root)
        if self.rank != root:
            self._comm.Gatherv(as_mpi_buffer(data), None, root)
            return None
        gathered = bytearray(int(sizes.sum()))
        self._comm.Gatherv(as_mpi_buffer(data), [gathered, sizes.tolist(), MPI.BYTE], root)
        ends = sizes.cumsum(0).tolist()
        return [
            records.decode_record(gathered[end - size : end]) for size, end in zip(sizes.tolist(), ends, strict=True)
        ]

    @_translate_errors
    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        """Send `x` to rank `to` and return once `x` can be reused. A large message blocks until it is received."""
        checks.check_send(x, self.rank, self.size, to, tag)
        if alarm := self._failures.alarm:
            alarm.wait(self._comm.Isend(as_mpi_message(x), to, tag))
        elif self._failures.ulfm_enabled:  # MPI's own wait can abort this rank if the receiver dies.
            start_sending(self._comm, x, to, tag, self._failures, self._blocked_time).wait()
        else:
            self._comm.Send(as_mpi_message(x), to, tag)

    @_translate_errors
    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        """Receive a message into `out` and return the sender's rank.

        The size of the message is checked but its dtype is not, so int32 and float32 are indistinguishable. With
        `source=None`, senders are served round-robin, and `PeerLost` is raised once for each rank failure. Call `recv`
        again to continue.
        """
        checks.check_recv(out, self.rank, self.size, source, tag, timeout)
        return self._receiver.recv(out, source, tag, timeout)

    @_translate_errors
    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        """Start a non-blocking send of `x` to rank `to`. Do not modify `x` until the request completes."""
        checks.check_send(x, self.rank, self.size, to, tag)
        if isinstance(tag, SizedTag) and (link := self._find_link(x)):
            return link.isend(x, to, tag)
        return start_sending(self._comm, x, to, tag, self._failures, self._blocked_time)

    @_translate_errors
    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        """Start a non-blocking receive from rank `source` into `out`.

        If the message has a different size, the request's `done` or `wait` raises `CommunicationError`.
        """
        checks.check_recv(out, self.rank, self.size, source, tag, None)
        if isinstance(tag, SizedTag) and (link := self._find_link(out)):
            return link.irecv(out, source, tag)
        return self._expected.start(out, source, tag)

    @contextmanager
    def shared(self, local: Tensor) -> Iterator[Tensor]:
        """Open a 1-D tensor in memory that all ranks share. Opening and closing are collective.

        Raises:
            Unsupported: The ranks are on more than one node.
            CommunicationError: `local` differs in size or dtype between ranks, or there is too little shared memory.
        """
        checks.check_shared(local)
        if Feature.SHARED not in self.provides:
            raise checks.make_multi_node_error(self.size)
        checks.check_memory(local)
        with open_shared(self, local) as memory:
            yield memory

    @contextmanager
    def window(self, local: Tensor) -> Iterator[Window]:
        """Open a one-sided window initialized with each rank's tensor `local`. Opening and closing are collective.

        Raises:
            Unsupported: The ranks are on more than one node.
        """
        checks.check_window(local)
        if Feature.WINDOW not in self.provides:
            raise Unsupported(
                f"One-sided MPI communication needs all {self.size} ranks on one node, but they are on several nodes, "
                "where it would stall. Use dedicated parameter server ranks, or launch on one node."
            )
        try:
            with open_window(self._comm, local, self._failures) as window:
                yield window
        except MPI.Exception as error:
            raise self._failures.translate(error) from error

    @_translate_errors
    def split(self, color: int | None, key: int = 0) -> "MpiCommunicator | None":
        """Split the ranks into one communicator per `color`, ordered by (`key`, rank). Return None for color None."""
        checks.check_color(color)
        self._failures.guard_collective()
        subcomm = self._comm.Split(MPI.UNDEFINED if color is None else color, key)
        return None if subcomm == MPI.COMM_NULL else self._derive(MPI.Intracomm(subcomm))

    @_translate_errors
    def split_by_node(self) -> "MpiCommunicator":
        """Return a communicator of the ranks on this node. Collective."""
        self._failures.guard_collective()
        return self._derive(MPI.Intracomm(self._comm.Split_type(MPI.COMM_TYPE_SHARED)))

    def alone(self) -> "MpiCommunicator":
        """Return a communicator that contains only this rank. Not collective."""
        # COMM_SELF needs no duplicate: a rank never sends to itself, so no other library can intercept a message.
        return self._derive(MPI.COMM_SELF)

    def failed(self) -> frozenset[int]:
        """Return the ranks that are known to have failed. The set is always empty without MPI fault tolerance."""
        return self._failures.get_failed_ranks()

    @_translate_errors
    def shrink(self) -> "MpiCommunicator":
        """Return a communicator of the surviving ranks, in their original order.

        If a rank has failed, this aborts all pending operations on the old communicator.

        Raises:
            Unsupported: MPI fault tolerance (ULFM) is not enabled.
        """
        if not self._failures.ulfm_enabled:
            raise Unsupported(
                "Continuing after a rank failure needs MPI fault tolerance. Launch with `mpirun --with-ft ulfm` "
                "(Open MPI 5)."
            )
        # Revoking unblocks survivors that are waiting for another survivor and would otherwise never call shrink.
        if self._failures.get_failed_ranks() and not self._comm.Is_revoked():
            self._comm.Revoke()
        while (survivors := self._try_shrink()) is None:
            pass
        return self._derive(survivors, self.provides)

    def _try_shrink(self) -> MPI.Intracomm | None:
        """Try to create a communicator of the surviving ranks. Return None if another rank fails meanwhile.

        Either all surviving ranks get a communicator, or all get None.
        """
        survivors = None
        with suppress(MPI.Exception):
            survivors = MPI.Intracomm(self._comm.Shrink())
        return survivors if self._failures.agree(survivors is not None) else None

    def _derive(self, mpi_comm: MPI.Intracomm, provides: frozenset[Feature] | None = None) -> "MpiCommunicator":
        derived = MpiCommunicator(mpi_comm, self._ordered, self._blocked_time, provides, self._failures.alarm)
        derived._start_time = self._start_time
        return derived.detect_long_link(self._connections, self._link.meter) if self._link else derived

    def _find_features(self) -> frozenset[Feature]:
        features = {Feature.ANY_SOURCE}
        node = self._comm.Split_type(MPI.COMM_TYPE_SHARED)
        if node.Get_size() == self.size:
            features |= {Feature.WINDOW, Feature.SHARED}
        node.Free()
        if self._failures.ulfm_enabled:
            features.add(Feature.FAILURES)
        return frozenset(features)
