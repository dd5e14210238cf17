"""Detection of failed MPI ranks. Surviving a failure needs MPI fault tolerance (ULFM): `mpirun --with-ft ulfm`."""

import ctypes
import time
from functools import cache

from anabranch.comm.mpi.library import MPI
from anabranch.errors import CommunicationError, PeerLost, RankFailed

# Seconds to wait for a request after an alarm. If all ranks entered a barrier, some may already depend on this rank.
_GRACE_SECONDS = 0.5


class Alarm:
    """A signal that tells all other ranks that one rank has raised an exception, so that they stop waiting for it.

    MPI cannot leave a collective that one rank never enters. Each collective is therefore preceded by a non-blocking
    barrier, during which ranks also wait for this signal. `comm` must carry no other messages.
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm = comm
        self._signal = comm.Irecv(bytearray(), MPI.ANY_SOURCE)

    def signal(self) -> None:
        """Notify all other ranks that this rank has failed."""
        for rank in set(range(self._comm.Get_size())) - {self._comm.Get_rank()}:
            self._comm.Isend(b"", rank).Free()

    def check(self) -> None:
        """Raise RankFailed if another rank has signaled a failure."""
        if self._signal.Test():
            raise RankFailed("Another rank has failed. See that rank's error for the cause.")

    def wait(self, request: MPI.Request) -> None:
        """Wait for `request`, or raise RankFailed if another rank signals a failure first."""
        if self._signal != MPI.REQUEST_NULL:
            MPI.Request.Waitany([request, self._signal])
        if not completes_within(request, _GRACE_SECONDS):
            self.check()

    def close(self) -> None:
        """Stop listening for failure signals."""
        if self._signal != MPI.REQUEST_NULL:
            self._signal.Cancel()
            self._signal.Wait()


def completes_within(request: MPI.Request, seconds: float) -> bool:
    """Poll `request` and return whether it completes within `seconds`."""
    deadline = time.monotonic() + seconds
    while not request.Test():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.001)
    return True


_FAILURE_CLASSES = frozenset({MPI.ERR_PROC_FAILED, MPI.ERR_PROC_FAILED_PENDING, MPI.ERR_REVOKED})
# Seconds to wait for MPI to identify failed ranks, keyed by whether a failure is certain. We measured 6 to 31 ms.
_DETECTION_SECONDS = {True: 2.0, False: 0.2}


@cache
def is_ulfm_enabled() -> bool:
    """Return whether MPI fault tolerance (ULFM) is enabled, so that the job survives a rank failure.

    This reads the library's internal flag. The ULFM functions also exist when it is disabled (`Get_failed` then returns
    an empty group), and the mpirun option is only one way to enable it.
    """
    vendor, version = MPI.get_vendor()
    if vendor != "Open MPI" or version < (5, 0, 0):
        return False
    # The attribute MPI_FT has the same value, but mpi4py does not export its key, which may change between versions.
    try:
        return ctypes.c_bool.in_dll(ctypes.CDLL(MPI.__file__), "ompi_ftmpi_enabled").value
    except (OSError, ValueError):  # The library was built without fault tolerance.
        return False


class FailureTracker:
    """A tracker that detects which ranks of an MPI communicator have failed, and raises the matching errors.

    Attributes:
        ulfm_enabled: Whether MPI fault tolerance (ULFM) is enabled.
        alarm: Signal that another rank has raised an exception, if the ranks use one.
        reported: Failed ranks that the caller already knows of, from an exception or from `get_failed_ranks`.
    """

    def __init__(self, comm: MPI.Comm, ulfm_enabled: bool, alarm: Alarm | None = None) -> None:
        self.ulfm_enabled, self.alarm = ulfm_enabled, alarm
        self.reported: frozenset[int] = frozenset()
        self._comm = comm

    def check_alarm(self) -> None:
        """Raise RankFailed if another rank has reported an exception.

        This does nothing if the tracker has no `Alarm`.
        """
        if self.alarm:
            self.alarm.check()

    def guard_collective(self) -> None:
        """Wait until all ranks are ready to enter a collective, or raise RankFailed if one reports an exception.

        This does nothing if the tracker has no `Alarm`.
        """
        if self.alarm:
            self.alarm.wait(self._comm.Ibarrier())

    def get_failed_ranks(self) -> frozenset[int]:
        """Return the ranks that are known to have failed.

        `check_new_failures` no longer treats these failures as new.
        """
        self.reported |= self._query_failed_ranks()
        return self.reported

    def is_unreachable(self, rank: int) -> bool:
        """Return whether `rank` has failed or the communicator was revoked. This does not report the failure."""
        return self._comm.Is_revoked() or rank in self._query_failed_ranks()

    def check_new_failures(self) -> None:
        """Raise PeerLost if a new rank failure has been detected, or if the MPI communicator was revoked.

        A failure is new until this method or `get_failed_ranks` has reported it. The failures are acknowledged to MPI,
        so that receives from any source can continue.
        """
        if not self.ulfm_enabled:
            return
        dead = self._query_failed_ranks()
        if dead:
            self._comm.Ack_failed()
        if self._comm.Is_revoked() or dead - self.reported:
            self.reported |= dead
            raise PeerLost(self.reported)

    def agree(self, succeeded: bool) -> bool:
        """Return whether `succeeded` is true on all surviving ranks and no rank failed during this call.

        Collective. The result is the same on every surviving rank.
        """
        self._comm.Ack_failed()
        try:
            return bool(self._comm.Agree(int(succeeded)))
        except MPI.Exception:  # Some rank had not yet acknowledged a failure.
            return False

    def translate(self, error: MPI.Exception) -> CommunicationError:
        """Convert an MPI exception to PeerLost if a rank has failed, and to CommunicationError otherwise."""
        certain = error.Get_error_class() in _FAILURE_CLASSES
        if (self.ulfm_enabled and self._wait_for_failed_ranks(_DETECTION_SECONDS[certain])) or certain:
            return PeerLost(self.reported)
        hint = "Check that all ranks call the same operations"
        if error.Get_error_class() == MPI.ERR_ARG and MPI.Get_version() < (4, 0):
            hint += ", and that no tensor has 2^31 or more elements, which MPI 3 does not support"
        return CommunicationError(f"MPI failed with {error.Get_error_string()}. {hint}.")

    def _wait_for_failed_ranks(self, seconds: float) -> bool:
        """Wait up to `seconds` for MPI to identify a failed rank, and return whether it did.

        An operation can abort before this rank learns of the failure.
        """
        deadline = time.monotonic() + seconds
        while not self.get_failed_ranks() and time.monotonic() < deadline:
            MPI.COMM_SELF.Iprobe()  # Get_failed alone does not make MPI process failure notifications.
            time.sleep(0.001)
        return bool(self.reported)

    def _query_failed_ranks(self) -> frozenset[int]:
        if not self.ulfm_enabled:
            return frozenset()
        failed = self._comm.Get_failed()
        if failed.Get_size() == 0:
            return frozenset()
        group = self._comm.Get_group()
        ranks = frozenset(failed.Translate_ranks(range(failed.Get_size()), group))
        failed.Free()  # Each poll creates these groups, and mpi4py does not free them.
        group.Free()
        return ranks
