"""Teams that keep in step although each of them trains a part of its own, at its own pace.

An asynchronous strategy depends on chance: who comes first, what has arrived, how late it is. The ranks of a replica
must all see the same, or one would compute a minibatch that another has not. So the first parts' team decides, and the
others do as it did.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Self, cast

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Done, Op, Request, Window
from anabranch.comm.wrappers import Around
from anabranch.errors import PeerLost, ReceiveTimeout, Unsupported, flag

_LATE, _LOST = -1, -2  # in place of a source


class Concerted(Around):
    """`comm`, a team, whose ranks do as those of the first parts do.

    A death is heard of when nobody is waited for in particular: a message to the dead is lost without a word.

    Args:
        comm: of the team.
        replica: the ranks that have the other parts.
    """

    def __init__(self, comm: Communicator, replica: Communicator) -> None:
        super().__init__(comm)
        self._replica = replica

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        self._comm.allreduce(x, op)

    def allgather(self, x: Tensor, out: Tensor) -> None:
        self._comm.allgather(x, out)

    def broadcast(self, x: Tensor, root: int) -> None:
        self._comm.broadcast(x, root)

    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        with suppress(PeerLost):
            self._comm.send(x, to, tag)

    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        """See `Communicator.recv`. From whom, and whether in time, is what the first part's rank has found."""
        if source is not None and timeout is None:
            return self._comm.recv(out, source, tag)
        lost = torch.zeros(self.size, dtype=torch.int64)
        found = _LATE
        if self._replica.rank == 0:
            try:
                found = self._comm.recv(out, source, tag, timeout)
            except ReceiveTimeout:
                pass
            except PeerLost as error:
                found = _LOST
                lost[sorted(error.ranks)] = 1
        found = int(self._told(torch.tensor([found])))
        if found == _LOST:
            raise PeerLost(cast(list[int], self._told(lost).nonzero().view(-1).tolist()))
        if found == _LATE:
            raise ReceiveTimeout(f"no message came within {timeout} seconds.")
        return self._comm.recv(out, found, tag) if self._replica.rank else found

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        try:
            return _Concerted(self._comm.isend(x, to, tag), self._told)
        except PeerLost:
            return Done()

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        return _Concerted(self._comm.irecv(out, source, tag), self._told)

    def clock(self) -> float:
        """See `Communicator.clock`: that of the first part's rank."""
        return float(self._told(torch.tensor([self._comm.clock()], dtype=torch.float64)))

    def over_parts(self, sums: Tensor) -> Tensor:
        with self._together():
            self._replica.allreduce(sums)
        return sums

    def shared(self, local: Tensor) -> AbstractContextManager[Tensor]:  # noqa: ARG002
        """See `Communicator.shared`.

        Raises:
            Unsupported: nobody could keep the parts in step there.
        """
        raise _unserved()

    def window(self, local: Tensor) -> AbstractContextManager[Window]:  # noqa: ARG002
        """See `Communicator.window`.

        Raises:
            Unsupported: as of `shared`.
        """
        raise _unserved()

    def _wrap(self, comm: Communicator) -> Self:
        return type(self)(comm, self._replica)

    def _told(self, x: Tensor) -> Tensor:
        """`x` of the replica's first rank."""
        with self._together():
            self._replica.broadcast(x, root=0)
        return x

    @contextmanager
    def _together(self) -> Iterator[None]:
        """While it lasts a death in the replica counts as that of this rank, which is nothing without the others."""
        try:
            yield
        except PeerLost as lost:
            raise PeerLost([self.rank]) from lost


class _Concerted:
    """A request that is done when that of the replica's first rank is."""

    def __init__(self, request: Request, told: Callable[[Tensor], Tensor]) -> None:
        self._request, self._told, self._over = request, told, False

    def done(self) -> bool:
        if not self._over:
            self._over = bool(self._told(torch.tensor([self._is_over()])))
            if self._over:
                self.wait()
        return self._over

    def wait(self) -> None:
        with suppress(PeerLost):
            self._request.wait()
        self._over = True

    def _is_over(self) -> int:
        try:
            return int(self._request.done())
        except PeerLost:
            return 1


def _unserved() -> Unsupported:
    return Unsupported(f"the ranks of {flag('split')} cannot share windows with others: use {flag('server')} ranks:1.")
