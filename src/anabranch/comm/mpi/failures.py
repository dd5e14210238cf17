"""What MPI tells of dead ranks. It goes on after a death only with ULFM: `mpirun --with-ft ulfm`."""

import ctypes
import time
from functools import cache

from anabranch.comm.mpi.library import MPI
from anabranch.errors import CommunicationError, PeerLost, RankFailed

# How a rank that has failed wakes those who wait for it.
#
# MPI cannot leave a collective operation that one rank never enters. So each is preceded by a barrier that does not
# block, beside which ranks listen for the alarm.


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


_FAILURES = frozenset({MPI.ERR_PROC_FAILED, MPI.ERR_PROC_FAILED_PENDING, MPI.ERR_REVOKED})
_PATIENCE = {True: 2.0, False: 0.2}  # seconds, certain of a failure or not; deaths were seen after 6 to 31 ms


@cache
def ulfm_is_live() -> bool:
    """Whether the running MPI library survives the death of a rank.

    Asked of the library, for the functions exist and `Get_failed` answers "nobody" without ULFM too; and mpirun's
    option is only one of the ways to switch it on.
    """
    vendor, version = MPI.get_vendor()
    if vendor != "Open MPI" or version < (5, 0, 0):
        return False
    # The attribute MPI_FT has the same value, but mpi4py does not export its key, which may change between versions.
    try:
        return ctypes.c_bool.in_dll(ctypes.CDLL(MPI.__file__), "ompi_ftmpi_enabled").value
    except (OSError, ValueError):  # built without fault tolerance
        return False


class Failures:
    """The dead of one communicator. `told`: those that this rank has heard of by an exception or from `dead`."""

    def __init__(self, comm: MPI.Comm, live: bool, alarm: Alarm | None = None) -> None:
        self.live, self.alarm = live, alarm
        self.told: frozenset[int] = frozenset()
        self._comm = comm

    def check_alarm(self) -> None:
        """Raise RankFailed if another rank has raised an exception, where ranks tell each other of that."""
        if self.alarm:
            self.alarm.check()

    def meet(self) -> None:
        """Return when no rank will miss the next collective operation for an exception; else as `check_alarm`."""
        if self.alarm:
            self.alarm.wait(self._comm.Ibarrier())

    def dead(self) -> frozenset[int]:
        """Ranks that are known to be dead."""
        self.told |= self._find()
        return self.told

    def check_news(self) -> None:
        """Raise PeerLost if somebody has died that this rank has not heard of; and let any-source receives go on."""
        if not self.live:
            return
        dead = self._find()
        if dead:
            self._comm.Ack_failed()
        if self._comm.Is_revoked() or dead - self.told:
            self.told |= dead
            raise PeerLost(self.told)

    def agree(self, well: bool) -> bool:
        """Whether all survivors say so, and nobody has died over it: the same on every one of them. Collective."""
        self._comm.Ack_failed()
        try:
            return bool(self._comm.Agree(int(well)))
        except MPI.Exception:  # a death that is new to one of them
            return False

    def translate(self, error: MPI.Exception) -> CommunicationError:
        """The error to raise for MPI's `error`."""
        certain = error.Get_error_class() in _FAILURES
        if (self.live and self._await_names(_PATIENCE[certain])) or certain:
            return PeerLost(self.told)
        see = "see that all ranks call the same operations"
        if error.Get_error_class() == MPI.ERR_ARG and MPI.Get_version() < (4, 0):
            see += ", and that no tensor has 2^31 elements or more, which MPI 3 does not take"
        return CommunicationError(f"MPI failed with {error.Get_error_string()}: {see}.")

    def _await_names(self, seconds: float) -> bool:
        """Wait a little for the names of the dead: an operation may break off before the death is known here."""
        end = time.monotonic() + seconds
        while not self.dead() and time.monotonic() < end:
            MPI.COMM_SELF.Iprobe()  # Get_failed alone does not let MPI take in the news
            time.sleep(0.001)
        return bool(self.told)

    def _find(self) -> frozenset[int]:
        if not self.live:
            return frozenset()
        failed = self._comm.Get_failed()
        if failed.Get_size() == 0:
            return frozenset()
        group = self._comm.Get_group()
        return frozenset(failed.Translate_ranks(range(failed.Get_size()), group))
