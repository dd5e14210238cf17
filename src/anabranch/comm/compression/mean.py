"""Averaging of tensors over all ranks with compression, either in buckets or by low-rank approximation.

The bucketed mean is DoubleSqueeze (Tang, Yu, Lian, Zhang & Liu 2019): the messages to the server and its replies are
both compressed, with error feedback on both sides. With codec Q, residual δ and n ranks:

    rank i, for each chunk r of a bucket        rank r, the server of chunk r
        v ← g_i + δ_i
        send Q(v);  δ_i ← v - Q(v)                  v ← 1/n Σ Q(v_i) + δ
        g ← Q(v)                                    send Q(v) to all;  δ ← v - Q(v)

Deviation: every rank is the server of one chunk, unless the link has a center, which then serves all. A server does not
compress its own contribution. Without a codec, the result is bitwise identical to `Communicator.allreduce`, because the
rows are added in rank order.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from anabranch.comm.base import (
    Communicator,
    Request,
    RequestGroup,
    SizedTag,
    exchanges_directly,
    has_long_link,
    list_servers,
)
from anabranch.comm.compression.chunks import BLOCK, average_chunk, split_into_blocks, split_into_chunks
from anabranch.comm.compression.codec import Codec, prepare_codec
from anabranch.comm.compression.shared_mean import SharedMean
from anabranch.comm.native import NativeBucket, uses_native_buckets
from anabranch.seeding import generator

if TYPE_CHECKING:
    from anabranch.comm.compression import device_bucket

BUCKET = BLOCK  # Elements in the smallest bucket.
_MIN_BUCKETS, _MAX_BLOCKS = 8, 32  # Long tensors get buckets of several blocks, to pay for fewer messages.
_MAX_META_BUCKETS = 32  # A meta tensor with more gets `_MIN_BUCKETS`, so that a large model is simulated quickly.
_BUNDLES = 8
_STAGE_BYTES = 32 << 20  # of messages in each stage on a long link: a round trip of 100 ms at 2.5 Gbit/s
_TO_SERVER, _TO_ALL = SizedTag(110), SizedTag(111)
_NOTHING = torch.empty(0, device="cpu")
_META_BYTES = torch.empty(2**60, dtype=torch.uint8, device="meta")


def choose_bucket_length(length: int) -> int:
    """Return the length of the buckets in which `BucketedMean` divides a tensor of that `length`, from its end."""
    return BUCKET * min(max(length // (BUCKET * _MIN_BUCKETS), 1), _MAX_BLOCKS)


class BucketedMean:
    """An allreduce that averages a flat tensor over all ranks in buckets, with optional compression.

    The buckets are sent from the last to the first. With a codec, the tensor is unchanged until `finish`. Without one,
    it is sent and overwritten in place, so its contents are undefined until then.

    Args:
        comm: Communicator of the ranks to average over.
        like: Tensor [P] with the length, dtype and device of the tensors to average.
        codec: Codec for the messages, or None for no compression.
        charge: Callback that receives the cost of compression, in weight updates, to charge it as virtual time.

    Attributes:
        error: This rank's error-feedback residual [P], or empty without a codec. It must be saved in checkpoints.
    """

    def __init__(
        self, comm: Communicator, like: Tensor, codec: Codec | None = None, charge: Callable[[int], None] | None = None
    ) -> None:
        self.error = torch.zeros_like(like) if codec else like.new_empty(0)
        codec = prepare_codec(codec, like) if codec else None
        length = choose_bucket_length(len(like))
        is_coarse = like.is_meta and len(like) > length * _MAX_META_BUCKETS
        if is_coarse:
            length = len(like) // _MIN_BUCKETS
        ends = range(len(like), 0, -length)
        self._buckets: Sequence[ChunkedBucket | NativeBucket | device_bucket.DeviceBucket]
        if codec is None and uses_native_buckets(comm):
            self._buckets = [NativeBucket(comm, max(end - length, 0), end) for end in ends]
        elif codec and exchanges_directly(comm, like):
            from anabranch.comm.compression.device_bucket import DeviceBucket  # Only GPUs need it.

            self._buckets = [DeviceBucket(comm, max(end - length, 0), end, codec) for end in ends]
        else:
            kind = _MetaBucket if like.is_meta else ChunkedBucket
            kind = _BundledBucket if is_coarse and comm.size > 2 * _BUNDLES else kind
            self._buckets = [kind(comm, max(end - length, 0), end, codec) for end in ends]
        self._missing = [bucket.stop - bucket.start for bucket in self._buckets]
        self._comm, self._codec, self._num_started = comm, codec, 0
        self._charge, self._cost = charge, round(codec.effort * len(like)) if codec else 0

    def __call__(self, x: Tensor) -> None:
        """Replace the flat tensor `x` with its mean over all ranks. Collective."""
        if self._shared:
            self._shared(x, self.error)
        elif has_long_link(self._comm):
            self._stream(x)
        else:
            self.mark_ready(x, 0, len(x))
            self.finish()

    def keep_messages(self) -> dict[int, tuple[int, Tensor]]:
        """Return a dictionary that receives the length and the message of each chunk of the mean, by its start."""
        messages = dict[int, tuple[int, Tensor]]()
        for bucket in self._buckets:
            assert isinstance(bucket, ChunkedBucket)
            bucket.kept = messages
        return messages

    def _stream(self, x: Tensor) -> None:
        """Average `x` over a long link, in a pipeline that holds the messages of only a few buckets."""
        buckets, length = self._buckets, max((b.stop - b.start for b in self._buckets), default=1)
        lead = max(2, _STAGE_BYTES // (self._codec.size(length, x.dtype) if self._codec else length * x.itemsize))
        stages: list[Callable[[Any], None]] = [
            lambda bucket: self._expect(x, [bucket]),
            lambda bucket: bucket.begin(x, self.error),
            lambda bucket: bucket.wait_for_rows(),
            lambda bucket: bucket.wait_for_means(),
        ]
        for _, stage, number in sorted((n + s * lead, s, n) for s in range(len(stages)) for n in range(len(buckets))):
            stages[stage](buckets[number])
        self._end()

    def _expect(self, x: Tensor, buckets: Sequence[object]) -> None:
        for bucket in buckets if has_long_link(self._comm) else ():
            if expect := getattr(bucket, "expect", None):
                expect(x)

    @cached_property
    def _shared(self) -> SharedMean | None:
        """The faster route for blocking calls on one machine, if there is one. The first use is collective."""
        if self._codec is None or len(self.error) <= BLOCK or not self.error.is_cpu:
            return None
        return SharedMean.try_create(self._comm, self._codec, self.error.dtype)

    def mark_ready(self, x: Tensor, start: int, stop: int) -> None:
        """Mark `x[start:stop]` as ready to send, and start averaging every bucket that is now complete.

        This also advances the buckets that were started earlier.
        """
        for number, bucket in enumerate(self._buckets):
            self._missing[number] -= max(0, min(stop, bucket.stop) - max(start, bucket.start))
        while self._num_started < len(self._buckets) and not self._missing[self._num_started]:
            self._expect(x, () if self._num_started else self._buckets)
            self._buckets[self._num_started].begin(x, self.error)
            self._num_started += 1
        self._advance()

    def begin(self, x: Tensor) -> None:
        """Start sending all buckets of the flat tensor `x`, without blocking."""
        self._expect(x, self._buckets)
        for bucket in self._buckets:
            bucket.begin(x, self.error)

    def serve(self) -> None:
        """Do this rank's share of the allreduce: average one chunk of every bucket and send it to all ranks.

        This blocks until the other ranks' values for those chunks have arrived.
        """
        for bucket in self._buckets:
            bucket.wait_for_rows()

    def finish(self) -> None:
        """Block until the averaging has finished, so that the input tensor holds the mean over all ranks.

        The input is the tensor that was passed to `mark_ready` or `begin`.
        """
        for _ in self.iter_finished():
            pass

    def iter_finished(self) -> Iterator[slice]:
        """Do what `finish` does, and yield each slice of the input tensor as soon as it holds the mean."""
        self.serve()
        for bucket in self._buckets:
            bucket.wait_for_means()
            yield slice(bucket.start, bucket.stop)
        self._end()

    def _end(self) -> None:
        self._missing, self._num_started = [bucket.stop - bucket.start for bucket in self._buckets], 0
        if self._charge and self._cost:
            self._charge(self._cost)

    def _advance(self) -> None:
        """Make progress on the started buckets without blocking.

        This rank averages its chunk of a bucket, and sends the mean, once all ranks' values for it have arrived. The
        chunks are handled in bucket order.
        """
        for bucket in self._buckets[: self._num_started]:
            if not bucket.try_serve():
                return


class ChunkedBucket:
    """One bucket of an allreduce: the slice `[start:stop]` of a flat tensor, and its messages in flight.

    Each block of the slice is split into one chunk per server. A server averages its own chunks, and one message holds
    all of them. Without a codec, the slice is one block, and its chunks themselves are the messages. Buffers are held
    only while they are in flight.
    """

    def __init__(self, comm: Communicator, start: int, stop: int, codec: Codec | None) -> None:
        self.start, self.stop = start, stop
        self._comm, self._codec = comm, codec
        # Each rank starts with its neighbor, so that the ranks do not all send to the same peer at once.
        peers = [(comm.rank + step) % comm.size for step in range(1, comm.size)]
        servers = list_servers(comm)
        self._servers = peers if len(servers) == comm.size else [rank for rank in servers if rank != comm.rank]
        self._is_server = comm.rank in servers
        self._clients = peers if self._is_server else []
        self._x = self._error = _NOTHING
        self._messages: dict[int, Tensor] = {}  # For each rank's chunks: first this rank's values, then the mean.
        self._rows: dict[int, Tensor] = {}  # The other ranks' values for this rank's chunk.
        self._sending: list[Request] = []
        self._row_receives: Request | None = None  # Receives for this rank's chunk, or None once the chunk is averaged.
        self._mean_receives: Request | None = None
        self.kept: dict[int, tuple[int, Tensor]] | None = None

    @cached_property
    def _chunks(self) -> dict[int, tuple[slice, ...]]:
        """The chunks of each server."""
        servers = list_servers(self._comm)
        blocks = split_into_blocks(self.start, self.stop) if self._codec else [(self.start, self.stop)]
        chunks = zip(*(split_into_chunks(*block, len(servers)) for block in blocks), strict=True)
        return dict(zip(servers, chunks, strict=True))

    def expect(self, x: Tensor) -> None:
        """Start the receives of both rounds before `begin`, so that no message waits for its receiver to ask for it."""
        self._x = x
        self._receive_rows()
        self._messages = {
            rank: self._allocate(rank) if self._codec else x[self._chunks[rank][0]] for rank in self._servers
        }
        self._receive_means()

    def begin(self, x: Tensor, error: Tensor) -> None:
        """Start averaging this bucket by sending each chunk of `x` to the rank responsible for it.

        This also starts receiving the other ranks' values for this rank's chunk.
        """
        comm, self._x, self._error = self._comm, x, error
        for rank in self._servers:
            self._messages[rank] = self._encode(self._iter_values(rank), rank)
            self._sending.append(comm.isend(self._messages[rank], rank, _TO_SERVER))
        if self._row_receives is None:
            self._receive_rows()

    def _receive_rows(self) -> None:
        comm = self._comm
        self._rows = {rank: self._allocate(comm.rank) for rank in self._clients}
        self._row_receives = RequestGroup([comm.irecv(row, rank, _TO_SERVER) for rank, row in self._rows.items()])

    def _receive_means(self) -> None:
        # A peer replies only after it has received all of this rank's values, so its reply can overwrite them.
        self._mean_receives = RequestGroup([self._comm.irecv(self._messages[r], r, _TO_ALL) for r in self._servers])

    def try_serve(self) -> bool:
        """Do this rank's share of the averaging if its inputs have arrived, and return whether that share is done."""
        if self._row_receives is not None and self._row_receives.done():
            self._serve()
        return self._row_receives is None

    def wait_for_rows(self) -> None:
        """Wait for every rank's contribution to the chunk that this rank averages, then send the mean to all ranks."""
        if self._row_receives is not None:
            self._row_receives.wait()
            self._serve()

    def has_means(self) -> bool:
        """Return whether `wait_for_means` would not block, once this rank has done its share."""
        return (self._mean_receives is None or self._mean_receives.done()) and RequestGroup(self._sending).done()

    def wait_for_means(self) -> None:
        """Wait for the averaged chunks from the other ranks, and decompress them into the tensor being averaged."""
        if self._mean_receives is not None:
            self._mean_receives.wait()
        self._decode()
        RequestGroup(self._sending).wait()
        self._x, self._messages, self._sending, self._mean_receives = _NOTHING, {}, [], None

    def _iter_values(self, rank: int) -> Iterator[Tensor]:
        for chunk in self._chunks[rank]:
            yield self._x[chunk]

    def _decode(self) -> None:
        if self._codec:
            for rank, message in self._messages.items():
                for chunk, part in zip(self._chunks[rank], self._split(message, rank), strict=True):
                    self._codec.decode(part, self._x[chunk])
                    if self.kept is not None and chunk.stop > chunk.start:
                        self.kept[chunk.start] = (chunk.stop - chunk.start, part)

    def _serve(self) -> None:
        comm, messages = self._comm, self._messages
        if self._is_server:
            messages[comm.rank] = self._encode(self._average_rows(), comm.rank)
        self._sending += [comm.isend(messages[comm.rank], rank, _TO_ALL) for rank in self._clients]
        if self._mean_receives is None:
            self._receive_means()
        self._rows, self._row_receives = {}, None

    def _average_rows(self) -> Iterator[Tensor]:
        """Yield the mean over all ranks of each of this rank's chunks. Without a codec, it is stored in the chunk."""
        comm = self._comm
        parts = {rank: self._split(message, comm.rank) for rank, message in self._rows.items()}
        for block, values in enumerate(self._iter_values(comm.rank)):
            mean = average_chunk(values, {rank: row[block] for rank, row in parts.items()}, self._codec)
            yield mean if self._codec else values.copy_(mean)

    def _encode(self, values: Iterator[Tensor], rank: int) -> Tensor:
        """Return the message that carries the `values` for the chunks of `rank`."""
        if not self._codec:
            return next(values)
        message = self._messages[rank] if rank in self._messages else self._allocate(rank)
        for chunk, part, value in zip(self._chunks[rank], self._split(message, rank), values, strict=True):
            self._codec.encode(value, self._error[chunk], part)
        return message

    def _allocate(self, rank: int) -> Tensor:
        """Allocate a message for the chunks of `rank`. Compressed ones travel through the host."""
        if not self._codec:
            return torch.empty_like(self._x[self._chunks[rank][0]])
        return torch.empty(sum(self._count_bytes(rank)), dtype=torch.uint8, device="cpu")

    def _split(self, message: Tensor, rank: int) -> Sequence[Tensor]:
        """Split a message for the chunks of `rank` into one part per chunk."""
        return message.split_with_sizes(self._count_bytes(rank)) if self._codec else [message]

    def _count_bytes(self, rank: int) -> list[int]:
        assert self._codec is not None
        return [self._codec.size(chunk.stop - chunk.start, self._x.dtype) for chunk in self._chunks[rank]]


class _MetaBucket(ChunkedBucket):
    """A bucket of a meta tensor, which sends messages of the same sizes without visiting its blocks."""

    def _encode(self, values: Iterator[Tensor], rank: int) -> Tensor:  # noqa: ARG002
        return self._allocate(rank)

    def _decode(self) -> None:
        pass

    def _allocate(self, rank: int) -> Tensor:
        length, ranks, dtype = self.stop - self.start, self._comm.size, self._x.dtype

        def count_values(block: int) -> int:
            return block * (rank + 1) // ranks - block * rank // ranks

        if not self._codec:
            return _get_placeholder(count_values(length), dtype)
        blocks, rest = divmod(length, BLOCK)
        size = blocks * self._codec.size(count_values(BLOCK), dtype) + self._codec.size(count_values(rest), dtype)
        return _get_placeholder(size, torch.uint8)


class _BundledBucket(_MetaBucket):
    """A bucket of a large meta tensor among many ranks, whose simulation takes linear instead of quadratic time.

    Each rank sends as many bytes in the same two rounds, but to only `_BUNDLES` evenly spaced peers.
    """

    def __init__(self, comm: Communicator, start: int, stop: int, codec: Codec | None) -> None:
        super().__init__(comm, start, stop, codec)
        hops = [comm.size * (2 * number + 1) // (2 * _BUNDLES) for number in range(_BUNDLES // 2)]
        self._servers = [(comm.rank + hop) % comm.size for hop in (*hops, *(-hop for hop in reversed(hops)))]
        self._clients = self._servers

    def _allocate(self, rank: int) -> Tensor:  # noqa: ARG002
        message = super()._allocate(0)
        return _get_placeholder(len(message) * (self._comm.size - 1) // _BUNDLES, message.dtype)


@lru_cache(maxsize=256)
def _get_placeholder(length: int, dtype: torch.dtype) -> Tensor:
    """Return a flat meta tensor. It has no values, so all messages of one size can share it."""
    return _META_BYTES[: length * dtype.itemsize].view(dtype)


class LowRankMean:
    """A PowerSGD allreduce, which approximates the mean of each weight matrix over all ranks by a low-rank product.

    Each call runs one step of power iteration per matrix. It averages flat tensors [P] that hold parameters of the
    given `shapes`. See Vogels, Karimireddy & Jaggi 2019, "PowerSGD: Practical low-rank gradient compression for
    distributed optimization", Algorithms 1 and 2. On rank i, with Q from the previous call (warm start):

        M_i = x_i + e_i
        P = orthonormal(mean of M_i Q)          one allreduce for all matrices and the uncompressed vectors
        Q_i = M_iᵀ P;  Q = mean of Q_i          a second allreduce
        e_i = M_i - P Q_iᵀ;  x = P Qᵀ

    Deviations: a matrix is sent uncompressed if its factors would be no smaller. Zeros in the warm start are replaced
    (see `_fill_zeros`).

    Attributes:
        error: This rank's error-feedback residual [P]. It must be saved in checkpoints.
        warm: The flattened Q of every matrix. It must be saved in checkpoints.
    """

    def __init__(
        self, comm: Communicator, like: Tensor, shapes: Sequence[torch.Size], rank: int, charge: Callable[[int], None]
    ) -> None:
        self._comm, self._charge, self._rank = comm, charge, rank
        self._sizes = [shape.numel() for shape in shapes]
        sides = [(shape[:1].numel(), shape[1:].numel()) for shape in shapes]
        lengths = [(rank * m, rank * n) if rank * (m + n) < m * n else (m * n, 0) for m, n in sides]
        self._p_sizes, self._q_sizes = (list(sizes) for sizes in zip(*lengths, strict=True))
        self.error, self._message = torch.zeros_like(like), like.new_empty(sum(self._p_sizes))
        length = sum(self._q_sizes)
        self.warm = like.new_empty(length) if like.is_meta else torch.randn(length, generator=generator(rank)).to(like)
        self._initial = () if like.is_meta else torch.split(self.warm.clone(), self._q_sizes)

    def __call__(self, x: Tensor) -> None:
        """Replace the flat tensor `x` with its approximate mean over all ranks. Collective."""
        uncompressed, matrices = [], []
        layouts = (
            (x, self._sizes),
            (self.error, self._sizes),
            (self._message, self._p_sizes),
            (self.warm, self._q_sizes),
        )
        parts = () if x.is_meta else zip(*(torch.split(*pair) for pair in layouts), self._initial, strict=True)
        for part, error, p, q, initial in parts:
            if len(q):
                P, Q = p.view(-1, self._rank), q.view(-1, self._rank)
                _fill_zeros(Q, initial.view_as(Q))
                M = error.add_(part).view(len(P), len(Q))
                matrices.append((part.view_as(M), M, torch.mm(M, Q, out=P), Q))
            else:
                uncompressed.append((part, p.copy_(part)))
        self._comm.allreduce(self._message, "mean")
        for _, M, P, Q in matrices:
            P.copy_(torch.linalg.qr(P).Q)
            M.addmm_(P, torch.mm(M.t(), P, out=Q).t(), alpha=-1)
        self._comm.allreduce(self.warm, "mean")
        for out, _, P, Q in matrices:
            torch.mm(P, Q.t(), out=out)
        for part, mean in uncompressed:
            part.copy_(mean)
        self._charge(round(len(x) * max(7, self._rank / 4)))


def _fill_zeros(Q: Tensor, initial: Tensor) -> None:
    """Replace exact zeros in PowerSGD's factor `Q` with scaled entries of the random matrix `initial`.

    `Q` has shape [n, rank] and is the warm start of the next power iteration.

    Power iteration never finds a direction that is exactly orthogonal to its start, so a part of a matrix whose
    gradient was once zero might never be sent. A column of zeros starts again. In other columns the new entries are
    below the rounding error, and grow only where the iteration needs them. Using fixed values keeps the ranks equal and
    resuming exact.
    """
    largest = Q.abs().amax(0)
    scale = torch.where(largest > 0, largest * torch.finfo(Q.dtype).eps ** 2, 1.0)
    Q.copy_(torch.where(Q == 0, initial * scale, Q))
