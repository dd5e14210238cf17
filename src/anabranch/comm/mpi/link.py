"""Messages to distant MPI ranks, in parts so short that MPI sends them without a handshake."""

import threading

import torch
from torch import Tensor

from anabranch.comm.base import Request, RequestGroup
from anabranch.comm.long_link import LinkMeter, LongLink, choose_connections, time_exchange
from anabranch.comm.mpi.buffers import as_mpi_buffer
from anabranch.comm.mpi.failures import FailureTracker
from anabranch.comm.mpi.library import MPI
from anabranch.comm.mpi.messages import BlockedTime, MpiRequest

_EAGER_BYTES = 63 << 10  # Over TCP, Open MPI waits for the receiver before it sends more than 64 KB with the header.
_SMALL_TAG = 4


class MpiLink(LongLink):
    """A long link over `comm`, which carries no other messages. MPI itself decides how many connections it opens."""

    def __init__(
        self, comm: MPI.Intracomm, failures: FailureTracker, blocked_time: BlockedTime, meter: LinkMeter
    ) -> None:
        super().__init__(comm.Get_rank(), comm.Get_size(), 0, 0.0, meter)
        self._comm, self._failures, self._blocked_time = comm, failures, blocked_time

    @classmethod
    def open(
        cls,
        comm: MPI.Intracomm,
        failures: FailureTracker,
        blocked_time: BlockedTime,
        connections: int | None,
        meter: LinkMeter,
    ) -> "MpiLink | None":
        """Return a link between the ranks of `comm`, or None if theirs is not long. Collective.

        `connections` is the user's setting, or None to measure the round trip.
        """
        link = cls(comm.Dup(), failures, blocked_time, meter)
        figures = torch.tensor([-1 if connections is None else connections, 2 * time_exchange(link)], device="cpu")
        comm.Allreduce(MPI.IN_PLACE, as_mpi_buffer(figures), MPI.MAX)
        setting, link.round_trip = figures.tolist()
        link.connections = choose_connections(link.round_trip, link.size) if setting < 0 else int(setting)
        if not link.connections:
            link._comm.Free()
        return link if link.connections else None

    def _start_sending(self, x: Tensor, to: int, tag: int) -> Request:
        return self._track(x, [self._comm.Isend(part, to, tag) for part in _split(x)])

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        return self._track(out, [self._comm.Irecv(part, source, tag) for part in _split(out)])

    def _start_gathering(self, x: Tensor) -> tuple[Tensor, Request]:
        rows = x.repeat(self.size, 1)
        receives = [self.irecv(rows[rank], rank, _SMALL_TAG) for rank in self._peers]
        sends = [self._start_sending(rows[self.rank], rank, _SMALL_TAG) for rank in self._peers]
        return rows, RequestGroup(receives + sends)

    def _track(self, x: Tensor, handles: list[MPI.Request]) -> Request:
        return MpiRequest(_PendingParts(x, handles), threading.Lock(), self._failures, self._blocked_time)


def _split(x: Tensor) -> list[memoryview]:
    memory = as_mpi_buffer(x.view(-1).view(torch.uint8)).data
    return [memory[start : start + _EAGER_BYTES] for start in range(0, len(memory), _EAGER_BYTES)]


class _PendingParts:
    """The transfers of the parts of `x`, which must stay alive until they end."""

    def __init__(self, x: Tensor, handles: list[MPI.Request]) -> None:
        self._x, self._handles = x, handles

    def test(self) -> bool:
        while self._handles and self._handles[-1].Test():
            self._handles.pop()
        return not self._handles

    def is_moving(self) -> bool:
        return False
