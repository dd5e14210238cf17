"""Script for two ranks: rank 0 learns that rank 1 has died before it reads that rank's acknowledgement of a message.

The acknowledgement is queued behind many other messages, and rank 0 polls slowly, as on a busy machine.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch

from anabranch.comm.mpi import MpiCommunicator, messages
from anabranch.comm.mpi.buffers import ProgressEngine
from anabranch.comm.mpi.library import MPI
from anabranch.comm.mpi.world import leave
from anabranch.errors import PeerLost

VICTIM, BACKLOG = 1, 450
FOLDER = Path(sys.argv[1])


def await_file(name):
    """Wait without a call of MPI, which would read the messages."""
    while not (FOLDER / name).exists():
        time.sleep(0.01)


def send(comm):
    request = comm.isend(torch.ones(25_000), VICTIM)
    (FOLDER / "sent").touch()
    await_file("received")
    time.sleep(1)
    try:
        while not request.done():
            time.sleep(0.02)
        outcome = "delivered"
    except PeerLost as error:
        outcome = f"lost {sorted(error.ranks)}"
    for _ in range(10_000):  # Open MPI aborted here, when it read the acknowledgement.
        MPI.COMM_SELF.Iprobe()
    (FOLDER / "outcome").write_text(outcome)


def receive_and_die(comm):
    await_file("sent")
    for _ in range(BACKLOG):
        comm.isend(torch.zeros(500), 0)
    comm.recv(torch.empty(25_000), 0)
    (FOLDER / "received").touch()
    os.kill(os.getpid(), signal.SIGKILL)


def main():
    messages.PROGRESS = ProgressEngine(threaded=False)
    comm = MpiCommunicator.world()
    comm.barrier()
    (receive_and_die if comm.rank == VICTIM else send)(comm)
    leave()


if __name__ == "__main__":
    main()
