"""How a rank that has failed wakes those who wait for it.

MPI cannot leave a collective operation that one rank never enters. So each is preceded by a barrier that does not
block, beside which ranks listen for the alarm.
"""

import time

from anabranch.comm.mpi.library import MPI
from anabranch.errors import RankFailed

_GRACE = 0.5  # seconds for a barrier that all have entered: those who have passed it count on this rank


class Alarm:
    """Among the ranks of `comm`, which carries no other messages."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm
        self._heard = comm.Irecv(bytearray(), MPI.ANY_SOURCE)

    def sound(self) -> None:
        """Tell all other ranks."""
        for rank in set(range(self._comm.Get_size())) - {self._comm.Get_rank()}:
            self._comm.Isend(b"", rank).Free()

    def check(self) -> None:
        """Raise RankFailed if it was sounded."""
        if self._heard.Test():
            raise RankFailed("another rank has failed.")

    def wait(self, request: MPI.Request) -> None:
        """Wait for `request`, or raise RankFailed."""
        if self._heard != MPI.REQUEST_NULL:
            MPI.Request.Waitany([request, self._heard])
        if not ends_within(request, _GRACE):
            self.check()

    def close(self) -> None:
        """Listen no longer."""
        if self._heard != MPI.REQUEST_NULL:
            self._heard.Cancel()
            self._heard.Wait()


def ends_within(request: MPI.Request, seconds: float) -> bool:
    """Whether `request` does."""
    until = time.monotonic() + seconds
    while not request.Test():
        if time.monotonic() > until:
            return False
        time.sleep(0.001)
    return True
