"""What a communicator may do beyond its protocol. Nobody has to: where a member is missing or None, the default holds.

    spent           what this rank's time has gone to           unknown
    offstage        the same ranks, beside the algorithm        the communicator itself
    virtual_time    a clock that work is charged to             the world's time is real
    reads_gpus      messages and collectives on GPU memory      it knows the CPU's alone
    over_parts      sums over all parts of a replica's vectors  every rank has all of its vectors
    of_node         the ranks that share memory with this one   all of them, or this one alone

Ask by the functions below, which know the defaults; a communicator that wraps another one hands on what that can do.
"""

import os
import signal
from collections.abc import Callable
from typing import NamedTuple, NoReturn, Protocol, cast

from torch import Tensor

from anabranch.comm.base import Communicator, Feature
from anabranch.comm.costs import RankDied
from anabranch.comm.ledger import Account


class Spent(NamedTuple):
    """What one rank's seconds have gone to since its world began, by the world's clock."""

    working: float
    waiting: float | None
    """For others, and for bytes; None where a world cannot tell."""


class VirtualTime(Protocol):
    """One rank's place in a world that computes its time. The ranks of such a world take turns in one process."""

    @property
    def world_rank(self) -> int:
        """This rank among all of the world."""
        ...

    @property
    def members(self) -> tuple[int, ...]:
        """All ranks of the communicator, among all of the world."""
        ...

    def clock(self) -> float:
        """Virtual seconds since the world began."""
        ...

    @property
    def free_messages(self) -> bool:
        """Whether communication takes no time."""
        ...

    def elapse(self, seconds: float, name: str = "computing") -> None:
        """Charge `seconds` of work, so named, to this rank's clock."""
        ...

    def accounts(self) -> list[Account]:
        """Of all ranks of the world, in their order."""
        ...


def time_spent(comm: Communicator) -> Callable[[], Spent] | None:
    """Tells what this rank's time has gone to so far, in all communicators of the family; None: nobody knows."""
    return cast(Callable[[], Spent] | None, getattr(comm, "spent", None))


def offstage(comm: Communicator) -> Communicator:
    """The same ranks, for checkpoints, measurements, the report: messages that are not the algorithm's take no time."""
    return cast(Communicator | None, getattr(comm, "offstage", None)) or comm


def virtual_time(comm: Communicator) -> VirtualTime | None:
    """This rank's virtual time; None where time is real."""
    return cast(VirtualTime | None, getattr(comm, "virtual_time", None))


def die(comm: Communicator) -> NoReturn:
    """End this rank as if it had been killed; the others meet `PeerLost`."""
    if virtual_time(comm) is None:
        os.kill(os.getpid(), signal.SIGKILL)
    raise RankDied


def over_parts(comm: Communicator, sums: Tensor) -> Tensor:
    """What `sums` over the elements of this rank's vectors are over those of the whole replica's."""
    add = cast(Callable[[Tensor], Tensor] | None, getattr(comm, "over_parts", None))
    return sums if add is None else add(sums)


def reads_gpus(comm: Communicator) -> bool:
    """Whether messages and collective operations take tensors on a GPU, as those of a CUDA-aware MPI do."""
    return bool(getattr(comm, "reads_gpus", False))


def of_node(comm: Communicator) -> Communicator:
    """Those ranks that can share memory with this one, in their order. Collective."""
    part = cast(Callable[[], Communicator] | None, getattr(comm, "of_node", None))
    if part is not None:
        return part()
    return comm if Feature.SHARED in comm.provides else comm.alone()
