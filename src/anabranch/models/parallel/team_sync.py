"""Lockstep execution of asynchronous strategies across the ranks of a model-parallel replica.

Each model shard is trained by its own data-parallel group. An asynchronous strategy depends on timing, such as message
order and staleness. All ranks of a replica must observe the same timing, or they would process different minibatches.
The group of the first shard therefore decides, and the other groups follow.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Self, cast

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, CompletedRequest, Op, Request, Window, start_allreduce, start_exchange
from anabranch.comm.wrappers import CommunicatorWrapper
from anabranch.errors import PeerLost, ReceiveTimeout, Unsupported, flag

_TIMED_OUT, _PEER_LOST = -1, -2  # Codes that are broadcast instead of a source rank.


class LockstepCommunicator(CommunicatorWrapper):
    """Communicator wrapper that makes all shards of a model replica take the same timing-dependent decisions.

    The replica's first rank broadcasts each timing-dependent result. Rank failures are reported by any-source receives,
    and a send to a failed rank is silently dropped.

    Args:
        comm: Communicator of the data-parallel group, whose ranks hold the same shard.
        replica: Communicator of the ranks that hold the shards of this replica.
        by_rows: Whether the ranks of the replica hold consecutive rows of every parameter, as under FSDP.
    """

    def __init__(self, comm: Communicator, replica: Communicator, *, by_rows: bool = False) -> None:
        super().__init__(comm)
        self._replica = replica
        self.row_shard = (replica.rank, replica.size) if by_rows else None
        self.exchanges_on: str | None = getattr(comm, "exchanges_on", None)

    def start_exchange(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]) -> Request:
        return start_exchange(self._comm, sends, receives)

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        self._comm.allreduce(x, op)

    def start_allreduce(self, x: Tensor, op: Op = "sum") -> Request:
        """Start reducing `x` over the workers in place. Only wait for the request, since `done` may differ by shard."""
        return start_allreduce(self._comm, x, op)

    def allgather(self, x: Tensor, out: Tensor) -> None:
        self._comm.allgather(x, out)

    def broadcast(self, x: Tensor, root: int) -> None:
        self._comm.broadcast(x, root)

    def send(self, x: Tensor, to: int, tag: int = 0) -> None:
        with suppress(PeerLost):
            self._comm.send(x, to, tag)

    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        """Receive a message into `out` and return the sender's rank.

        The replica's first rank decides which sender is received from and whether the call times out.
        """
        if source is not None and timeout is None:
            return self._comm.recv(out, source, tag)
        lost = torch.zeros(self.size, dtype=torch.int64)
        sender = _TIMED_OUT
        if self._replica.rank == 0:
            try:
                sender = self._comm.recv(out, source, tag, timeout)
            except ReceiveTimeout:
                pass
            except PeerLost as error:
                sender = _PEER_LOST
                lost[sorted(error.ranks)] = 1
        sender = int(self._broadcast_from_first(torch.tensor([sender])))
        if sender == _PEER_LOST:
            raise PeerLost(cast(list[int], self._broadcast_from_first(lost).nonzero().view(-1).tolist()))
        if sender == _TIMED_OUT:
            raise ReceiveTimeout(f"No message arrived for this model replica within {timeout} seconds.")
        return self._comm.recv(out, sender, tag) if self._replica.rank else sender

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        try:
            return _LockstepRequest(self._comm.isend(x, to, tag), self._broadcast_from_first)
        except PeerLost:
            return CompletedRequest()

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        return _LockstepRequest(self._comm.irecv(out, source, tag), self._broadcast_from_first)

    def clock(self) -> float:
        """Return the clock of the replica's first rank, in seconds."""
        return float(self._broadcast_from_first(torch.tensor([self._comm.clock()], dtype=torch.float64)))

    def over_parts(self, sums: Tensor) -> Tensor:
        with self._fail_with_replica():
            self._replica.allreduce(sums)
        return sums

    def shared(self, local: Tensor) -> AbstractContextManager[Tensor]:  # noqa: ARG002
        """Raise `Unsupported`: a model-parallel replica cannot use shared memory between workers.

        Access to shared memory cannot be kept in lockstep across shards.
        """
        raise _make_unsupported_error()

    def window(self, local: Tensor) -> AbstractContextManager[Window]:  # noqa: ARG002
        """Raise `Unsupported`: a model-parallel replica cannot use MPI one-sided windows.

        One-sided access cannot be kept in lockstep across shards.
        """
        raise _make_unsupported_error()

    def _wrap(self, comm: Communicator) -> Self:
        return type(self)(comm, self._replica, by_rows=self.row_shard is not None)

    def _broadcast_from_first(self, x: Tensor) -> Tensor:
        """Overwrite `x` with the value from the replica's first rank, and return it."""
        with self._fail_with_replica():
            self._replica.broadcast(x, root=0)
        return x

    @contextmanager
    def _fail_with_replica(self) -> Iterator[None]:
        """Return a context in which this rank counts as failed if another rank of its model replica fails.

        A rank cannot continue without all shards of its replica.
        """
        try:
            yield
        except PeerLost as lost:
            raise PeerLost([self.rank]) from lost


class _LockstepRequest:
    """Nonblocking send or receive that all ranks of a model replica see complete at the same point.

    The replica's first rank decides when the request is complete.
    """

    def __init__(self, request: Request, broadcast: Callable[[Tensor], Tensor]) -> None:
        self._request, self._broadcast_from_first, self._finished = request, broadcast, False

    def done(self) -> bool:
        if not self._finished:
            self._finished = bool(self._broadcast_from_first(torch.tensor([self._poll()])))
            if self._finished:
                self.wait()
        return self._finished

    def wait(self) -> None:
        with suppress(PeerLost):
            self._request.wait()
        self._finished = True

    def _poll(self) -> int:
        try:
            return int(self._request.done())
        except PeerLost:
            return 1


def _make_unsupported_error() -> Unsupported:
    return Unsupported(
        f"{flag('model_parallel')} cannot be combined with shared memory or one-sided windows. Use a dedicated "
        f"parameter server with {flag('server')} ranks:1."
    )
