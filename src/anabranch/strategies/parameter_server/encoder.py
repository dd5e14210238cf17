"""Encoding and decoding of the updates and weights that workers exchange with a parameter server.

Pushes are dense, compressed or factored. Fetches are dense or compressed.

Fetches are compressed as in the dual-way method of Yan 2019, "Gradient sparsification for asynchronous distributed
training". The parameters are dense, but their change since a worker's last fetch is compressible. Server and worker
both keep a copy of the shard as the worker has received it. Any change that one answer drops remains in the difference
for the next fetch.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import Codec, allocate_message
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.parameter_server.messages import Outbox, Tag
from anabranch.strategies.parameter_server.partition import Partition, Piece
from anabranch.strategies.parameter_server.vectors import (
    GRADIENTS,
    FactorSlice,
    Push,
    compute_message_size,
    decode,
    encode,
    estimate_multiply_cost,
    make_size_test,
    select_factors,
)


class Encoder:
    """An encoder for the updates that one worker pushes to the parameter server.

    It compresses them, or replaces gradients with sufficient factors (activations and output gradients).

    Args:
        codec: Codec for pushes and fetches, or None without compression.
        charge: Callback that receives the cost of encoding, in weight updates, so a simulation can advance its clock.
        push: Whether gradients are sent dense or as sufficient factors, as in `--push`.
        unsent: Initial compression residual [P], in units of weight change. None without compression.

    Attributes:
        unsent: Compression residual [P] (error feedback), in the units of the pushed tensors. Every push updates it.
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
        self.unsent, self._step_scale = torch.empty(0) if unsent is None else unsent, 1.0

    def set_step_scale(self, step_scale: float) -> None:
        """Set the learning rate that applies to future pushes, and rescale the error-feedback residual to match.

        `step_scale` is the weight change per unit of a push. The residual's effect on the weights is unchanged.
        """
        if step_scale and step_scale != self._step_scale:
            self.unsent.mul_(self._step_scale / step_scale)
            self._step_scale = step_scale

    def select_factors(
        self, factors: Sequence[SufficientFactors], shards: Partition, itemsize: int
    ) -> list[SufficientFactors]:
        """Select the layers to send as sufficient factors (activations and errors), and return their factors.

        They replace dense gradients, whose elements have `itemsize` bytes.
        """
        return select_factors(
            factors, self._push, make_size_test([(piece.start, piece.stop) for piece in shards.pieces], itemsize)
        )

    def encode_shard(
        self, x: Tensor, piece: Piece, factors: Sequence[SufficientFactors]
    ) -> tuple[list[FactorSlice], Tensor]:
        """Encode the slice of the update `x` that belongs to the parameter shard `piece`.

        Returns the layout of its sufficient-factor slices, and the payload. `x` has shape [P].
        """
        cuts, message = encode(x, factors, piece.start, piece.stop) if factors else ([], x)
        return cuts, message if cuts else self._compress(x, piece)

    def _compress(self, x: Tensor, piece: Piece) -> Tensor:
        part = slice(piece.start, piece.stop)
        if self.codec is None:
            return x[part]
        message = allocate_message(self.codec, x[part])
        self.codec.encode(x[part], self.unsent[part], message)
        self._charge(round(self.codec.effort * piece.length))
        return message


class Mirror:
    """A copy of the weights that a worker last fetched, so that the next fetch can send a compressed difference.

    The worker and the shard's server each keep one. It is empty before the first fetch.
    It covers one shard.
    """

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._copy: Tensor | None = None

    def encode(self, shard: Tensor) -> Tensor:
        """Encode the weights `shard` for a worker: in full the first time, then as a compressed difference.

        `shard` has shape [n].
        """
        if self._copy is None:
            self._copy = shard.clone()
            return self._copy.clone()
        message = allocate_message(self._codec, shard)
        self._codec.encode(difference := shard - self._copy, torch.zeros_like(shard), message)
        self._apply_delta(message, difference)
        return message

    def get_receive_buffer(self, out: Tensor) -> Tensor:
        """Return the worker's receive buffer for the next fetch. The first fetch goes directly into `out`.

        `out` has shape [n].
        """
        return out if self._copy is None else allocate_message(self._codec, out)

    def decode(self, message: Tensor, out: Tensor) -> None:
        """Reconstruct the shard in `out` from a `message` that the worker has fetched.

        `out` has shape [n].
        """
        if self._copy is None:
            self._copy = out.clone()
        else:
            out.copy_(self._apply_delta(message, out))

    def _apply_delta(self, message: Tensor, scratch: Tensor) -> Tensor:
        assert self._copy is not None
        self._codec.decode(message, scratch)
        return self._copy.add_(scratch)


@dataclass(frozen=True)
class ReceivedPush:
    """A push to one shard as a server has received it, before decoding.

    Attributes:
        message: Payload: dense values, or the bytes of their compressed or factored form.
        cuts: Layout of the sufficient-factor slices in the payload.
        start: Index of the shard's first weight.
    """

    message: Tensor
    cuts: tuple[FactorSlice, ...]
    start: int

    @classmethod
    def receive(
        cls, comm: Communicator, source: int, cuts: int, start: int, out: Tensor, codec: Codec | None
    ) -> "ReceivedPush":
        """Receive a push to one shard from the rank `source`.

        `cuts` is the number of factor slices in the push. `out` [n] has the shard's size, and directly receives a dense
        uncompressed push.
        """
        slices: tuple[FactorSlice, ...] = ()
        if cuts:
            numbers = torch.zeros(cuts, len(FactorSlice.new_buffer()), dtype=torch.float64)
            comm.recv(numbers.view(-1), source, Tag.PARALLELISMS)
            slices = tuple(FactorSlice.from_tensor(row) for row in numbers)
            length = compute_message_size(slices, start, start + len(out), out.element_size())
            message = torch.empty(length, dtype=torch.uint8, device=out.device)
        else:
            message = allocate_message(codec, out) if codec else out
        comm.recv(message, source, Tag.PAYLOAD)
        return cls(message, slices, start)

    def send(self, outbox: Outbox, to: int) -> None:
        """Forward the push to the rank `to` without decoding it."""
        if self.cuts:
            outbox.send(torch.cat([cut.to_tensor() for cut in self.cuts]), to, Tag.PARALLELISMS)
        outbox.send(self.message, to, Tag.PAYLOAD)

    @property
    def decode_cost(self) -> int:
        """The simulated compute cost of decoding this push, in units of one weight update.

        It is the cost of rebuilding the gradient from sufficient factors.
        """
        return estimate_multiply_cost(self.cuts)

    def decode(self, out: Tensor, weights: Tensor, codec: Codec | None) -> None:
        """Decode the pushed update into the dense tensor `out`.

        The shard's `weights` are needed for the L2 term of pushes that contain sufficient factors. `out` has shape [n].
        """
        if self.cuts:
            decode(self.message, self.cuts, self.start, weights, out)
        elif codec:
            codec.decode(self.message, out)
        elif out is not self.message:
            out.copy_(self.message)
