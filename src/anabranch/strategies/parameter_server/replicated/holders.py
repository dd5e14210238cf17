"""Which servers hold a shard: a function of the shard, the number of copies, and who is dead, the same for all ranks.

Every shard has an order of all servers. Its owner comes first, then the others, beginning elsewhere for each of the
owner's shards, so that all inherit alike from a dead one. The first living servers hold the shard; the very first is
its primary. Of four servers, for the shards of server 1:

    slot 0      1 2 3 0         with two copies: on 1 and 2; when 1 is dead, on 2 and 3; when 2 is, on 1 and 3
    slot 1      1 3 0 2
    slot 2      1 0 2 3

So a death only ever adds holders behind those that there are: the first living one has the shard, if any has.
"""

from collections.abc import Collection, Iterable

from anabranch.errors import PeerLost, flag
from anabranch.strategies.parameter_server.partition import Partition, Piece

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
