"""The MPI collectives behind the rank-ordered allreduce of `anabranch.comm.reduce`."""

from collections.abc import Sequence
from itertools import accumulate

import torch
from torch import Tensor

from anabranch.comm.base import Op
from anabranch.comm.mpi.buffers import buffer
from anabranch.comm.mpi.library import MPI
from anabranch.comm.reduce import BinaryOp, OrderedReducer, divide

_MPI_OPS = {"sum": MPI.SUM, "mean": MPI.SUM, "max": MPI.MAX, "min": MPI.MIN}


def _chunked_buffer(x: Tensor, counts: Sequence[int]) -> list[object]:
    """Describe `x` to MPI as consecutive chunks of `counts` elements."""
    return [buffer(x), (counts, [0, *accumulate(counts[:-1])])]


class MpiReducer(OrderedReducer):
    """Allreduce over one MPI communicator. Without `ordered`, MPI chooses the order for the dtypes that it supports."""

    def __init__(self, comm: MPI.Comm, ordered: bool) -> None:
        super().__init__(comm.Get_rank(), comm.Get_size())
        self._comm, self._ordered = comm, ordered

    def _try_native_allreduce(self, x: Tensor, op: Op | BinaryOp) -> bool:
        if callable(op) or not self._allows_native(x.dtype, op):
            return False
        self._comm.Allreduce(MPI.IN_PLACE, buffer(x), _MPI_OPS[op])
        if op == "mean":
            divide(x, self._size)
        return True

    def _allows_native(self, dtype: torch.dtype, op: Op) -> bool:
        """Return whether MPI's own reduction is bitwise identical to the rank order, or need not be."""
        if dtype in (torch.int64, torch.int32):
            return True
        if dtype not in (torch.float32, torch.float64):
            return False  # Open MPI would add half precision's bit patterns, and its int8 and int16 sums saturate
        if not self._ordered:
            return True
        return self._size <= 2 and op in ("sum", "mean")  # a + b = b + a, but MPI's max may drop a NaN

    def _get_chunk_buffer(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        start = sum(counts[: self._rank])
        return x[start : start + counts[self._rank]]  # MPI gathers in place, which saves a copy

    def _allgather(self, x: Tensor, rows: Tensor) -> None:
        self._comm.Allgather(buffer(x), buffer(rows))

    def _alltoall(self, x: Tensor, counts: Sequence[int], rows: Tensor) -> None:
        self._comm.Alltoallv(_chunked_buffer(x, counts), _chunked_buffer(rows, [counts[self._rank]] * self._size))

    def _allgather_chunks(self, chunk: Tensor, x: Tensor, counts: Sequence[int]) -> None:  # noqa: ARG002
        self._comm.Allgatherv(MPI.IN_PLACE, _chunked_buffer(x, counts))
