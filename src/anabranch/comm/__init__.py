"""Communicators (simulated, MPI, torch.distributed) and compression.

`MpiCommunicator` is imported lazily, because importing it loads mpi4py and initializes MPI.
"""

from typing import TYPE_CHECKING, Any

from anabranch.comm.base import Communicator, Feature, Json, Op, Window
from anabranch.comm.costs import (
    Account,
    CollectiveCost,
    Costs,
    Fate,  # deprecated
    Ledger,
    Links,
    Price,  # deprecated
    RankDied,
    ScheduledFailure,
    Span,
    Transfer,
    ZeroCosts,
)
from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
from anabranch.comm.wrappers import Counting

if TYPE_CHECKING:
    from anabranch.comm.mpi import MpiCommunicator

__all__ = [
    "Account",
    "CollectiveCost",
    "Communicator",
    "Costs",
    "Counting",
    "Fate",  # deprecated
    "Feature",
    "Json",
    "Ledger",
    "Links",
    "MpiCommunicator",
    "Op",
    "Price",  # deprecated
    "RankDied",
    "ScheduledFailure",
    "SimulatedCommunicator",
    "SimulatedWorld",
    "Span",
    "Transfer",
    "Window",
    "ZeroCosts",
]


def __getattr__(name: str) -> Any:
    if name == "MpiCommunicator":
        from anabranch.comm.mpi import MpiCommunicator

        return MpiCommunicator
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
