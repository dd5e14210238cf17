"""What is said where shards have copies: by workers to primaries, and between servers.

Every message begins with an `Order`. Workers are answered once all holders of the shard have what they have pushed.
"""

import json
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Self

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_text
from anabranch.strategies.parameter_server.messages import RequestHeader, packed, unpack
from anabranch.strategies.parameter_server.outbox import Outbox


class Between(IntEnum):
    """Kinds of orders from one server to another, beside those of workers."""

    ENTRY = 100  # what the primary has done to a shard, for its other holders to do likewise
    COPY = 101  # the whole shard, to a new holder
    KEPT = 102  # to the primary: this holder has all up to the entry `sequence`
    GATHER = 103  # from the first server: tell me the shard's weights
    CLOSE = 104  # all workers have ended
    ADVANCE = 105  # pushes have the learning rate of `epoch` from now on
    GATHER_STATE = 106  # as GATHER, with the state of the update rule


@dataclass(frozen=True)
class Order(RequestHeader):
    """A request, or what one server tells another.

    Attributes:
        number: of a push, counted by its worker from 1; 0 of what is no push.
        worker: the rank whose push it is, where a primary passes it on.
        sequence: of an entry, counted by the shard from 1.
        epoch: whose learning rate it has.
    """

    number: int = 0
    worker: int = 0
    sequence: int = 0
    epoch: int = 0


@dataclass(frozen=True)
class Parcel:
    """Text and tensors in one.

    Attributes:
        about: what the text says.
        content: of the tensors [bytes].
    """

    about: dict[str, Any]
    content: Tensor

    @classmethod
    def of(cls, about: dict[str, Any], tensors: dict[str, Tensor], device: torch.device) -> Self:
        """A copy of `tensors`, by name, which stays as it is."""
        shapes = {name: [str(tensor.dtype).removeprefix("torch."), *tensor.shape] for name, tensor in tensors.items()}
        here = [tensor.to(device) for tensor in tensors.values()]
        return cls(about | {"tensors": shapes}, packed(here) if here else torch.empty(0, dtype=torch.uint8))

    def tensors(self) -> dict[str, Tensor]:
        """What `of` was given, on its device."""
        found = {
            name: torch.empty(shape, dtype=getattr(torch, dtype), device=self.content.device)
            for name, (dtype, *shape) in self.about["tensors"].items()
        }
        if found:
            unpack(self.content, list(found.values()))
        return found

    def send(self, outbox: Outbox, to: int, tag: int) -> None:
        """Get it under way, in up to three messages."""
        text = json.dumps(self.about).encode()
        outbox.send(torch.tensor([len(text), len(self.content)]), to, tag)
        outbox.send(torch.frombuffer(bytearray(text), dtype=torch.uint8), to, tag)
        if len(self.content):
            outbox.send(self.content, to, tag)

    @classmethod
    def receive(cls, comm: Communicator, source: int, tag: int, device: torch.device) -> Self:
        """What `source` sends."""
        sizes = torch.zeros(2, dtype=torch.int64)
        comm.recv(sizes, source, tag)
        text, size = torch.zeros(int(sizes[0]), dtype=torch.uint8), int(sizes[1])
        comm.recv(text, source, tag)
        content = torch.empty(size, dtype=torch.uint8, device=device)
        if size:
            comm.recv(content, source, tag)
        return cls(json.loads(text.numpy().tobytes()), content)

    def share(self, comm: Communicator) -> Self:
        """That of rank 0, on every rank. Collective; what the others give is ignored."""
        about = json.loads(share_text(comm, json.dumps(self.about | {"size": len(self.content)})))
        content = self.content if comm.rank == 0 else self.content.new_empty(about["size"])
        if about["size"]:
            comm.broadcast(content, root=0)
        return type(self)(about, content)
