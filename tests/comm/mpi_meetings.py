"""Ranks that shrink again and again, one of which dies while it does so; the others leave how often they have met."""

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
    end, meetings, going = time.monotonic() + SECONDS, 0, True

    def meet(alive: Communicator) -> tuple[bool, int]:
        more = torch.tensor(int(time.monotonic() < end))
        alive.broadcast(more, root=0)
        return bool(more), alive.size

    while going:
        going, size = run_on_survivors(comm, meet)
        meetings += 1
    (Path(sys.argv[1]) / f"{comm.rank}.txt").write_text(f"{size} {meetings}")
    time.sleep(0.2)  # for the others to write theirs: who leaves first may end them
    os._exit(0)  # MPI's own end would wait for the dead


main()
