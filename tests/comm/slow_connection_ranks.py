"""Sessions in which one rank is slow to connect and the others fail at once. Each rank writes the errors it gets."""

import json
import os
import sys
import time
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from time_limits import scale_timeout

from anabranch.comm.processes import open_session
from anabranch.comm.torch import communicator, mesh
from anabranch.comm.torch.group import make_group
from anabranch.errors import AnabranchError, UsageError

RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
STORES = []  # Python must keep them alive while Gloo calls them.


class SlowStore(dist.Store):
    """A store that is late with the addresses of the other ranks, as on a busy machine."""

    def __init__(self, store):
        super().__init__()
        self.store = store
        STORES.append(self)

    def set(self, key, value):
        self.store.set(key, value)

    def get(self, key):
        time.sleep(0.3)
        return self.store.get(key)

    def wait(self, keys, timeout):
        self.store.wait(keys, timeout)


def delay_connection(slow_name):
    def make(rendezvous, name, *args):
        store = SlowStore(rendezvous.store) if name == slow_name else rendezvous.store
        return make_group(replace(rendezvous, store=store), name, *args)

    return patch.object(communicator, "make_group", make)


def stay_in_barrier():
    """Keep this rank in each barrier until the others disconnect."""
    barrier = communicator.TorchCommunicator.barrier
    return patch.object(communicator.TorchCommunicator, "barrier", lambda comm: (barrier(comm), barrier(comm)))


def delay_mesh():
    open_store = mesh.open_store
    return patch.object(mesh, "open_store", lambda comm: SlowStore(open_store(comm)))


def fail(comm, slow_rank):
    if comm.rank != slow_rank:
        raise UsageError("The cause.")
    comm.barrier()


def split_and_fail(comm, slow_rank):
    fail(comm.split(0), slow_rank)


def open_mesh_and_fail(comm, slow_rank):
    with mesh.open_worker_mesh(comm, comm, torch.device("cpu")):
        fail(comm, slow_rank)


CASES = {
    "session": (lambda: delay_connection("world"), fail),
    "split": (lambda: delay_connection("world/1.0"), split_and_fail),
    "barrier": (stay_in_barrier, fail),
    "mesh": (delay_mesh, open_mesh_and_fail),
}


def attempt(delay, work, slow_rank):
    try:
        with delay() if slow_rank == RANK else nullcontext(), open_session("torch", timeout=scale_timeout(20)) as comm:
            work(comm, slow_rank)
    except AnabranchError as error:
        return f"{type(error).__name__}: {error}"


if __name__ == "__main__":
    errors = {name: [attempt(*case, slow_rank) for slow_rank in range(SIZE)] for name, case in CASES.items()}
    Path(sys.argv[1], f"{RANK}.json").write_text(json.dumps(errors))
