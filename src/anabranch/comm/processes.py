"""Worlds whose ranks are processes, by the names that `--world` gives them."""

import importlib
import json
import os
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Protocol, cast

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

PROCESSES = ("mpi", "torch")


JOIN_SECONDS = "ANABRANCH_JOIN_SECONDS"
"""Environment variable: how long a rank waits for the others to come."""

_LIMIT, _SILENT = 1800.0, 120.0  # seconds of waiting: in all, as torch.distributed has it; and without a word
_SHARED_ERRORS = {kind.__name__: kind for kind in (UsageError, DataError, DivergedError, StorageError, CheckpointError)}


class Session(Protocol):
    """The ranks of one call of a program, which goes on afterwards, whether the call fails or not."""

    @property
    def comm(self) -> Communicator:
        """Of all ranks."""
        ...

    def close(self) -> None:
        """End well. Collective."""
        ...

    def fail(self, reason: str) -> str | None:
        """Wake all who wait for this rank, whose `reason` is empty where it fails because another has.

        Returns the reason of one that has failed by itself, if any is known; None where some rank cannot be woken.
        """
        ...


class Processes(Protocol):
    """How this process is one of the ranks that were started together: `comm/mpi/world.py`, `comm/torch/world.py`."""

    def join(self, expected: int) -> Communicator:
        """The communicator of all `expected` ranks. Collective.

        Raises:
            UsageError: there are not as many, or they do not find each other.
        """
        ...

    def session(self) -> Session:
        """All ranks, for one call of a program. Collective.

        Raises:
            UsageError: they do not find each other.
        """
        ...

    def speaks(self) -> bool:
        """Whether this rank, which fails, is to say why: one does so for all. To be asked once."""
        ...

    def leave(self) -> None:
        """End this process well, without waiting for others. Does not return."""
        ...

    def end_all(self, code: int) -> None:
        """End every rank with `code`. Does not return."""
        ...


def processes(world: str) -> Processes:
    """Those of `world`, one of PROCESSES; to ask for "mpi" starts MPI."""
    return cast(Processes, importlib.import_module(f"anabranch.comm.{world}.world"))


@contextmanager
def joined(world: str) -> Iterator[Communicator]:
    """The ranks of `world` for a while, in which an exception on one is an exception on all. Collective.

    Raises:
        UsageError: they do not find each other.
        AnabranchError: another rank has failed; of that rank's class where it is one of ours, else RankFailed.
    """
    own = processes(world)
    session = own.session()
    try:
        yield session.comm
        session.close()
    except Interrupted:  # all have agreed on it
        session.close()
        raise
    except (Exception, KeyboardInterrupt, SystemExit) as error:
        follows = isinstance(error, RankFailed | PeerLost)
        reason = session.fail("" if follows else _reason(error, session.comm.rank))
        if reason is None:
            traceback.print_exception(error)
            own.end_all(getattr(error, "exit_code", 1))
        if not (follows and reason):
            raise
        kind, sentence = json.loads(reason)
        raise _SHARED_ERRORS.get(kind, RankFailed)(sentence) from None


def _reason(error: BaseException, rank: int) -> str:
    kind = type(error).__name__
    sentence = error.marked if isinstance(error, AnabranchError) else f"{kind}: {error}"
    return json.dumps([kind, f"{sentence} (rank {rank})" if getattr(error, "of_rank", None) is None else sentence])


def await_ranks(absent: Callable[[], str]) -> None:
    """Wait until nobody is `absent`, which names those who are; say so when it takes minutes."""
    try:
        limit = float(os.environ.get(JOIN_SECONDS, _LIMIT))
    except ValueError:
        raise UsageError(f"{JOIN_SECONDS} is {os.environ[JOIN_SECONDS]!r}: give a number of seconds.") from None
    began, said = time.monotonic(), False
    while who := absent():
        waited = time.monotonic() - began
        error = UsageError(
            f"{who} did not come within {waited:.0f} s: every rank must make the same call; to train alone, use "
            f"{flag('world', 'single')}; to wait longer, set {JOIN_SECONDS}."
        )
        if waited > limit:
            raise error
        if waited > _SILENT and not said:
            print(f"anabranch: waiting up to {limit:g} s; {error.in_python()}", file=sys.stderr, flush=True)
            said = True
        time.sleep(min(waited / 20, 0.2))
