"""Script that shrinks repeatedly while one rank is killed. Each survivor writes the group size and its round count."""

import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch

import anabranch
from anabranch.comm.base import Communicator
from anabranch.strategies.parameter_server.membership import run_on_survivors

SECONDS = 1.0


def main() -> None:
    comm = anabranch.mpi()
    comm.barrier()
    if comm.rank == comm.size - 1:
        threading.Timer(float(sys.argv[2]), lambda: os.kill(os.getpid(), signal.SIGKILL)).start()
    end, rounds, running = time.monotonic() + SECONDS, 0, True

    def broadcast_continue(survivors: Communicator) -> tuple[bool, int]:
        more = torch.tensor(int(time.monotonic() < end))
        survivors.broadcast(more, root=0)
        return bool(more), survivors.size

    while running:
        running, size = run_on_survivors(comm, broadcast_continue)
        rounds += 1
    (Path(sys.argv[1]) / f"{comm.rank}.txt").write_text(f"{size} {rounds}")
    time.sleep(0.2)  # let the others write their files, because the first exit may abort them
    os._exit(0)  # MPI_Finalize would wait for the failed rank


main()
