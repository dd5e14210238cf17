"""Blocking MPI collectives on flat tensors of any dtype.

They poll MPI's non-blocking collectives and sleep in between, which leaves the core free for computation.
"""

from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.distributed import ReduceOp

from anabranch.comm.base import Op
from anabranch.comm.checks import REDUCIBLE, dtype_name
from anabranch.comm.mpi.failures import FailureTracker, is_ulfm_enabled
from anabranch.comm.mpi.library import MPI
from anabranch.comm.reduce import BinaryOp, OrderedReducer
from anabranch.distributed.work import wait_until
from anabranch.errors import UsageError

_DTYPE_BY_ITEMSIZE = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64, 16: torch.complex128}

_ABANDONED: list[MPI.Request] = []  # Interrupted requests stay alive, because MPI may still write to their buffers.


def check_dense_cpu(x: Tensor, operation: str) -> None:
    """Raise a UsageError unless `x` is a dense CPU tensor."""
    if x.device.type != "cpu":
        raise UsageError(f"{operation} on MPI needs CPU tensors, but got one on {x.device}. Pass x.cpu().")
    if x.layout != torch.strided:
        raise UsageError(f"{operation} on MPI needs dense tensors, but got {x.layout}. Pass x.to_dense().")


def flatten_contiguous(x: Tensor) -> Tensor:
    """Return `x` flattened to 1-D, as a view if it is contiguous and as a copy otherwise."""
    return x.detach().contiguous().view(-1)


def copy_back(values: Tensor, x: Tensor) -> None:
    """Copy the flat tensor `values` into `x`, unless they already share memory."""
    if values.data_ptr() != x.data_ptr():
        x.detach().copy_(values.view(x.shape))


def as_raw_array(x: Tensor) -> NDArray[Any]:
    """View the flat tensor `x` as a NumPy array with the same element size, so that MPI can transfer any dtype.

    The array is suitable for copying, but not for reductions.
    """
    return x.view(_DTYPE_BY_ITEMSIZE[x.itemsize]).numpy()


class Collectives:
    """Blocking collectives on one MPI communicator. `counts` arguments hold the number of elements for each rank."""

    def __init__(self, comm: MPI.Intracomm, seconds: float) -> None:
        self.rank = comm.Get_rank()
        self.size = comm.Get_size()
        self._comm = comm
        self._timeout_seconds = seconds
        self._failures = FailureTracker(comm, is_ulfm_enabled())

    def barrier(self, seconds: float | None = None) -> None:
        """Block until all ranks have entered the barrier."""
        self._wait(self._comm.Ibarrier(), "barrier", seconds)

    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite `x` with the value from rank `root`."""
        self._wait(self._comm.Ibcast(as_raw_array(x), root), "broadcast")

    def allgather(self, x: Tensor, out: Tensor, counts: Sequence[int]) -> None:
        """Concatenate every rank's `x` into `out`."""
        if len(set(counts)) == 1:
            request = self._comm.Iallgather(as_raw_array(x), as_raw_array(out))
        else:
            request = self._comm.Iallgatherv(as_raw_array(x), _chunked_buffer(out, counts))
        self._wait(request, "all_gather")

    def gather(self, x: Tensor, out: Tensor | None, counts: Sequence[int], root: int) -> None:
        """Concatenate every rank's `x` into `out` on rank `root`. The other ranks pass `out=None`."""
        self._wait(
            self._comm.Igatherv(as_raw_array(x), None if out is None else _chunked_buffer(out, counts), root), "gather"
        )

    def scatter(self, x: Tensor | None, counts: Sequence[int], out: Tensor, root: int) -> None:
        """Send one chunk of `x` from rank `root` to each rank's `out`. The other ranks pass `x=None`."""
        self._wait(
            self._comm.Iscatterv(None if x is None else _chunked_buffer(x, counts), as_raw_array(out), root), "scatter"
        )

    def alltoall(self, x: Tensor, counts: Sequence[int], out: Tensor, out_counts: Sequence[int]) -> None:
        """Send one chunk of `x` to each rank, and concatenate the received chunks into `out`."""
        self._wait(self._comm.Ialltoallv(_chunked_buffer(x, counts), _chunked_buffer(out, out_counts)), "all_to_all")

    def _wait(self, request: MPI.Request, operation: str, seconds: float | None = None) -> None:
        try:
            wait_until(request.Test, self._timeout_seconds if seconds is None else seconds, operation)
        except MPI.Exception as error:
            raise self._failures.translate(error) from error
        except BaseException:  # This includes Ctrl-C.
            _ABANDONED.append(request)
            raise


def _chunked_buffer(x: Tensor, counts: Sequence[int]) -> list[object]:
    return [as_raw_array(x), (list(counts), [0, *accumulate(counts)][:-1])]


_BITWISE: dict[object, BinaryOp] = {
    ReduceOp.BAND: torch.bitwise_and,
    ReduceOp.BOR: torch.bitwise_or,
    ReduceOp.BXOR: torch.bitwise_xor,
}
OPS: dict[object, Op | BinaryOp] = {
    ReduceOp.SUM: "sum",
    ReduceOp.AVG: "mean",
    ReduceOp.MIN: "min",
    ReduceOp.MAX: "max",
    ReduceOp.PRODUCT: torch.mul,
    **_BITWISE,
}


def check_reduction(x: Tensor, op: ReduceOp.RedOpType, operation: str) -> None:
    """Raise a UsageError unless `op` can reduce the dtype of `x`."""
    if op not in OPS:
        raise UsageError(f"{operation} on MPI does not support {op.name}. Scale the tensor first and use ReduceOp.SUM.")
    if x.dtype not in REDUCIBLE | {torch.bool}:
        raise UsageError(
            f"{operation} on MPI cannot reduce {dtype_name(x)} tensors. Convert to a dtype such as float32 or int64."
        )
    if op == ReduceOp.AVG and not x.is_floating_point():
        raise UsageError(f"{operation} cannot average {dtype_name(x)} tensors. Convert to float64 or use ReduceOp.SUM.")
    if op in _BITWISE and x.is_floating_point():
        raise UsageError(f"{operation} does not support {op.name} for {dtype_name(x)} tensors. Use an integer dtype.")


class GroupReducer(OrderedReducer):
    """Reductions of flat tensors over one process group, computed in rank order.

    The `op` arguments are values of `OPS`.
    """

    def __init__(self, collectives: Collectives) -> None:
        super().__init__(collectives.rank, collectives.size)
        self._collectives = collectives

    def reduce(self, x: Tensor, op: Op | BinaryOp, root: int) -> None:
        """Reduce the flat tensor `x` over all ranks, and store the result in `x` on rank `root`."""
        counts = self._count_chunks(len(x))
        chunk = self._get_chunk_buffer(x, counts)
        self.reduce_scatter(x, counts, chunk, op)
        self._collectives.gather(chunk, x if self._rank == root else None, counts, root)

    def _allgather(self, x: Tensor, rows: Tensor) -> None:
        self._collectives.allgather(x, rows, [len(x)] * self._size)

    def _alltoall(self, x: Tensor, counts: Sequence[int], rows: Tensor) -> None:
        self._collectives.alltoall(x, counts, rows, [counts[self._rank]] * self._size)

    def _allgather_chunks(self, chunk: Tensor, x: Tensor, counts: Sequence[int]) -> None:
        self._collectives.allgather(chunk, x, counts)
