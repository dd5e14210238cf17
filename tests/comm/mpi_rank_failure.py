"""Script for three ranks: one kills itself, and the survivors shrink and write their observations to a directory."""

import json
import os
import signal
import sys
from pathlib import Path

import torch
from time_limits import scale_timeout

from anabranch.comm import Feature
from anabranch.comm.base import Request
from anabranch.comm.mpi import MpiCommunicator
from anabranch.comm.mpi.world import leave
from anabranch.errors import PeerLost, ReceiveTimeout

VICTIM = 1


def allreduce_until_failure(comm: MpiCommunicator) -> list[int]:
    """Repeat an allreduce until it fails, and return the failed ranks."""
    x = torch.ones(100_000)
    while True:
        try:
            comm.allreduce(x)
        except PeerLost as lost:
            return sorted(lost.ranks)


def start_with_victim(comm: MpiCommunicator) -> list[Request]:
    """Start a receive from and a send to the rank that is about to fail. That rank matches neither."""
    if comm.rank == VICTIM:
        return []
    return [comm.irecv(torch.zeros(10), VICTIM), comm.isend(torch.ones(1_000_000), VICTIM)]


def query_failed_requests(requests: list[Request]) -> list[list[int]]:
    """Return the failed ranks that `wait` and then `done` report for each request."""
    lost = []
    for request in requests:
        for query in (request.wait, request.done):
            try:
                query()
            except PeerLost as error:
                lost.append(sorted(error.ranks))
    return lost


def receive_on_server(comm: MpiCommunicator) -> list[str]:
    """Receive from any source on rank 0, and return the events: one message and one failure are expected."""
    out = torch.zeros(1)
    if comm.rank == comm.size - 1:
        comm.send(torch.tensor([5.0]), 0)
        return []
    events: list[str] = []
    while len(events) < 2:
        try:
            events.append(f"message from {comm.recv(out, timeout=scale_timeout(20))}")
        except PeerLost as lost:
            events.append(f"lost {sorted(lost.ranks)}")
        except ReceiveTimeout:
            events.append("timeout")
    return sorted(events)


def main(directory: Path) -> None:
    world = MpiCommunicator.world()
    served, pending = world.split(0), world.split(0)
    assert served is not None
    assert pending is not None
    started = start_with_victim(pending)
    world.barrier()
    if world.rank == VICTIM:
        os.kill(os.getpid(), signal.SIGKILL)
    waited = query_failed_requests(started)
    events = receive_on_server(served)
    lost = allreduce_until_failure(world)
    survivors = world.shrink()
    x = torch.full((100_000,), float(world.rank + 1))
    survivors.allreduce(x)
    seen = {
        "waited": waited,
        "events": events,
        "lost": lost,
        "failed": sorted(world.failed()),
        "size": survivors.size,
        "sum": sorted(set(x.tolist())),
        "provides": Feature.FAILURES in survivors.provides,
    }
    (directory / f"{world.rank}.json").write_text(json.dumps(seen))
    survivors.barrier()
    leave()  # MPI_Finalize would wait a minute for the failed rank


if __name__ == "__main__":
    main(Path(sys.argv[1]))
