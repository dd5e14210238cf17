"""Runs the table of checks on the ranks of one mpirun, and writes each rank's outcomes: `mpi_main.py OUT.json`."""

import json
import sys
from pathlib import Path

import torch
from conformance import CHECKS
from outcomes import outcome

from anabranch.comm import Communicator
from anabranch.comm.mpi import MpiCommunicator
from anabranch.comm.staging import StagingCommunicator


def unordered(_comm: Communicator) -> None:
    """In whatever order MPI adds, the sums of these numbers are exact."""
    comm = MpiCommunicator.world(ordered=False)
    x = torch.full((50_000,), float(comm.rank))
    comm.allreduce(x, "mean")
    assert x.eq((comm.size - 1) / 2).all()


def staged(comm: Communicator) -> None:
    """Tensors that MPI is not to read itself, with the CPU as their device."""
    names = ("sum_has_the_bits_of_the_rank_order", "broadcast_from_every_root", "isend_and_irecv_in_a_ring")
    for name in (*names, "send_and_recv_in_a_ring", "window_keeps_all_additions"):
        CHECKS[name](StagingCommunicator(comm, torch.device("cpu")))


def main(path: Path) -> None:
    world = MpiCommunicator.world()
    table: dict[str, list[object]] = {}
    for name, check in (CHECKS | {"unordered": unordered, "staged": staged}).items():
        # A communicator each: what a failed check leaves under way cannot reach the next one.
        comm = world.split(0)
        assert comm is not None
        outcomes = world.gather(outcome(check, comm))
        if outcomes is not None:
            table[name] = [*outcomes]
            path.write_text(json.dumps(table))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
