"""Bucketed averaging for two ranks, which exchange all values in one round."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from anabranch.comm.base import (
    Communicator,
    Request,
    RequestGroup,
    SizedTag,
    exchanges_directly,
    get_virtual_time,
    has_long_link,
    is_native,
    start_allreduce,
    sums_in_background,
)
from anabranch.comm.compression.codec import Codec, allocate_message, decode_mean
from anabranch.comm.compression.mean import BUCKET, BucketedMean
from anabranch.comm.reduce import divide

_TAG = SizedTag(112)
# The peer's values are buffered in full, and a longer tensor gains little from one round less.
_MAX_LENGTH, _MAX_DISTANT_LENGTH = 16 * BUCKET, 128 * BUCKET
# MPI sends a long message only after a handshake, whose reply would queue behind the data that goes the other way. The
# two directions would then take turns.
_MESSAGE_LENGTH = 2**15
_PART_BYTES = 96 << 10  # A relay forwards only whole parts, and each may take another connection.
_MAX_PARTS = 4
_MAX_BACKGROUND_BUCKETS = 96
_LAST_LENGTH = 2**12  # No computation is left to hide the last bucket, so it is short.


def can_average_in_pair(comm: Communicator, like: Tensor) -> bool:
    """Return whether `PairMean` should average uncompressed tensors such as `like` [P]."""
    is_short = len(like) <= (_MAX_DISTANT_LENGTH if has_long_link(comm) else _MAX_LENGTH)
    return comm.size == 2 and not is_native(comm) and (is_short or sums_in_background(comm))


def make_overlapped_mean(comm: Communicator, like: Tensor) -> BucketedMean:
    """Return the fastest uncompressed mean of tensors such as `like` [P] that become ready in parts."""
    return PairMean(comm, like) if can_average_in_pair(comm, like) else BucketedMean(comm, like)


def make_prompt_mean(
    comm: Communicator, like: Tensor, codec: Codec | None, charge: Callable[[int], None] | None = None
) -> BucketedMean:
    """Return a mean with the fewest rounds of messages. Its bits differ from `BucketedMean`'s only for two ranks."""
    if comm.size == 2 and codec and not (like.is_meta or exchanges_directly(comm, like)):
        return CompressedPairMean(comm, like, codec, charge)
    return BucketedMean(comm, like, codec, charge)


class PairMean(BucketedMean):
    """A `BucketedMean` without compression in which two ranks send each other whole buckets.

    They send as many bytes as with a chunk for each rank to serve. But there is no second round, which could start only
    between two layers of the backward pass. Addition commutes, so both get the sum in rank order.
    """

    def __init__(self, comm: Communicator, like: Tensor) -> None:
        super().__init__(comm, like)
        bounds = [(bucket.start, bucket.stop) for bucket in self._buckets]
        if sums_in_background(comm):  # A short first bucket starts the link early, and others cost this thread little.
            length = max(BUCKET, len(like) // _MAX_BACKGROUND_BUCKETS)
            bounds = [(max(end - length, 0), end) for end in range(len(like), 0, -length)]
        if get_virtual_time(comm) is None and bounds and (stop := bounds[-1][1]) > 2 * _LAST_LENGTH:
            bounds[-1:] = [(_LAST_LENGTH, stop), (0, _LAST_LENGTH)]
        self._buckets = [_PairBucket(comm, *ends) for ends in bounds]  # type: ignore[misc]
        self._missing = [stop - start for start, stop in bounds]


class _PairBucket:
    def __init__(self, comm: Communicator, start: int, stop: int) -> None:
        self.start, self.stop, self._comm = start, stop, comm
        self._rows: list[Tensor] = []
        self._requests: list[Request] = []

    def expect(self, x: Tensor) -> None:
        values, peer = x[self.start : self.stop], 1 - self._comm.rank
        self._rows = [values, torch.empty_like(values)]
        self._requests = [self._comm.irecv(part, peer, _TAG) for part in self._split(self._rows[1])]

    def begin(self, x: Tensor, error: Tensor) -> None:  # noqa: ARG002
        comm, values = self._comm, x[self.start : self.stop]
        if sums_in_background(comm):
            self._rows, self._requests = [values], [start_allreduce(comm, values)]
            return
        if not self._rows:
            self.expect(x)
        self._requests += [comm.isend(part, 1 - comm.rank, _TAG) for part in self._split(values)]

    def _split(self, x: Tensor) -> Sequence[Tensor]:
        return [x] if has_long_link(self._comm) else torch.split(x, _MESSAGE_LENGTH)

    def try_serve(self) -> bool:
        return True

    def wait_for_rows(self) -> None:
        pass

    def wait_for_means(self) -> None:
        RequestGroup(self._requests).wait()
        (values, *received), self._rows, self._requests = self._rows, [], []
        divide(values.add_(received[0]) if received else values, 2)


class CompressedPairMean(BucketedMean):
    """A `BucketedMean` in which two ranks send each other whole compressed buckets, in one round."""

    def __init__(self, comm: Communicator, like: Tensor, codec: Codec, charge: Callable[[int], None] | None) -> None:
        super().__init__(comm, like, codec, charge)
        self._shared = None
        self._buckets = [_CompressedPairBucket(comm, x.start, x.stop, codec) for x in self._buckets]  # type: ignore[misc]


class _CompressedPairBucket(_PairBucket):
    def __init__(self, comm: Communicator, start: int, stop: int, codec: Codec) -> None:
        super().__init__(comm, start, stop)
        self._codec = codec

    def expect(self, x: Tensor) -> None:
        values = x[self.start : self.stop]
        received = allocate_message(self._codec, values)
        self._rows = [values, torch.empty_like(received), received]
        self._requests = [self._comm.irecv(part, 1 - self._comm.rank, _TAG) for part in self._split(received)]

    def begin(self, x: Tensor, error: Tensor) -> None:
        if not self._rows:
            self.expect(x)
        values, sent, _ = self._rows
        self._codec.encode(values, error[self.start : self.stop], sent)
        self._requests += [self._comm.isend(part, 1 - self._comm.rank, _TAG) for part in self._split(sent)]

    def _split(self, x: Tensor) -> Sequence[Tensor]:
        return x.chunk(min(_MAX_PARTS, 1 + len(x) // _PART_BYTES))

    def wait_for_means(self) -> None:
        values, sent, received = self._rows
        RequestGroup(self._requests).wait()
        decode_mean(self._codec, sent, received, values)  # Both ranks must add the same numbers.
        self._rows, self._requests = [], []
