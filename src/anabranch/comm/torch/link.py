"""Several Gloo connections to each distant rank. One TCP connection cannot fill a link with a long round trip."""

import statistics
import time
from collections import Counter, deque

import torch
from torch import Tensor
from torch._C._distributed_c10d import Work

from anabranch.comm.base import Op, Request, RequestGroup
from anabranch.comm.long_link import LongLinkCollectives
from anabranch.comm.reduce import reduce_in_order
from anabranch.comm.torch.group import GlooChannel, ProcessGroup, as_bytes

SMALL_BYTES = 16 << 10
"""The size up to which a tensor is sent to all ranks at once, into memory that they have ready."""

_STRIPE_BYTES = 256 << 10  # A longer message is divided among the connections.
_MAILBOXES = 2  # for each peer, so that one is ready even if two small collectives follow each other
_PINGS = 3


def measure_round_trip(group: ProcessGroup) -> float:
    """Return the seconds of a round trip between this rank and its most distant peer. Collective."""
    channel, seconds = GlooChannel(group), []
    # Gloo asks for a message and then gets it, which is one round trip. Powers of two keep a large group's cost low.
    hops = [2**power for power in range((group.size() - 1).bit_length())]
    for _ in range(_PINGS + 1):
        start, bytes_ = time.perf_counter(), torch.zeros(2, len(hops), dtype=torch.uint8, device="cpu")
        requests = [channel.irecv(bytes_[0, i], (channel.rank - hop) % channel.size) for i, hop in enumerate(hops)]
        requests += [channel.isend(bytes_[1, i], (channel.rank + hop) % channel.size) for i, hop in enumerate(hops)]
        RequestGroup(requests).wait()
        seconds.append(time.perf_counter() - start)
    return statistics.median(seconds[1:])  # The first one also waits for the ranks to arrive.


class GlooLink:
    """Messages and collectives over a Gloo `group` that has `connections` connections between any two ranks.

    It is a `Channel`: both sides must know the size of a message.
    """

    def __init__(self, group: ProcessGroup, connections: int) -> None:
        self.rank, self.size, self.group, self.connections = group.rank(), group.size(), group, connections
        self._channel, self._turns = GlooChannel(group), Counter[tuple[str, int, int]]()
        self._peers = [rank for rank in range(self.size) if rank != self.rank]
        self._mailboxes = deque(self._open_mailbox() for _ in range(_MAILBOXES))

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        """Start sending `x` to rank `to`."""
        return RequestGroup([self._channel.isend(part, to, slot) for part, slot in self._stripe(x, "to", to, tag)])

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        """Start receiving into `out` from rank `source`."""
        stripes = self._stripe(out, "from", source, tag)
        return RequestGroup([self._channel.irecv(part, source, slot) for part, slot in stripes])

    def allreduce(self, x: Tensor, op: Op) -> None:
        """Reduce the flat tensor `x` over all ranks in rank order, in place."""
        if x.nbytes <= SMALL_BYTES:
            reduce_in_order(self.gather_small(x), op, x)
        else:
            LongLinkCollectives(self, self.connections).allreduce(x, op)

    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite the flat tensor `x` with that of rank `root`."""
        if x.nbytes <= SMALL_BYTES:
            x.copy_(self.gather_small(x)[root])
        else:
            LongLinkCollectives(self, self.connections).broadcast(x, root)

    def gather_small(self, x: Tensor) -> Tensor:
        """Return every rank's flat `x`, of at most `SMALL_BYTES`, as rows. This takes half a round trip."""
        self._mailboxes.append(self._open_mailbox())
        memory, receives = self._mailboxes.popleft()
        sends = [self.group.send([as_bytes(x)], rank, 0) for rank in self._peers]
        for work in (*receives, *sends):
            work.wait()
        rows = memory.view(x.dtype)[:, : len(x)]
        rows[self.rank] = x
        return rows

    def _open_mailbox(self) -> tuple[Tensor, list[Work]]:
        """Ask each peer for its next small message now, so that it need not wait for that request."""
        memory = torch.zeros(self.size, SMALL_BYTES, dtype=torch.uint8, device="cpu")
        return memory, [self.group.recv([memory[rank]], rank, 0) for rank in self._peers]

    def _stripe(self, x: Tensor, direction: str, peer: int, tag: int) -> list[tuple[Tensor, int]]:
        """Return the parts of a message, each with a Gloo tag. Gloo chooses the connection by the tag's remainder."""
        parts = torch.split(as_bytes(x), _STRIPE_BYTES) if x.numel() else ()
        first = self._turns[direction, peer, tag]
        self._turns[direction, peer, tag] += len(parts)
        base = (tag + 1) * self.connections  # The mailboxes have tag 0.
        return [(part, base + turn % self.connections) for turn, part in enumerate(parts, first)]
