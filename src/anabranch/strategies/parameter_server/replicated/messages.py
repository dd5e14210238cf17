"""The messages of replicated parameter servers, from workers to primaries and between servers.

Every message starts with a `ReplicatedHeader`. A push is answered once all holders of the shard have it.
"""

import json
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Self

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_text
from anabranch.strategies.parameter_server.messages import Outbox, RequestHeader, packed, unpack


class ServerKind(IntEnum):
    """The kinds of message between servers. Their values do not overlap with `Kind`."""

    ENTRY = 100  # an operation of the primary on a shard, which the other holders repeat
    COPY = 101  # a complete shard, for a new holder
    ACK = 102  # to the primary: this holder has all entries up to `sequence`
    GATHER = 103  # from the leader: send the shard's weights
    CLOSE = 104  # all workers have finished
    ADVANCE = 105  # apply pushes with the learning rate of `epoch` from now on
    GATHER_STATE = 106  # like GATHER, with the optimizer state


@dataclass(frozen=True)
class ReplicatedHeader(RequestHeader):
    """The header of a worker's request, or of a message between servers.

    Attributes:
        number: the worker's count of its pushes, from 1. 0 in other messages.
        worker: the rank of the worker, when a primary forwards a push.
        sequence: the position of an entry in the shard's log, from 1.
        epoch: the epoch whose learning rate applies.
    """

    number: int = 0
    worker: int = 0
    sequence: int = 0
    epoch: int = 0


@dataclass(frozen=True)
class Payload:
    """JSON metadata and named tensors that are sent together.

    Attributes:
        metadata: includes the dtypes and shapes of the tensors.
        content: the bytes of the tensors.
    """

    metadata: dict[str, Any]
    content: Tensor

    @classmethod
    def pack(cls, metadata: dict[str, Any], tensors: dict[str, Tensor], device: torch.device) -> Self:
        """Build a payload with a copy of `tensors` on `device`."""
        shapes = {name: [str(tensor.dtype).removeprefix("torch."), *tensor.shape] for name, tensor in tensors.items()}
        moved = [tensor.to(device) for tensor in tensors.values()]
        return cls(metadata | {"tensors": shapes}, packed(moved) if moved else torch.empty(0, dtype=torch.uint8))

    def tensors(self) -> dict[str, Tensor]:
        """Unpack the tensors, on the device of `content`."""
        tensors = {
            name: torch.empty(shape, dtype=getattr(torch, dtype), device=self.content.device)
            for name, (dtype, *shape) in self.metadata["tensors"].items()
        }
        if tensors:
            unpack(self.content, list(tensors.values()))
        return tensors

    def send(self, outbox: Outbox, to: int, tag: int) -> None:
        """Start sending the payload, in up to three messages."""
        text = json.dumps(self.metadata).encode()
        outbox.send(torch.tensor([len(text), len(self.content)]), to, tag)
        outbox.send(torch.frombuffer(bytearray(text), dtype=torch.uint8), to, tag)
        if len(self.content):
            outbox.send(self.content, to, tag)

    @classmethod
    def receive(cls, comm: Communicator, source: int, tag: int, device: torch.device) -> Self:
        """Receive a payload from `source` onto `device`."""
        sizes = torch.zeros(2, dtype=torch.int64)
        comm.recv(sizes, source, tag)
        text, size = torch.zeros(int(sizes[0]), dtype=torch.uint8), int(sizes[1])
        comm.recv(text, source, tag)
        content = torch.empty(size, dtype=torch.uint8, device=device)
        if size:
            comm.recv(content, source, tag)
        return cls(json.loads(text.numpy().tobytes()), content)

    def broadcast(self, comm: Communicator) -> Self:
        """Return rank 0's payload on every rank. Collective."""
        metadata = json.loads(share_text(comm, json.dumps(self.metadata | {"size": len(self.content)})))
        content = self.content if comm.rank == 0 else self.content.new_empty(metadata["size"])
        if metadata["size"]:
            comm.broadcast(content, root=0)
        return type(self)(metadata, content)
