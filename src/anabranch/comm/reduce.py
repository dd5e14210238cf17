"""Reductions that combine the ranks' tensors in rank order, so that all backends give bitwise identical results.

Rows are added in rank order, `((x0 + x1) + x2) + …`. Half precision is accumulated in float32 and rounded once.
`reduce_in_order` is the arithmetic, and `OrderedReducer` is the allreduce built on it.
"""

import mmap
import platform
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from pathlib import Path

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Feature, Op
from anabranch.comm.mapped import SharedMemoryUnavailable, allocate_shared

HALF = frozenset({torch.bfloat16, torch.float16})
SMALL = 256 * 1024  # Bytes over all ranks. Below this, one allgather is faster than two exchanges of chunks.

BinaryOp = Callable[[Tensor, Tensor], Tensor]
"""An elementwise function such as `torch.mul`, for the reductions that `Op` does not name."""


def reduce_in_order(rows: Sequence[Tensor] | Tensor, op: Op | BinaryOp, out: Tensor) -> None:
    """Reduce `rows`, which holds one flat tensor per rank, into `out` in rank order.

    `rows` is a sequence of tensors of shape [n], or one tensor of shape [size, n]. `out` has shape [n].

    `out` may be the first row, but no other. A NaN in any row makes the result NaN, also for "max" and "min".
    """
    if callable(op):
        _fold(rows, op, out)
    elif op in ("max", "min"):
        _reduce_extreme(rows, op, out)
    elif out.dtype in HALF:
        total = rows[0].float()
        _add_remaining(iter(rows), total)
        if op == "mean":
            divide(total, len(rows))
        out.copy_(total)
    else:
        if len(rows) > 1:
            _add_remaining(iter(rows[1:]), torch.add(rows[0], rows[1], out=out))
        elif out is not rows[0]:
            out.copy_(rows[0])
        if op == "mean":
            divide(out, len(rows))


def divide(x: Tensor, size: int) -> None:
    """Turn the float32 or float64 sum `x` into a mean by dividing it in place by the number of ranks, `size`."""
    x.div_(size)


def _add_remaining(rows: Iterator[Tensor], total: Tensor) -> None:
    """Add `rows[1:]` to `total` in place. `total` must already contain `rows[0]`."""
    next(rows)
    for row in rows:
        total.add_(row)


def _reduce_extreme(rows: Sequence[Tensor] | Tensor, op: Op, out: Tensor) -> None:
    choose = torch.maximum if op == "max" else torch.minimum
    if out is not rows[0]:
        out.copy_(rows[0])
    for rank in range(1, len(rows)):
        choose(out, rows[rank], out=out)


def _fold(rows: Sequence[Tensor] | Tensor, op: BinaryOp, out: Tensor) -> None:
    total = rows[0].float() if out.dtype in HALF else rows[0]
    for row in rows[1:]:
        total = op(total, row)
    out.copy_(total)


def compute_chunks(length: int, size: int) -> tuple[list[int], list[int]]:
    """Split `length` elements into `size` nearly equal chunks, and return the chunks' lengths and offsets.

    The lengths differ by at most one.
    """
    base, extra = divmod(length, size)
    counts = [base + (rank < extra) for rank in range(size)]
    starts = [rank * base + min(rank, extra) for rank in range(size)]
    return counts, starts


class Workspace:
    """A scratch buffer that is reused between operations, for any dtype and device."""

    def __init__(self) -> None:
        self._memory = torch.empty(0, dtype=torch.uint8)

    def take(self, count: int, like: Tensor) -> Tensor:
        """Return `count` uninitialized elements with the dtype and device of `like`, valid until the next call."""
        size = count * like.itemsize
        if self._memory.numel() < size or self._memory.device != like.device:
            self._memory = torch.empty(size, dtype=torch.uint8, device=like.device)
        return self._memory[:size].view(like.dtype)


class OrderedReducer(ABC):
    """Allreduce and reduce-scatter in rank order. A subclass supplies the collectives that move the data.

    A small tensor is gathered on every rank, and each rank reduces all of it. A large tensor is split into one chunk
    per rank: rank r receives chunk r from every rank and reduces it, and then all ranks gather the reduced chunks.
    """

    def __init__(self, rank: int, size: int) -> None:
        self._rank, self._size = rank, size
        self._rows, self._chunk = Workspace(), Workspace()

    def allreduce(self, x: Tensor, op: Op | BinaryOp) -> None:
        """Reduce the flat tensor `x` over all ranks, in place."""
        if self._try_native_allreduce(x, op):
            return
        if x.nbytes * self._size < SMALL:
            rows = self._rows.take(self._size * len(x), x)
            self._allgather(x, rows)
            reduce_in_order(rows.view(self._size, -1).unbind(), op, x)
        else:
            counts = self._count_chunks(len(x))
            chunk = self._get_chunk_buffer(x, counts)
            self.reduce_scatter(x, counts, chunk[: counts[self._rank]], op)
            self._allgather_chunks(chunk, x, counts)

    def reduce_scatter(self, x: Tensor, counts: Sequence[int], out: Tensor, op: Op | BinaryOp) -> None:
        """Reduce `x` over all ranks, and write this rank's chunk of the result to `out`.

        `counts` holds the length of each rank's chunk. `out` may overlap `x`.
        """
        count = counts[self._rank]
        rows = self._rows.take(self._size * count, x)
        self._alltoall(x, counts, rows)
        reduce_in_order(rows.view(self._size, count).unbind(), op, out)

    def _try_native_allreduce(self, x: Tensor, op: Op | BinaryOp) -> bool:  # noqa: ARG002
        """Try to reduce `x` with the built-in allreduce of MPI or Gloo, and return whether it was used.

        A subclass uses the built-in allreduce only where its result is acceptable.
        """
        return False

    def _count_chunks(self, length: int) -> list[int]:
        """Divide `length` elements among the ranks, and return how many each rank reduces."""
        return compute_chunks(length, self._size)[0]

    def _get_chunk_buffer(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        """Return the buffer in which this rank stores the reduced values of its chunk of `x`.

        The buffer may be padded at the end.
        """
        return self._chunk.take(counts[self._rank], x)

    @abstractmethod
    def _allgather(self, x: Tensor, rows: Tensor) -> None:
        """Concatenate every rank's `x` into the flat tensor `rows`."""

    @abstractmethod
    def _alltoall(self, x: Tensor, counts: Sequence[int], rows: Tensor) -> None:
        """Send the r-th chunk of `x` to rank r, and concatenate the received chunks into the flat tensor `rows`.

        `rows` has `size * counts[rank]` elements.
        """

    @abstractmethod
    def _allgather_chunks(self, chunk: Tensor, x: Tensor, counts: Sequence[int]) -> None:
        """Concatenate every rank's reduced `chunk` into `x`, which has `sum(counts)` elements.

        `chunk` must be a buffer from `_get_chunk_buffer`.
        """


_MIN_SHARED_BYTES = 128 << 10  # Smaller tensors are reduced faster with messages.
_MAX_ROW_BYTES, _MAX_TOTAL_BYTES = 4 << 20, 32 << 20  # Shared buffer size per rank, and over all ranks.
_MAX_SHARED_RANKS = 16  # Each rank makes one torch call per rank. With more ranks, the call overhead dominates.
_NETWORK = Path("/proc/self/ns/net")
_STRONGLY_ORDERED = platform.machine().lower() in ("x86_64", "amd64")


class SharedReducer:
    """An allreduce through shared memory, for ranks on one machine.

    Rank r reduces chunk r of every rank's tensor. Two barriers separate the writes from the reads.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm: Communicator = weakref.proxy(comm)  # Avoid a cycle, so the memory is freed with the communicator.

    def can_reduce(self, x: Tensor) -> bool:
        """Return whether `x` should be reduced through shared memory. Collective, with the same result on all ranks."""
        return x.nbytes >= _MIN_SHARED_BYTES and x.is_cpu and self._memory is not None

    def allreduce(self, x: Tensor, op: Op) -> None:
        """Reduce the flat tensor `x` over all ranks, in place."""
        assert self._memory is not None
        comm, (*rows, result) = self._comm, self._memory.view(x.dtype)
        for piece in torch.split(x, len(result)):
            n, local_row = len(piece), rows[comm.rank]
            start, stop = n * comm.rank // comm.size, n * (comm.rank + 1) // comm.size
            local_row[:start], local_row[stop:n] = piece[:start], piece[stop:]
            self._synchronize()
            reduce_in_order([(piece if row is local_row else row)[start:stop] for row in rows], op, result[start:stop])
            self._synchronize()
            piece.copy_(result[:n])

    def _synchronize(self) -> None:
        """Wait for all ranks and make their writes visible. MPI does not promise that a barrier orders memory."""
        if _STRONGLY_ORDERED:  # x86 does not reorder writes with writes, or reads with reads.
            self._comm.barrier()
            return
        from anabranch.kernels.machine import memory_fence  # Imported lazily, because it loads Numba.

        memory_fence()
        self._comm.barrier()
        memory_fence()

    @cached_property
    def _memory(self) -> Tensor | None:
        """The shared-memory byte buffer through which the ranks reduce, or None if it is unavailable.

        Its shape is [ranks + 1, n]. Fault-tolerant communicators do not use it, because a rank failure could leave some
        ranks without the buffer.
        """
        comm = self._comm
        if (
            not 1 < comm.size <= _MAX_SHARED_RANKS
            or Feature.SHARED not in comm.provides
            or Feature.FAILURES in comm.provides
        ):
            return None
        # Network namespaces emulate separate hosts in slow-network experiments, so their links must not be bypassed.
        networks = torch.empty(comm.size, dtype=torch.int64)
        comm.allgather(torch.tensor([_NETWORK.stat().st_ino if _NETWORK.exists() else 0]), networks)
        if len(set(networks.tolist())) > 1:
            return None
        row = min(_MAX_ROW_BYTES, _MAX_TOTAL_BYTES // comm.size) // mmap.PAGESIZE * mmap.PAGESIZE
        try:
            return allocate_shared(comm, torch.zeros((comm.size + 1) * row, dtype=torch.uint8)).view(-1, row)
        except SharedMemoryUnavailable:
            return None
