"""A mean over a long link that keeps all its memory, and decodes each bucket while later ones are being filled.

It has the bits of `make_prompt_mean` for a pair, and otherwise those of `BucketedMean`. Its buckets are smaller than
theirs, but end on the same blocks of the codec.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import cast

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, RequestGroup, SizedTag
from anabranch.comm.compression.chunks import BLOCK
from anabranch.comm.compression.codec import Codec, allocate_message, decode_mean
from anabranch.comm.compression.mean import ChunkedBucket, choose_bucket_length
from anabranch.comm.long_link import LongLink
from anabranch.comm.reduce import divide
from anabranch.kernels.compression import REGION

LEAST_BUCKET = REGION
"""The elements of the smallest bucket. Every codec's blocks divide it."""

_TAG = SizedTag(116)
_FEW_BUCKETS = 8  # A short tensor gets no more, since each message costs the relay some time.
_MAX_BUCKETS = 32


def split_into_buckets(length: int, *, is_pair: bool) -> list[slice]:
    """Return the buckets of a tensor of that `length`, in the order in which they leave: from the last to the first."""
    unit = LEAST_BUCKET if is_pair else BLOCK
    size = unit * max(1, min(length // _FEW_BUCKETS, BLOCK) // unit, -(-length // (_MAX_BUCKETS * unit)))
    # The codec's blocks begin again after the rest at the start of the tensor.
    rest = length % (choose_bucket_length(length) if is_pair else BLOCK)
    ends = [*range(0, rest, size), *range(rest, length, size), length]
    return [slice(start, stop) for start, stop in pairwise(ends)][::-1]


def weigh(x: Tensor, weight: float, out: Tensor) -> None:
    """Store `x` times `weight` in `out`. A weight of 0 gives zeros even if `x` is not finite."""
    if not weight:
        out.zero_()
    elif weight == 1:
        out.copy_(x)
    else:
        torch.mul(x, weight, out=out)


class StreamedMean:
    """The weighted mean over the ranks of `link`, which `run` stores in the flat host tensor `values`.

    Two ranks send each other whole buckets if this `is_pair`. Otherwise they average chunks, as `ChunkedBucket`.

    Attributes:
        residual: The residual of `codec` after `run`, or an empty tensor.
        buckets: The slices of both tensors, in the order in which they leave.
        messages: The compressed mean, in the form of `BucketedMean.keep_messages`. A pair has none.
    """

    def __init__(self, link: LongLink, values: Tensor, codec: Codec | None, *, is_pair: bool) -> None:
        self.values = values
        self.residual = torch.empty(len(values) if codec else 0, dtype=values.dtype, device="cpu")
        self.buckets = split_into_buckets(len(values), is_pair=is_pair)
        self.messages = dict[int, tuple[int, Tensor]]()
        self._is_pair = is_pair
        self._can_poll = link.can_poll
        self._transfers: list[_PairBucket | _LastingBucket]
        if is_pair:
            self._transfers = [_PairBucket(link, values, each, codec) for each in self.buckets]
        else:
            self._transfers = [_LastingBucket(link, each, codec, self.messages) for each in self.buckets]

    @property
    def inputs(self) -> Tensor:
        """The memory from which `run` takes its input without a copy."""
        return self.residual if self._is_pair and len(self.residual) else self.values

    def run(self, weight: float, read: Callable[[int], tuple[Tensor, Tensor]]) -> None:
        """Average this rank's input times `weight`. Collective.

        `read` returns the input and the earlier residual of the bucket with a number. Both stay unchanged, unless the
        input is that bucket of `values` or `inputs`. Until the last bucket has been read, this waits for nothing else.
        """
        transfers = self._transfers
        served = 0
        finished = 0

        def finish_arrived() -> None:
            nonlocal finished
            while self._can_poll and finished < served and transfers[finished].has_means():
                transfers[finished].wait_for_means()
                finished += 1

        for transfer in transfers:
            transfer.expect(self.values)
        for number, transfer in enumerate(transfers):
            transfer.send(*read(number), weight, self.residual)
            while self._can_poll and served <= number and transfers[served].try_serve():
                served += 1
            finish_arrived()
        for transfer in transfers[served:]:
            transfer.wait_for_rows()
            served += 1
            finish_arrived()
        for transfer in transfers[finished:]:
            transfer.wait_for_means()


class _LastingBucket(ChunkedBucket):
    """A `ChunkedBucket` that uses the same messages in every mean, and lists those of the result in `kept`."""

    def __init__(self, link: LongLink, span: slice, codec: Codec | None, kept: dict[int, tuple[int, Tensor]]) -> None:
        super().__init__(cast(Communicator, link), span.start, span.stop, codec)
        self.kept = kept
        self._memory = list[Tensor]()
        self._taken = 0

    def expect(self, x: Tensor) -> None:
        self._taken = 0
        super().expect(x)

    def send(self, x: Tensor, earlier: Tensor, weight: float, residual: Tensor) -> None:
        weigh(x, weight, self._x[self.start : self.stop])
        if self._codec:
            residual[self.start : self.stop] = earlier
        self.begin(self._x, residual)

    def _allocate(self, rank: int) -> Tensor:
        if self._taken == len(self._memory):
            self._memory.append(super()._allocate(rank))
        self._taken += 1
        return self._memory[self._taken - 1]


class _PairBucket:
    """The `span` of `values` that two ranks send each other whole."""

    def __init__(self, link: LongLink, values: Tensor, span: slice, codec: Codec | None) -> None:
        self._link = link
        self._span = span
        self._codec = codec
        self._values = values[span]
        self._sent = allocate_message(codec, self._values) if codec else self._values
        self._received = torch.empty_like(self._sent)
        self._requests = RequestGroup([])

    def expect(self, _: Tensor) -> None:
        self._requests = RequestGroup([self._link.irecv(self._received, 1 - self._link.rank, _TAG)])

    def send(self, x: Tensor, earlier: Tensor, weight: float, residual: Tensor) -> None:
        if self._codec:  # A codec adds its two inputs and overwrites the second, so this order saves a copy.
            weigh(x, weight, following := residual[self._span])
            self._codec.encode(earlier, following, self._sent)
        else:
            weigh(x, weight, self._values)
        self._requests = RequestGroup([self._requests, self._link.isend(self._sent, 1 - self._link.rank, _TAG)])

    def try_serve(self) -> bool:
        return True

    def wait_for_rows(self) -> None:
        pass

    def has_means(self) -> bool:
        return self._requests.done()

    def wait_for_means(self) -> None:
        self._requests.wait()
        if self._codec:
            decode_mean(self._codec, self._sent, self._received, self._values)  # Both ranks must add the same numbers.
        else:
            divide(self._values.add_(self._received), 2)
