"""This process among the ranks that mpirun or srun started: joining them, and ending them all when one fails."""

import os
import sys
from contextlib import suppress

from anabranch.comm.mpi import MpiCommunicator
from anabranch.comm.mpi.failures import Alarm, ends_within, ulfm_is_live
from anabranch.comm.mpi.library import MPI
from anabranch.comm.processes import await_ranks
from anabranch.comm.tensors import share_text
from anabranch.errors import CommunicationError, UsageError
from anabranch.utils.launch_info import joinable_ranks, started_ranks

_WAKING_SECONDS = 120.0  # for all ranks to come to their next message, after one has failed
_FAILING_SECONDS = 2.0  # for all ranks to fail by themselves, where none can be woken


def size() -> int:
    """How many ranks MPI sees."""
    return MPI.COMM_WORLD.Get_size()


def join(expected: int) -> MpiCommunicator:
    """The communicator of all ranks.

    Raises:
        UsageError: MPI sees another number of ranks than mpirun or srun started, as it does when the MPI library that
            was loaded is not the one of that mpirun.
    """
    return MpiCommunicator(_duplicate(expected))


def _duplicate(expected: int) -> MPI.Intracomm:
    seen = size()
    if seen != expected and started_ranks() != 1:  # 1: the launcher does not say how many
        library = MPI.Get_library_version().split(",")[0].strip()
        raise UsageError(
            f"{expected} ranks were started, but {library} sees {seen}: start them with the mpirun of that library "
            "(or srun --mpi=pmix), or set MPI4PY_LIBMPI to the libmpi.so of your mpirun."
        )
    comm, made = MPI.COMM_WORLD.Idup()
    await_ranks(lambda: "" if any(made.Test() for _ in range(1000)) else "another rank")  # each test is one step of it
    return comm


class MpiSession:
    """See `processes.Session`. Fault tolerance goes on without the dead, for whom an alarm would wait."""

    def __init__(self) -> None:
        self._spare = _duplicate(joinable_ranks())
        self._alarm = None if ulfm_is_live() or size() == 1 else Alarm(self._spare)
        self.comm = MpiCommunicator(self._spare.Dup(), alarm=self._alarm)

    def close(self) -> None:
        """End well."""
        if self._alarm:
            self.comm.barrier()
            self._alarm.close()
            self._spare.Free()

    def fail(self, reason: str) -> str | None:
        """Wake the others, and wait for them."""
        if self._alarm:
            self._alarm.sound()
            self._alarm.close()
        with suppress(MPI.Exception, CommunicationError):  # somebody is dead
            if ends_within(self._spare.Ibarrier(), _WAKING_SECONDS if self._alarm else _FAILING_SECONDS):
                spare = MpiCommunicator(self._spare)
                return share_text(spare, next((str(one) for one in spare.gather(reason) or () if one), ""))
        return None


session = MpiSession


def speaks() -> bool:
    """Whether this rank is to say why it fails: always, for MPI ends the others before they could."""
    return True


def leave() -> None:
    """End this process well without MPI's own end, which would wait for ranks that are dead. Does not return."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)


def end_all(code: int) -> None:
    """End every rank at once with `code`: those that wait for this one would wait for ever. Does not return."""
    if MPI.COMM_WORLD.Get_size() > 1:
        MPI.COMM_WORLD.Abort(code)
    os._exit(code)
