"""What a worker asks of the primaries of some shards, and asks again of their successors when they die."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field

from anabranch.comm.base import Communicator, Request
from anabranch.errors import PeerLost
from anabranch.strategies.parameter_server.replicated.holders import Holders

Ask = Callable[[int, int], Iterator[Request]]
"""Asks a server, given first, about a shard; what is expected from it. An answer says that all was taken before."""


@dataclass
class _Talk:
    """What is under way with one server about these shards. Answers come in the order in which they were asked for."""

    server: int
    shards: list[int]
    requests: list[Request] = field(default_factory=list)


class Exchange:
    """Done when every shard's primary has answered.

    Args:
        comm: in which the servers are.
        holders: as this worker knows them.
        shards: the numbers of those concerned.
        ask: called once more for a shard whose primary has died.
    """

    def __init__(self, comm: Communicator, holders: Holders, shards: Iterable[int], ask: Ask) -> None:
        self._comm, self._holders, self._ask = comm, holders, ask
        self._talks: list[_Talk] = []
        self._begin(shards)

    def done(self) -> bool:
        """Whether all is answered."""
        for talk in list(self._talks):
            try:
                talk.requests = [request for request in talk.requests if not request.done()]
            except PeerLost as lost:
                self._again(talk, lost)
            else:
                if not talk.requests:
                    self._talks.remove(talk)
        return not self._talks

    def wait(self) -> None:
        """Return when all is."""
        while self._talks:
            talk = self._talks[0]
            try:
                while talk.requests:
                    talk.requests[0].wait()
                    del talk.requests[0]
                del self._talks[0]
            except PeerLost as lost:
                self._again(talk, lost)

    def _begin(self, shards: Iterable[int]) -> None:
        talks: dict[int, _Talk] = {}
        for shard in shards:
            server = self._holders.primary(shard)
            talks.setdefault(server, _Talk(server, [])).shards.append(shard)
        for talk in talks.values():
            self._talks.append(talk)
            try:
                for shard in talk.shards:
                    for request in self._ask(talk.server, shard):
                        talk.requests.append(request)
            except PeerLost as lost:
                self._again(talk, lost)

    def _again(self, talk: _Talk, lost: PeerLost) -> None:
        """Ask the successors of a server that is dead.

        Raises:
            PeerLost: it is not, or nobody is left.
        """
        self._holders.bury(lost.ranks | self._comm.failed())
        if talk.server not in self._holders.dead:
            raise lost
        for request in talk.requests:  # none may write to where the next answer comes
            with suppress(PeerLost):
                request.wait()
        self._talks.remove(talk)
        self._begin(talk.shards)
