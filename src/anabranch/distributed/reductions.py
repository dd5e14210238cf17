"""torch.distributed's reduce operations on MPI, computed in rank order by `anabranch.comm.reduce`."""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.distributed import ReduceOp

from anabranch.comm.base import Op
from anabranch.comm.checks import REDUCIBLE, dtype_name
from anabranch.comm.reduce import BinaryOp, OrderedReducer
from anabranch.distributed.collectives import Collectives
from anabranch.errors import UsageError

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
