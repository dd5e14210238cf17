"""Several Gloo connections to each distant rank. One TCP connection cannot fill a link with a long round trip."""

from collections import Counter, deque

import torch
from torch import Tensor

from anabranch.comm.base import Request, RequestGroup
from anabranch.comm.long_link import MAX_UNREAD, SMALL_BYTES, LinkMeter, LongLink
from anabranch.comm.torch.group import GlooChannel, ProcessGroup, as_bytes

_STRIPE_BYTES = 256 << 10  # A longer message is divided among the connections.


class GlooLink(LongLink):
    """A long link over a Gloo `group` that has `connections` connections between any two ranks."""

    def __init__(self, group: ProcessGroup, connections: int, round_trip: float, meter: LinkMeter) -> None:
        super().__init__(group.rank(), group.size(), connections, round_trip, meter)
        self.group, self._channel, self._turns = group, GlooChannel(group), Counter[tuple[str, int, int]]()
        self._mailboxes = deque(self._open_mailbox() for _ in range(MAX_UNREAD + 1))

    def _start_sending(self, x: Tensor, to: int, tag: int) -> Request:
        return RequestGroup([self._channel.isend(part, to, slot) for part, slot in self._stripe(x, "to", to, tag)])

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        stripes = self._stripe(out, "from", source, tag)
        return RequestGroup([self._channel.irecv(part, source, slot) for part, slot in stripes])

    def _start_gathering(self, x: Tensor) -> tuple[Tensor, Request]:
        self._mailboxes.append(self._open_mailbox())
        memory, receives = self._mailboxes.popleft()
        rows = memory.view(x.dtype)[:, : len(x)]
        rows[self.rank] = x
        return rows, RequestGroup(receives + [self._channel.isend(rows[self.rank], rank) for rank in self._peers])

    def _open_mailbox(self) -> tuple[Tensor, list[Request]]:
        """Ask each peer for its next small message now, so that it need not wait for that request."""
        memory = torch.zeros(self.size, SMALL_BYTES, dtype=torch.uint8, device="cpu")
        return memory, [self._channel.irecv(memory[rank], rank) for rank in self._peers]

    def _stripe(self, x: Tensor, direction: str, peer: int, tag: int) -> list[tuple[Tensor, int]]:
        """Return the parts of a message, each with a Gloo tag. Gloo chooses the connection by the tag's remainder."""
        parts = torch.split(as_bytes(x), _STRIPE_BYTES) if x.numel() else ()
        first = self._turns[direction, peer, tag]
        self._turns[direction, peer, tag] += len(parts)
        base = (tag + 1) * self.connections  # The mailboxes have tag 0.
        return [(part, base + turn % self.connections) for turn, part in enumerate(parts, first)]
