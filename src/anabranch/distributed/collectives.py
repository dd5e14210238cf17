"""MPI's collectives that move elements between flat tensors, of any dtype; each returns when it has ended here.

They are MPI's non-blocking ones, waited for with naps: so the core is free for whoever computes meanwhile.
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
from anabranch.comm.mpi.failures import Failures, ulfm_is_live
from anabranch.comm.mpi.library import MPI
from anabranch.comm.reduce import BinaryOp, OrderedReducer
from anabranch.distributed.work import wait_until
from anabranch.errors import UsageError

_WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64, 16: torch.complex128}

_ABANDONED: list[MPI.Request] = []  # MPI may still write where they point


def check(x: Tensor, operation: str) -> None:
    """Raise a UsageError unless `x` is dense memory of this process."""
    if x.device.type != "cpu":
        raise UsageError(f"{operation} on MPI needs CPU tensors, not one on {x.device}: give it x.cpu().")
    if x.layout != torch.strided:
        raise UsageError(f"{operation} on MPI needs dense tensors, not {x.layout}: give it x.to_dense().")


def flat(x: Tensor) -> Tensor:
    """The elements of `x` [n]: its own memory if that is contiguous, else a copy."""
    return x.detach().contiguous().view(-1)


def put(values: Tensor, x: Tensor) -> None:
    """Write `values` [n], which `flat(x)` may have given, into `x`."""
    if values.data_ptr() != x.data_ptr():
        x.detach().copy_(values.view(x.shape))


def words(x: Tensor) -> NDArray[Any]:
    """The memory of `x` [n] as n numbers of some type: good for moving, whatever the dtype, not for arithmetic."""
    return x.view(_WORDS[x.itemsize]).numpy()


class Collectives:
    """The collectives of one communicator. `counts` say how many elements each rank has, or gets."""

    def __init__(self, comm: MPI.Intracomm, seconds: float) -> None:
        self.rank = comm.Get_rank()
        self.size = comm.Get_size()
        self._comm = comm
        self._seconds = seconds
        self._failures = Failures(comm, ulfm_is_live())

    def barrier(self, seconds: float | None = None) -> None:
        """Wait until all ranks have come here."""
        self._finish(self._comm.Ibarrier(), "barrier", seconds)

    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite `x` with `root`'s."""
        self._finish(self._comm.Ibcast(words(x), root), "broadcast")

    def allgather(self, x: Tensor, out: Tensor, counts: Sequence[int]) -> None:
        """Concatenate every rank's `x` into `out`."""
        if len(set(counts)) == 1:
            request = self._comm.Iallgather(words(x), words(out))
        else:
            request = self._comm.Iallgatherv(words(x), _parts(out, counts))
        self._finish(request, "all_gather")

    def gather(self, x: Tensor, out: Tensor | None, counts: Sequence[int], root: int) -> None:
        """Concatenate every rank's `x` into `root`'s `out`; the others have none."""
        self._finish(self._comm.Igatherv(words(x), None if out is None else _parts(out, counts), root), "gather")

    def scatter(self, x: Tensor | None, counts: Sequence[int], out: Tensor, root: int) -> None:
        """Deal `root`'s `x` out; the others have none."""
        self._finish(self._comm.Iscatterv(None if x is None else _parts(x, counts), words(out), root), "scatter")

    def alltoall(self, x: Tensor, counts: Sequence[int], out: Tensor, out_counts: Sequence[int]) -> None:
        """Give every rank its part of `x`, and concatenate theirs for this rank in `out`."""
        self._finish(self._comm.Ialltoallv(_parts(x, counts), _parts(out, out_counts)), "all_to_all")

    def _finish(self, request: MPI.Request, operation: str, seconds: float | None = None) -> None:
        try:
            wait_until(request.Test, self._seconds if seconds is None else seconds, operation)
        except MPI.Exception as error:
            raise self._failures.translate(error) from error
        except BaseException:  # a Ctrl-C, too
            _ABANDONED.append(request)
            raise


def _parts(x: Tensor, counts: Sequence[int]) -> list[object]:
    return [words(x), (list(counts), [0, *accumulate(counts)][:-1])]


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
        raise UsageError(f"{operation} on MPI has no {op.name}: scale the tensor first, and take ReduceOp.SUM.")
    if x.dtype not in REDUCIBLE | {torch.bool}:
        raise UsageError(f"{operation} on MPI cannot reduce {dtype_name(x)}: convert it to another dtype.")
    if op == ReduceOp.AVG and not x.is_floating_point():
        raise UsageError(f"{operation} cannot average {dtype_name(x)}: convert it to float64, or take ReduceOp.SUM.")
    if op in _BITWISE and x.is_floating_point():
        raise UsageError(f"{operation} has no {op.name} for {dtype_name(x)}, only for integers.")


class GroupReducer(OrderedReducer):
    """The reductions of one process group, on flat tensors. Look up their `op` in `OPS`."""

    def __init__(self, collectives: Collectives) -> None:
        super().__init__(collectives.rank, collectives.size)
        self._collectives = collectives

    def reduce(self, x: Tensor, op: Op | BinaryOp, root: int) -> None:
        """Reduce `x` [n] over all ranks into the `x` of `root`."""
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
