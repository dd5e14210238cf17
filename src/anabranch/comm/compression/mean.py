"""Compressed means over all ranks: bucket by bucket, or by low-rank approximation.

DoubleSqueeze (Tang, Yu, Lian, Zhang & Liu 2019), in which the messages to the server and its answers are compressed,
and both sides keep what their last messages have left out. With Q the codec, δ what is kept and n ranks,

    rank i, for each chunk r of a bucket        rank r, the server of chunk r
        v ← g_i + δ_i
        send Q(v);  δ_i ← v - Q(v)                  v ← 1/n Σ Q(v_i) + δ
        g ← Q(v)                                    send Q(v) to all;  δ ← v - Q(v)

Deviation: no rank alone is the server, and what a server gives to its own chunk is not compressed. Without a codec the
result has the bits of `Communicator.allreduce`, for rows are added in the order of ranks.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Every, Request
from anabranch.comm.compression.codec import Codec, Whole, ready_for, room
from anabranch.comm.reduce import divide
from anabranch.seeding import generator

BUCKET = 2**18  # numbers: at 1 Gbit/s a megabyte takes 8 ms, beside which what a message costs by itself is little
_TO_SERVER, _TO_ALL = 110, 111  # tags


class GradualMean:
    """Means over the ranks of `comm` of tensors like `like` [P], from the last bucket to the first.

    Args:
        comm: who takes part.
        like: a tensor of their length and type.
        codec: of the messages; None leaves nothing out.
        charge: told what messages have cost, in updates of a weight, for worlds in which that takes virtual time.

    Attributes:
        error: [P], what this rank's last messages have left out; nothing without a codec. It belongs to checkpoints.
    """

    def __init__(
        self, comm: Communicator, like: Tensor, codec: Codec | None = None, charge: Callable[[int], None] | None = None
    ) -> None:
        self.error = torch.zeros_like(like) if codec else like.new_empty(0)
        codec = ready_for(codec, like) if codec else None
        ends = range(len(like), 0, -BUCKET)
        self._buckets = [_Bucket(comm, max(end - BUCKET, 0), end, like, codec or Whole()) for end in ends]
        self._missing = [bucket.stop - bucket.start for bucket in self._buckets]
        self._begun = 0
        self._charge, self._cost = charge, round(codec.effort * len(like)) if codec else 0

    def __call__(self, x: Tensor) -> None:
        """Make of `x` [P] the mean over all ranks. Collective."""
        self.ready(x, 0, len(x))
        self.finish()

    def ready(self, x: Tensor, start: int, stop: int) -> None:
        """The numbers `start` to `stop` of `x` [P] are final: send what is complete, and let the rest get on."""
        for number, bucket in enumerate(self._buckets):
            self._missing[number] -= max(0, min(stop, bucket.stop) - max(start, bucket.start))
        while self._begun < len(self._buckets) and not self._missing[self._begun]:
            self._buckets[self._begun].begin(x, self.error)
            self._begun += 1
        self._advance()

    def begin(self, x: Tensor) -> None:
        """Send all of `x` [P], and wait for nothing."""
        for bucket in self._buckets:
            bucket.begin(x, self.error)

    def serve(self) -> None:
        """Wait for the others' rows of this rank's chunks, and send their means."""
        for bucket in self._buckets:
            bucket.wait_for_rows()

    def finish(self) -> None:
        """Wait until all of the tensor, which is `ready` or was begun, is the mean."""
        self.serve()
        for number, bucket in enumerate(self._buckets):
            bucket.wait_for_answers()
            self._missing[number] = bucket.stop - bucket.start
        self._begun = 0
        if self._charge and self._cost:
            self._charge(self._cost)

    def _advance(self) -> None:
        """Serve the chunks whose rows have come, in the order in which they were asked for."""
        for bucket in self._buckets[: self._begun]:
            if not bucket.have_rows_come():
                return


class _Bucket:
    """The numbers `start` to `stop`, a chunk for each rank, and the memory for their messages."""

    def __init__(self, comm: Communicator, start: int, stop: int, like: Tensor, codec: Codec) -> None:
        self.start, self.stop = start, stop
        self._comm, self._codec = comm, codec
        edges = [start + (stop - start) * rank // comm.size for rank in range(comm.size + 1)]
        self._chunks = [slice(*ends) for ends in pairwise(edges)]
        own = like[self._chunks[comm.rank]]
        # Each rank begins with its neighbour, so that nobody is sent to by all at once.
        self._peers = [(comm.rank + step) % comm.size for step in range(1, comm.size)]
        self._sent, self._answers = ([room(codec, like[chunk]) for chunk in self._chunks] for _ in range(2))
        self._rows = [room(codec, own) for _ in self._chunks]
        self._total, self._row = (torch.empty_like(own) for _ in range(2))
        self._x, self._error = like, like
        self._sending: list[Request] = []
        self._coming: Request | None = None  # rows, until they are served
        self._answering = Every(())

    def begin(self, x: Tensor, error: Tensor) -> None:
        """Send to each server its chunk of `x` [P], and expect those of the others."""
        self._x, self._error = x, error
        for rank in self._peers:
            chunk = self._chunks[rank]
            self._codec.encode(x[chunk], error[chunk], self._sent[rank])
            self._sending.append(self._comm.isend(self._sent[rank], rank, _TO_SERVER))
        self._coming = Every([self._comm.irecv(self._rows[rank], rank, _TO_SERVER) for rank in self._peers])

    def have_rows_come(self) -> bool:
        """Whether this rank's chunk is served, which is done as soon as it can be."""
        if self._coming is not None and self._coming.done():
            self._serve()
        return self._coming is None

    def wait_for_rows(self) -> None:
        """Serve this rank's chunk."""
        if self._coming is not None:
            self._coming.wait()
            self._serve()

    def wait_for_answers(self) -> None:
        """Take what the servers of the other chunks have found."""
        self._answering.wait()
        for rank in self._peers:
            self._codec.decode(self._answers[rank], self._x[self._chunks[rank]])
        Every(self._sending).wait()
        self._sending.clear()

    def _serve(self) -> None:
        chunk, total = self._chunks[self._comm.rank], self._total
        for rank, message in enumerate(self._rows):
            row = total if rank == 0 else self._row
            if rank == self._comm.rank:
                row.copy_(self._x[chunk])
            else:
                self._codec.decode(message, row)
            if rank:
                total.add_(row)
        divide(total, self._comm.size)
        answer = self._answers[self._comm.rank]
        self._codec.encode(total, self._error[chunk], answer)
        self._codec.decode(answer, self._x[chunk])
        self._sending += [self._comm.isend(answer, rank, _TO_ALL) for rank in self._peers]
        self._answering = Every([self._comm.irecv(self._answers[rank], rank, _TO_ALL) for rank in self._peers])
        self._coming = None


# PowerSGD: the mean of each weight matrix's update, by one step of power iteration.
#
# Vogels, Karimireddy & Jaggi 2019, "PowerSGD: Practical low-rank gradient compression for distributed optimization",
# Algorithms 1 and 2. On rank i, with Q from the message before (warm start):
#
#     M_i = x_i + e_i
#     P = orthonormal(mean of M_i Q)          one allreduce for all matrices; vectors go with it as they are
#     Q_i = M_iᵀ P;  Q = mean of Q_i          a second one
#     e_i = M_i - P Q_iᵀ;  x = P Qᵀ
#
# Deviations: a matrix is sent whole if its factors would be no smaller. Zeros in the warm start are replaced: see
# `_fill_zeros`.


class LowRankMean:
    """As `GradualMean`, of tensors [P] that hold parameters of these `shapes`.

    Attributes:
        error: [P], what this rank's messages have left out.
        warm: every matrix's Q, flat. Both belong to checkpoints.
    """

    def __init__(
        self, comm: Communicator, like: Tensor, shapes: Sequence[torch.Size], rank: int, charge: Callable[[int], None]
    ) -> None:
        self._comm, self._charge, self._rank = comm, charge, rank
        self._sizes = [shape.numel() for shape in shapes]
        sides = [(shape[:1].numel(), shape[1:].numel()) for shape in shapes]
        lengths = [(rank * m, rank * n) if rank * (m + n) < m * n else (m * n, 0) for m, n in sides]
        self._first, self._second = (list(each) for each in zip(*lengths, strict=True))
        self.error, self._message = torch.zeros_like(like), like.new_empty(sum(self._first))
        self.warm = torch.randn(sum(self._second), generator=generator(rank)).to(like)
        self._initial = torch.split(self.warm.clone(), self._second)

    def __call__(self, x: Tensor) -> None:
        """Make of `x` [P] the mean over all ranks. Collective."""
        whole, matrices = [], []
        cut = (x, self._sizes), (self.error, self._sizes), (self._message, self._first), (self.warm, self._second)
        parts = () if x.is_meta else zip(*(torch.split(*pair) for pair in cut), self._initial, strict=True)
        for part, error, p, q, initial in parts:
            if len(q):
                P, Q = p.view(-1, self._rank), q.view(-1, self._rank)
                _fill_zeros(Q, initial.view_as(Q))
                M = error.add_(part).view(len(P), len(Q))
                matrices.append((part.view_as(M), M, torch.mm(M, Q, out=P), Q))
            else:
                whole.append((part, p.copy_(part)))
        self._comm.allreduce(self._message, "mean")
        for _, M, P, Q in matrices:
            P.copy_(torch.linalg.qr(P.cpu()).Q)
            M.addmm_(P, torch.mm(M.t(), P, out=Q).t(), alpha=-1)
        self._comm.allreduce(self.warm, "mean")
        for out, _, P, Q in matrices:
            torch.mm(P, Q.t(), out=out)
        for part, mean in whole:
            part.copy_(mean)
        self._charge(round(len(x) * max(7, self._rank / 4)))


def _fill_zeros(Q: Tensor, initial: Tensor) -> None:
    """Replace the exact zeros of the warm start `Q` [n, rank] with scaled entries of its random `initial` value.

    Power iteration never finds a direction that is exactly orthogonal to its start, so a part of a matrix whose
    gradient was once zero might never be sent. A column of zeros starts again. In other columns the new entries are
    below the rounding error, and grow only where the iteration needs them. Using fixed values keeps the ranks equal and
    resuming exact.
    """
    largest = Q.abs().amax(0)
    scale = torch.where(largest > 0, largest * torch.finfo(Q.dtype).eps ** 2, 1.0)
    Q.copy_(torch.where(Q == 0, initial * scale, Q))
