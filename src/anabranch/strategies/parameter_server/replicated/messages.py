"""Placement of replicated shards on parameter servers, and the messages of the replication protocol.

The servers that store a copy of a shard are its holders. The first holder is the primary, and the others are backups.
Every message starts with a `ReplicatedHeader`. A push is acknowledged once all holders of the shard have it.
"""

import json
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Self

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import broadcast_text
from anabranch.errors import PeerLost, flag
from anabranch.strategies.parameter_server.messages import Outbox, RequestHeader, pack_buffers, unpack_buffers
from anabranch.strategies.parameter_server.partition import Partition, Piece


class ServerKind(IntEnum):
    """Types of messages between parameter servers. The values do not overlap with those of `Kind`."""

    ENTRY = 100  # a log entry: an operation of the primary on a shard, which the backups repeat
    COPY = 101  # a complete shard, for a new holder
    ACK = 102  # to the primary: this holder has all entries up to `sequence`
    GATHER = 103  # from the leader: send the shard's weights
    CLOSE = 104  # all workers have finished
    ADVANCE = 105  # apply pushes with the learning rate of `epoch` from now on
    GATHER_STATE = 106  # like GATHER, with the optimizer state


@dataclass(frozen=True)
class ReplicatedHeader(RequestHeader):
    """Header of a worker's request to a replicated parameter server, or of a message between two servers.

    Attributes:
        number: One-based count of the worker's pushes, or 0 in other messages.
        worker: Rank of the worker, when a primary forwards a push.
        sequence: One-based position of an entry in the shard's replication log.
        epoch: Epoch whose learning rate applies.
    """

    number: int = 0
    worker: int = 0
    sequence: int = 0
    epoch: int = 0


@dataclass(frozen=True)
class Payload:
    """JSON metadata and named tensors that are sent together.

    Attributes:
        metadata: JSON-serializable values, including the dtypes and shapes of the tensors.
        content: Concatenated bytes of the tensors.
    """

    metadata: dict[str, Any]
    content: Tensor

    @classmethod
    def pack(cls, metadata: dict[str, Any], tensors: dict[str, Tensor], device: torch.device) -> Self:
        """Build a payload with a copy of `tensors` on `device`."""
        shapes = {name: [str(tensor.dtype).removeprefix("torch."), *tensor.shape] for name, tensor in tensors.items()}
        moved = [tensor.to(device) for tensor in tensors.values()]
        return cls(metadata | {"tensors": shapes}, pack_buffers(moved) if moved else torch.empty(0, dtype=torch.uint8))

    def tensors(self) -> dict[str, Tensor]:
        """Unpack the tensors, on the device of `content`."""
        tensors = {
            name: torch.empty(shape, dtype=getattr(torch, dtype), device=self.content.device)
            for name, (dtype, *shape) in self.metadata["tensors"].items()
        }
        if tensors:
            unpack_buffers(self.content, list(tensors.values()))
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
        """Return rank 0's payload on every rank.

        This is a collective call.
        """
        metadata = json.loads(broadcast_text(comm, json.dumps(self.metadata | {"size": len(self.content)})))
        content = self.content if comm.rank == 0 else self.content.new_empty(metadata["size"])
        if metadata["size"]:
            comm.broadcast(content, root=0)
        return type(self)(metadata, content)


LEADER_SHARD = 0
"""Index of the shard whose primary server is the leader, which tracks the task's progress for all servers."""


def get_server_priority(piece: Piece, servers: int) -> tuple[int, ...]:
    """Return all server ranks, ordered by their priority for storing the parameter shard `piece`.

    `servers` is the number of servers.

    The shard's owner comes first. The other servers follow in a rotation that differs between the owner's shards, so
    the shards of a failed server are spread evenly over the survivors. The first surviving servers hold the shard, and
    the very first is its primary. For the shards of server 1, with four servers:

        slot 0      1 2 3 0         two copies: on 1 and 2; on 2 and 3 if 1 fails; on 1 and 3 if 2 fails
        slot 1      1 3 0 2
        slot 2      1 0 2 3

    A failure only adds holders after the existing ones. So if any survivor has the shard, the first survivor has it.
    """
    others = [(piece.owner + step) % servers for step in range(1, servers)]
    first = piece.slot % len(others) if others else 0
    return piece.owner, *others[first:], *others[:first]


def select_holders(piece: Piece, servers: int, copies: int, dead: Collection[int]) -> tuple[int, ...]:
    """Return the ranks of up to `copies` surviving servers that store the shard `piece`, with the primary first."""
    return tuple([server for server in get_server_priority(piece, servers) if server not in dead][:copies])


class AllCopiesLost(PeerLost):
    """The error raised when a parameter shard is lost because every server that stored it has failed."""

    def __init__(self, dead: Collection[int]) -> None:
        names = ", ".join(str(server) for server in sorted(dead))
        super().__init__(
            dead,
            f"Parameter servers {names} failed, and all copies of some parameters were lost. "
            f"Restart with {flag('resume')} to continue from the last checkpoint.",
        )


class Holders:
    """Mapping from each shard to the servers that store it, given the failures that this rank knows of.

    Args:
        shards: Partition of the parameters over all servers.
        copies: Number of copies of each shard, as long as enough servers survive.

    Attributes:
        servers: Initial number of servers. Their ranks are 0, 1, …
        dead: Ranks of the servers that are known to have failed.
    """

    def __init__(self, shards: Partition, copies: int) -> None:
        self.servers, self.dead = shards.owners, frozenset[int]()
        self._shards, self._copies = shards, copies
        self._holders_by_shard = self._assign_holders()

    def get_holders(self, shard: int) -> tuple[int, ...]:
        """Return the ranks of the servers that store `shard`, with the primary first."""
        return self._holders_by_shard[shard]

    def primary(self, shard: int) -> int:
        """Return the rank of the primary server of `shard`, which handles the workers' requests for it."""
        return self._holders_by_shard[shard][0]

    def get_primary_shards(self, server: int) -> list[int]:
        """Return the indices of the shards whose primary is `server`."""
        return [shard for shard, servers in enumerate(self._holders_by_shard) if servers[0] == server]

    def remove_failed(self, ranks: Iterable[int]) -> bool:
        """Mark `ranks` as failed, and return whether any server among them was not yet known to have failed.

        Raises `AllCopiesLost` if no server is left.
        """
        newly_failed = {rank for rank in ranks if rank < self.servers} - self.dead
        if not newly_failed:
            return False
        self.dead |= newly_failed
        if len(self.dead) == self.servers:
            raise AllCopiesLost(self.dead)
        self._holders_by_shard = self._assign_holders()
        return True

    def get_predecessors(self, shard: int, server: int) -> frozenset[int]:
        """Return the servers that precede `server` in the failover order of `shard`.

        All of them must have failed for `server` to be the primary.
        """
        priority = get_server_priority(self._shards.pieces[shard], self.servers)
        return frozenset(priority[: priority.index(server)])

    def _assign_holders(self) -> list[tuple[int, ...]]:
        return [select_holders(piece, self.servers, self._copies, self.dead) for piece in self._shards.pieces]
