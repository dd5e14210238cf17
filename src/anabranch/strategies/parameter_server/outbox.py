"""What a server has under way to others. It waits for nobody, and remembers whom it has found dead."""

from torch import Tensor

from anabranch.comm.base import Communicator, Request
from anabranch.errors import PeerLost


class Outbox:
    """Messages of one rank of `comm`.

    Attributes:
        lost: ranks that were found dead.
    """

    def __init__(self, comm: Communicator) -> None:
        self.lost = frozenset[int]()
        self._comm = comm
        self._under_way: list[Request] = []

    def send(self, x: Tensor, to: int, tag: int) -> None:
        """Get `x` under way, which nobody may write any more."""
        try:
            self._under_way.append(self._comm.isend(x, to, tag))
        except PeerLost as error:
            self.lost |= error.ranks

    def prune(self) -> None:
        """Forget what has come, or never will."""
        kept = []
        for request in self._under_way:
            try:
                if not request.done():
                    kept.append(request)
            except PeerLost as error:
                self.lost |= error.ranks
        self._under_way = kept
