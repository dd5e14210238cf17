"""MPI's collectives that move elements between flat tensors, of any dtype; each returns when it has ended here.

They are MPI's non-blocking ones, waited for with naps: so the core is free for whoever computes meanwhile.
"""

from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor

from anabranch.comm.mpi.failures import Failures, ulfm_is_live
from anabranch.comm.mpi.library import MPI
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
