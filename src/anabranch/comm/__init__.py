"""Communicators (simulated, MPI, torch.distributed) and compression.

The names are imported on first use. Importing `MpiCommunicator` loads mpi4py and initializes MPI.
"""

from typing import TYPE_CHECKING

from anabranch._exports import export_lazily

if TYPE_CHECKING:
    from anabranch.comm.base import Communicator, Feature, Json, Op, Window
    from anabranch.comm.costs import (
        Account,
        CollectiveCost,
        Costs,
        Ledger,
        Links,
        RankDied,
        ScheduledFailure,
        Span,
        Transfer,
        ZeroCosts,
    )
    from anabranch.comm.mpi import MpiCommunicator
    from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
    from anabranch.comm.wrappers import Counting

__all__ = [
    "Account",
    "CollectiveCost",
    "Communicator",
    "Costs",
    "Counting",
    "Feature",
    "Json",
    "Ledger",
    "Links",
    "MpiCommunicator",
    "Op",
    "RankDied",
    "ScheduledFailure",
    "SimulatedCommunicator",
    "SimulatedWorld",
    "Span",
    "Transfer",
    "Window",
    "ZeroCosts",
]

export_lazily(
    __name__,
    {
        "comm.base": "Communicator Feature Json Op Window",
        "comm.costs": "Account CollectiveCost Costs Ledger Links RankDied ScheduledFailure Span Transfer ZeroCosts",
        "comm.mpi": "MpiCommunicator",
        "comm.simulated": "SimulatedCommunicator SimulatedWorld",
        "comm.wrappers": "Counting",
    },
)
