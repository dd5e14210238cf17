"""Startup and shutdown of the MPI backend: connecting the ranks, and aborting all of them when one fails."""

import os
import sys
from contextlib import suppress

from anabranch.comm.long_link import read_connections
from anabranch.comm.mpi import MpiCommunicator
from anabranch.comm.mpi.failures import Alarm, completes_within, is_ulfm_enabled
from anabranch.comm.mpi.library import MPI
from anabranch.comm.processes import await_ranks
from anabranch.comm.tensors import broadcast_text
from anabranch.errors import CommunicationError, UsageError
from anabranch.utils.launch_info import count_joinable_ranks, count_mpi_ranks

_WAKING_SECONDS = 120.0  # Time for all ranks to reach their next operation after one has signaled a failure.
_FAILING_SECONDS = 2.0  # Time for all ranks to fail independently when there is no failure signal.


def size() -> int:
    """Return the number of ranks in `MPI.COMM_WORLD`."""
    return MPI.COMM_WORLD.Get_size()


def join(expected: int) -> MpiCommunicator:
    """Return a communicator of all MPI ranks.

    Raises UsageError if MPI does not report the `expected` number of ranks. This happens when the loaded MPI library
    does not belong to the mpirun that launched the job.
    """
    return MpiCommunicator(_duplicate_world(expected)).detect_long_link(read_connections())


def _duplicate_world(expected: int) -> MPI.Intracomm:
    actual = size()
    if actual != expected and count_mpi_ranks() != 1:  # 1 means that the launcher does not report the number of ranks.
        library = MPI.Get_library_version().split(",")[0].strip()
        raise UsageError(
            f"{expected} ranks were started, but {library} reports {actual}. Launch with that library's mpirun "
            "(or srun --mpi=pmix), because the launcher and the MPI library must match. "
            "To load another library instead, set MPI4PY_LIBMPI to its libmpi.so."
        )
    return _duplicate(MPI.COMM_WORLD)


def _duplicate(original: MPI.Intracomm) -> MPI.Intracomm:
    comm, request = original.Idup()
    # Each Test call advances the duplication by only one step.
    await_ranks(lambda: "" if any(request.Test() for _ in range(1000)) else "another rank")
    return comm


class MpiSession:
    """MPI implementation of `anabranch.comm.processes.Session`.

    With MPI fault tolerance, the session uses no failure signal, because its barriers would wait for failed ranks.
    """

    def __init__(self, user_comm: MPI.Intracomm | None = None) -> None:
        self._control_comm = _duplicate_world(count_joinable_ranks()) if user_comm is None else _duplicate(user_comm)
        self._alarm = None if is_ulfm_enabled() or self._control_comm.Get_size() == 1 else Alarm(self._control_comm)
        self.comm = MpiCommunicator(self._control_comm.Dup(), alarm=self._alarm).detect_long_link(read_connections())

    def close(self) -> None:
        """Close the session after a successful run. Collective."""
        if self._alarm:
            self.comm.barrier()
            self._alarm.close()
            self._control_comm.Free()

    def fail(self, reason: str) -> str | None:
        """Signal this rank's failure and wait for the other ranks.

        Return the first nonempty `reason` in rank order, or None if some rank does not respond.
        """
        if self._alarm:
            self._alarm.signal()
            self._alarm.close()
        with suppress(MPI.Exception, CommunicationError):  # Another process has exited.
            if completes_within(self._control_comm.Ibarrier(), _WAKING_SECONDS if self._alarm else _FAILING_SECONDS):
                control = MpiCommunicator(self._control_comm)
                return broadcast_text(control, next((str(text) for text in control.gather(reason) or () if text), ""))
        return None


def session(user_group: object = None, timeout: float | None = None) -> MpiSession:
    """Open a session of the ranks of the mpi4py communicator `user_group`, or of all. Collective."""
    assert timeout is None, "A timeout needs the torch backend."
    if user_group is None:
        return MpiSession()
    if not isinstance(user_group, MPI.Intracomm) or user_group == MPI.COMM_NULL:
        raise UsageError(
            "process_group must be an intracommunicator that contains this rank. Call spread only on its members."
        )
    return MpiSession(user_group)


def speaks() -> bool:
    """Return True, because under MPI every failing rank should print its own error message.

    MPI aborts the other ranks before they can print theirs.
    """
    return True


def leave() -> None:
    """Exit with status 0 without finalizing MPI, which would wait for failed ranks. Does not return."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)


def end_all(code: int) -> None:
    """Abort all ranks with exit status `code`, so that none waits forever for this rank. Does not return."""
    if MPI.COMM_WORLD.Get_size() > 1:
        MPI.COMM_WORLD.Abort(code)
    os._exit(code)
