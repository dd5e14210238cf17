"""The replicated protocol: which servers hold each shard, and the messages that they exchange.

Every message starts with a `ReplicatedHeader`. A push is answered once all holders of the shard have it.
"""

import json
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Self

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_text
from anabranch.errors import PeerLost, flag
from anabranch.strategies.parameter_server.messages import Outbox, RequestHeader, packed, unpack
from anabranch.strategies.parameter_server.partition import Partition, Piece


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


# Which servers hold a shard: a function of the shard, the number of copies, and who is dead, the same for all ranks.
#
# Every shard has an order of all servers. Its owner comes first, then the others, beginning elsewhere for each of the
# owner's shards, so that all inherit alike from a dead one. The first living servers hold the shard; the very first is
# its primary. Of four servers, for the shards of server 1:
#
#     slot 0      1 2 3 0         with two copies: on 1 and 2; when 1 is dead, on 2 and 3; when 2 is, on 1 and 3
#     slot 1      1 3 0 2
#     slot 2      1 0 2 3
#
# So a death only ever adds holders behind those that there are: the first living one has the shard, if any has.


FIRST = 0
"""The index of the shard whose primary is the leader, which counts the task's progress for all servers."""


def order(piece: Piece, servers: int) -> tuple[int, ...]:
    """All of `servers`, in the order in which they hold the shard."""
    others = [(piece.owner + step) % servers for step in range(1, servers)]
    first = piece.slot % len(others) if others else 0
    return piece.owner, *others[first:], *others[:first]


def holders(piece: Piece, servers: int, copies: int, dead: Collection[int]) -> tuple[int, ...]:
    """Those of `servers` that hold the shard, its primary first, when these are `dead`."""
    return tuple([server for server in order(piece, servers) if server not in dead][:copies])


class AllCopiesLost(PeerLost):
    """Servers have died, and with them all copies of some shard, before one could be copied again."""

    def __init__(self, dead: Collection[int]) -> None:
        names = ", ".join(str(server) for server in sorted(dead))
        super().__init__(
            dead,
            f"servers {names} are lost, and with them all copies of some parameters: start again with "
            f"{flag('resume')}, which continues from the last checkpoint.",
        )


class Holders:
    """Who holds each shard, as far as one rank knows.

    Args:
        shards: how the parameters are cut, over all servers.
        copies: of each shard, as long as so many servers live.

    Attributes:
        servers: how many there were at first: ranks 0, 1, …
        dead: those of them that are known to be.
    """

    def __init__(self, shards: Partition, copies: int) -> None:
        self.servers, self.dead = shards.owners, frozenset[int]()
        self._shards, self._copies = shards, copies
        self._each = self._assign_holders()

    def of(self, shard: int) -> tuple[int, ...]:
        """The holders of the shard of this number, its primary first."""
        return self._each[shard]

    def primary(self, shard: int) -> int:
        """Who answers for it."""
        return self._each[shard][0]

    def led_by(self, server: int) -> list[int]:
        """The numbers of the shards whose primary that is."""
        return [shard for shard, each in enumerate(self._each) if each[0] == server]

    def remove_failed(self, ranks: Iterable[int]) -> bool:
        """Record failed ranks, and return whether they include a new server. Raise if no server is left."""
        fresh = {rank for rank in ranks if rank < self.servers} - self.dead
        if not fresh:
            return False
        self.dead |= fresh
        if len(self.dead) == self.servers:
            raise AllCopiesLost(self.dead)
        self._each = self._assign_holders()
        return True

    def before(self, shard: int, server: int) -> frozenset[int]:
        """Who must be dead where somebody takes `server` for the primary of that shard."""
        each = order(self._shards.pieces[shard], self.servers)
        return frozenset(each[: each.index(server)])

    def _assign_holders(self) -> list[tuple[int, ...]]:
        return [holders(piece, self.servers, self._copies, self.dead) for piece in self._shards.pieces]
