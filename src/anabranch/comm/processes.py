"""The common interface and error handling of the multi-process backends, MPI and torch.distributed."""

import importlib
import json
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Protocol, cast

from anabranch.comm.base import Communicator
from anabranch.errors import (
    AnabranchError,
    CheckpointError,
    DataError,
    DivergedError,
    Interrupted,
    PeerLost,
    RankFailed,
    StorageError,
    UsageError,
    flag,
)
from anabranch.utils.launch_info import JOIN_SECONDS as JOIN_SECONDS
from anabranch.utils.launch_info import check_process_backends, count_process_group_ranks, count_torchrun_ranks
from anabranch.utils.launch_info import read_join_seconds as read_join_seconds

if TYPE_CHECKING:
    from mpi4py.MPI import Comm
    from torch.distributed import ProcessGroup

PROCESS_BACKENDS = ("mpi", "torch")


_NOTICE_SECONDS = 120.0  # A notice is printed after waiting this long.
_SHARED_ERRORS = {kind.__name__: kind for kind in (UsageError, DataError, DivergedError, StorageError, CheckpointError)}


class Session(Protocol):
    """A connection among all ranks that stays open during one Anabranch API call, such as `fit`.

    The user's program continues after the session ends, even if the call fails.
    """

    @property
    def comm(self) -> Communicator:
        """The communicator of all ranks."""
        ...

    def close(self) -> None:
        """Close the session normally. Collective."""
        ...

    def fail(self, reason: str) -> str | None:
        """Report that this rank has failed, and wake all ranks that are waiting for it.

        `reason` is empty if the failure was caused by another rank's failure. Return the reason of a rank that failed
        on its own (empty if none is known), or None if some rank cannot be woken.
        """
        ...


class BackendModule(Protocol):
    """The functions that a process-based backend implements, in `comm/mpi/world.py` and `comm/torch/world.py`."""

    def join(self, expected: int) -> Communicator:
        """Connect to the other ranks, and return the communicator of all of them. Collective.

        Raise UsageError if the number of ranks is not `expected`, or if they cannot connect.
        """
        ...

    def session(self, user_group: Any = None, timeout: float | None = None) -> Session:
        """Open a session of all ranks for one library call, or raise UsageError if they cannot connect. Collective."""
        ...

    def speaks(self) -> bool:
        """Return whether this failing rank should print its error message.

        Call this only once.
        """
        ...

    def leave(self) -> None:
        """Exit this process successfully, without waiting for the other ranks. Does not return."""
        ...

    def end_all(self, code: int) -> None:
        """Terminate all ranks with exit code `code`. Does not return."""
        ...


def load_backend(backend: str) -> BackendModule:
    """Import and return the backend "mpi" or "torch". Importing "mpi" initializes MPI."""
    return cast(BackendModule, importlib.import_module(f"anabranch.comm.{backend}.world"))


@contextmanager
def open_session(
    backend: str, user_group: "ProcessGroup | Comm | None" = None, timeout: float | None = None
) -> Iterator[Communicator]:
    """Yield the communicator of all ranks, and propagate an exception on any rank to all of them. Collective.

    The other ranks raise the same error class if it is in `_SHARED_ERRORS`, and RankFailed otherwise. `user_group`
    limits the session to the ranks of a process group, or under "mpi" of a communicator. `timeout` limits each wait of
    a "torch" session, in seconds.
    """
    if backend != "torch" or max(count_process_group_ranks(), count_torchrun_ranks()) > 1:
        check_process_backends()
    implementation = load_backend(backend)
    with sharing_errors(implementation.session(user_group, timeout), implementation) as comm:
        yield comm


@contextmanager
def sharing_errors(session: Session, implementation: BackendModule) -> Iterator[Communicator]:
    """Yield the communicator of `session`, and close that or pass an exception on to all of its ranks."""
    try:
        yield session.comm
        session.close()
    except Interrupted:  # All ranks have agreed to stop, so the session can close normally.
        session.close()
        raise
    except (Exception, KeyboardInterrupt, SystemExit) as error:
        # The error with which another session has ended is news to the ranks of this one.
        is_secondary = isinstance(error, RankFailed | PeerLost) and not getattr(error, "has_reason", False)
        reason = session.fail("" if is_secondary else _serialize_error(error, session.comm.rank))
        if reason is None:
            traceback.print_exception(error)
            implementation.end_all(getattr(error, "exit_code", 1))
        if not (is_secondary and reason):
            raise
        kind, message = json.loads(reason)
        shared = _SHARED_ERRORS.get(kind, RankFailed)(message)
        vars(shared)["has_reason"] = True
        raise shared from None


def _serialize_error(error: BaseException, rank: int) -> str:
    kind = type(error).__name__
    message = error.marked if isinstance(error, AnabranchError) else f"{kind}: {error}"
    return json.dumps([kind, f"{message} (rank {rank})" if getattr(error, "of_rank", None) is None else message])


def await_ranks(absent: Callable[[], str], timeout: float | None = None) -> None:
    """Poll until all ranks have joined, and print a notice if that takes minutes.

    `absent` returns a description of the missing ranks, or an empty string once all have joined. `timeout` replaces the
    default of `JOIN_SECONDS`.
    """
    limit = read_join_seconds(timeout)
    start, notified = time.monotonic(), False
    while missing := absent():
        waited = time.monotonic() - start
        error = UsageError(
            f"Waited {waited:.0f} s for {missing} to join. Make the same call on every rank, use "
            f"{flag('backend', 'single')} to train in one process, or set {JOIN_SECONDS} to wait longer."
        )
        if waited > limit:
            raise error
        if waited > _NOTICE_SECONDS and not notified:
            print(f"anabranch: Still waiting, for up to {limit:g} s. {error.in_python()}", file=sys.stderr, flush=True)
            notified = True
        time.sleep(min(waited / 20, 0.2))
