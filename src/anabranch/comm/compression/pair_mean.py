"""Bucketed averaging for two ranks, which exchange all values in one round."""

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, RequestGroup, SizedTag, is_native, start_allreduce, sums_in_background
from anabranch.comm.compression.mean import BUCKET, BucketedMean
from anabranch.comm.reduce import divide

_TAG = SizedTag(112)
# The peer's values are buffered in full, and a longer tensor gains little from one round less.
_MAX_LENGTH = 16 * BUCKET
# MPI sends a long message only after a handshake, whose reply would queue behind the data that goes the other way. The
# two directions would then take turns.
_MESSAGE_LENGTH = 2**15


def can_average_in_pair(comm: Communicator, like: Tensor) -> bool:
    """Return whether `PairMean` should average uncompressed tensors such as `like` [P]."""
    return comm.size == 2 and not is_native(comm) and (len(like) <= _MAX_LENGTH or sums_in_background(comm))


class PairMean(BucketedMean):
    """A `BucketedMean` without compression in which two ranks send each other whole buckets.

    They send as many bytes as with a chunk for each rank to serve. But there is no second round, which could start only
    between two layers of the backward pass. Addition commutes, so both get the sum in rank order.
    """

    def __init__(self, comm: Communicator, like: Tensor) -> None:
        super().__init__(comm, like)
        self._buckets = [_PairBucket(comm, bucket.start, bucket.stop) for bucket in self._buckets]  # type: ignore[misc]


class _PairBucket:
    def __init__(self, comm: Communicator, start: int, stop: int) -> None:
        self.start, self.stop, self._comm = start, stop, comm
        self._rows: list[Tensor] = []
        self._requests = RequestGroup(())

    def begin(self, x: Tensor, error: Tensor) -> None:  # noqa: ARG002
        comm, values = self._comm, x[self.start : self.stop]
        if sums_in_background(comm):
            self._rows, self._requests = [values], RequestGroup([start_allreduce(comm, values)])
            return
        self._rows, peer = [values, torch.empty_like(values)], 1 - comm.rank
        receives = [comm.irecv(part, peer, _TAG) for part in torch.split(self._rows[1], _MESSAGE_LENGTH)]
        sends = [comm.isend(part, peer, _TAG) for part in torch.split(values, _MESSAGE_LENGTH)]
        self._requests = RequestGroup(receives + sends)

    def try_serve(self) -> bool:
        return True

    def wait_for_rows(self) -> None:
        pass

    def wait_for_means(self) -> None:
        self._requests.wait()
        (values, *received), self._rows = self._rows, []
        divide(values.add_(received[0]) if received else values, 2)
