"""What travels between a worker and a shard: pushes as they are encoded and received, and compressed fetches.

Shards as differences from what a worker has: both sides keep a copy of what the worker was told.

Yan 2019, "Gradient sparsification for asynchronous distributed training" (dual-way): parameters are dense, but what has
changed since a worker's last fetch can be compressed. What an answer leaves out is still different at the next fetch.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import Codec, room
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.parameter_server.messages import Outbox, Tag
from anabranch.strategies.parameter_server.partition import Partition, Piece
from anabranch.strategies.parameter_server.vectors import (
    GRADIENTS,
    Cut,
    Push,
    chosen,
    decode,
    effort,
    encode,
    saves_for,
    size,
)


class Encoder:
    """One worker's.

    Args:
        codec: of what is pushed, and fetched, if it is compressed.
        charge: told what encoding has cost, in updates of a weight, for worlds in which that takes virtual time.
        push: whether factors are pushed in place of gradients, as the option of that name.
        unsent: [P], what compressed pushes have left out so far, as steps; nothing if none are.

    Attributes:
        unsent: the same, which every push changes, in what is pushed.
    """

    def __init__(
        self,
        codec: Codec | None = None,
        charge: Callable[[int], None] = lambda _: None,
        push: Push = GRADIENTS,
        unsent: Tensor | None = None,
    ) -> None:
        self.codec = codec
        self._charge, self._push = charge, push
        self.unsent, self._worth = torch.empty(0) if unsent is None else unsent, 1.0

    def price(self, worth: float) -> None:
        """What is pushed is `worth` so long a step from now on; what was left out before keeps its own."""
        if worth and worth != self._worth:
            self.unsent.mul_(self._worth / worth)
            self._worth = worth

    def chosen(self, factors: Sequence[SufficientFactors], shards: Partition, size: int) -> list[SufficientFactors]:
        """Those that travel in place of gradients with numbers of `size` bytes."""
        return chosen(factors, self._push, saves_for([(piece.start, piece.stop) for piece in shards.pieces], size))

    def content(self, x: Tensor, piece: Piece, factors: Sequence[SufficientFactors]) -> tuple[list[Cut], Tensor]:
        """What is pushed to a shard of `x` [P], with the cuts of the vectors in it."""
        cuts, message = encode(x, factors, piece.start, piece.stop) if factors else ([], x)
        return cuts, message if cuts else self._compressed(x, piece)

    def _compressed(self, x: Tensor, piece: Piece) -> Tensor:
        part = slice(piece.start, piece.stop)
        if self.codec is None:
            return x[part]
        message = room(self.codec, x[part])
        self.codec.encode(x[part], self.unsent[part], message)
        self._charge(round(self.codec.effort * piece.length))
        return message


class Mirror:
    """What a worker was told of a shard [n], as the worker or the shard's server knows it. At first: nothing."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._copy: Tensor | None = None

    def encode(self, shard: Tensor) -> Tensor:
        """As the server: the message that tells of `shard` [n], all of it at first."""
        if self._copy is None:
            self._copy = shard.clone()
            return self._copy.clone()
        message = room(self._codec, shard)
        self._codec.encode(difference := shard - self._copy, torch.zeros_like(shard), message)
        self._add(message, difference)
        return message

    def room(self, out: Tensor) -> Tensor:
        """As the worker: memory for the next message, `out` [n] itself at first."""
        return out if self._copy is None else room(self._codec, out)

    def decode(self, message: Tensor, out: Tensor) -> None:
        """As the worker: `out` [n] becomes what `message` tells of."""
        if self._copy is None:
            self._copy = out.clone()
        else:
            out.copy_(self._add(message, out))

    def _add(self, message: Tensor, scratch: Tensor) -> Tensor:
        assert self._copy is not None
        self._codec.decode(message, scratch)
        return self._copy.add_(scratch)


@dataclass(frozen=True)
class Pushed:
    """A push to the weights from `start` on.

    Attributes:
        message: its content: numbers, or the bytes of what they were made.
        cuts: of the vectors in it.
        start: the first weight.
    """

    message: Tensor
    cuts: tuple[Cut, ...]
    start: int

    @classmethod
    def receive(
        cls, comm: Communicator, source: int, cuts: int, start: int, out: Tensor, codec: Codec | None
    ) -> "Pushed":
        """What `source` sends, with so many cuts, about as many weights as `out` [n] has; a plain push goes there."""
        found: tuple[Cut, ...] = ()
        if cuts:
            numbers = torch.zeros(cuts, len(Cut.room()), dtype=torch.float64)
            comm.recv(numbers.view(-1), source, Tag.CUTS)
            found = tuple(Cut.read(row) for row in numbers)
            length = size(found, start, start + len(out), out.element_size())
            message = torch.empty(length, dtype=torch.uint8, device=out.device)
        else:
            message = room(codec, out) if codec else out
        comm.recv(message, source, Tag.PAYLOAD)
        return cls(message, found, start)

    def send(self, outbox: Outbox, to: int) -> None:
        """Pass it on as it came."""
        if self.cuts:
            outbox.send(torch.cat([cut.tensor() for cut in self.cuts]), to, Tag.CUTS)
        outbox.send(self.message, to, Tag.PAYLOAD)

    @property
    def effort(self) -> int:
        """Of multiplying its vectors, in updates of a weight."""
        return effort(self.cuts)

    def decode(self, out: Tensor, weights: Tensor, codec: Codec | None) -> None:
        """Write it to `out` [n], about these `weights` [n]."""
        if self.cuts:
            decode(self.message, self.cuts, self.start, weights, out)
        elif codec:
            codec.decode(self.message, out)
        elif out is not self.message:
            out.copy_(self.message)
