"""The mean of all ranks' tensors, bucket by bucket: each is on its way as soon as its numbers are there.

DoubleSqueeze (Tang, Yu, Lian, Zhang & Liu 2019), in which the messages to the server and its answers are compressed,
and both sides keep what their last messages have left out. With Q the codec, δ what is kept and n ranks,

    rank i, for each chunk r of a bucket        rank r, the server of chunk r
        v ← g_i + δ_i
        send Q(v);  δ_i ← v - Q(v)                  v ← 1/n Σ Q(v_i) + δ
        g ← Q(v)                                    send Q(v) to all;  δ ← v - Q(v)

Deviation: no rank alone is the server, and what a server gives to its own chunk is not compressed. Without a codec the
result has the bits of `Communicator.allreduce`, for rows are added in the order of ranks.
"""

from collections.abc import Callable
from itertools import pairwise

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request
from anabranch.comm.compression.codec import Codec, Whole, ready_for, room
from anabranch.comm.reduce import divide
from anabranch.comm.requests import Every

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
