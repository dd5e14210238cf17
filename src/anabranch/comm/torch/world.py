"""Startup and shutdown of the torch.distributed backend, for ranks started by torchrun or `--backend torch`."""

import atexit
import os
import sys
from functools import cache

from torch.distributed import ProcessGroup

from anabranch.comm.torch.communicator import TorchCommunicator
from anabranch.comm.torch.group import find_store
from anabranch.errors import UsageError, flag
from anabranch.utils.launch_info import count_process_group_ranks, count_torchrun_ranks


def join(expected: int) -> TorchCommunicator:
    """Return the cached communicator of all ranks, after checking that there are `expected` ranks."""
    started = count_process_group_ranks() or count_torchrun_ranks() or 1
    if started != expected:
        raise UsageError(
            f"The run needs {expected} ranks, but torch.distributed has {started}. "
            f"Launch with `torchrun --nproc-per-node {expected}`, "
            f"or let `anabranch train` start the ranks by passing {flag('workers')}."
        )
    return _get_world_communicator()


class TorchSession:
    """Gloo implementation of `anabranch.comm.processes.Session`. Only native sums use the user's process group."""

    def __init__(self, comm: TorchCommunicator) -> None:
        self.comm = comm

    def close(self) -> None:
        """Close the session after a successful run. Collective."""
        self.comm.user_group = None  # `destroy_process_group` stops a group's threads only if nothing refers to it.
        self.comm.close()

    def fail(self, reason: str) -> str:
        """Notify the other ranks of a failure, and return the message of the rank that failed first."""
        self.comm.user_group = None
        return self.comm.fail(reason)


def session(user_group: ProcessGroup | None = None, timeout: float | None = None) -> TorchSession:
    """Open a session of the ranks of `user_group`, or else of all. Collective."""
    is_launched = count_process_group_ranks() or count_torchrun_ranks()
    return TorchSession(TorchCommunicator.world(user_group, timeout) if is_launched else TorchCommunicator.single())


def speaks() -> bool:
    """Return whether this rank should print its error message. Only the first rank to fail does so.

    Its failure is the cause of the other ranks' errors.
    """
    try:
        return find_store()[0].add(f"failures {os.environ.get('TORCHELASTIC_RESTART_COUNT')}", 1) == 1
    except (UsageError, RuntimeError):  # The process that hosts the store has exited.
        return True


def leave() -> None:
    """Exit with status 0 without waiting for other ranks. Does not return."""
    end_all(0)


def end_all(code: int) -> None:
    """Exit immediately with status `code`. After a failure, the launcher stops the other ranks. Does not return."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


@cache
def _get_world_communicator() -> TorchCommunicator:
    comm = session().comm
    atexit.register(comm.close_at_exit)
    return comm
