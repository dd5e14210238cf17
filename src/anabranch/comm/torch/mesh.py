"""A device mesh of one worker's processes, on which torch shards the model."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from anabranch.comm.base import Communicator
from anabranch.comm.nccl import LIBRARIES, add_index, find_obstacle, open_store
from anabranch.comm.tensors import all_gather_object
from anabranch.comm.torch.group import INTERFACES
from anabranch.errors import CommunicationError, UsageError, flag

_MESH_NUMBERS = count()


@contextmanager
def open_worker_mesh(world: Communicator, worker: Communicator, device: torch.device) -> Iterator[DeviceMesh]:
    """Yield a mesh of the ranks of `worker`, which is a part of `world`. Collective over `world`.

    Torch's sharding needs a default process group. Unless the user has one, the worker's ranks form it meanwhile.
    """
    if obstacle := find_obstacle(worker, device, None):
        raise UsageError(
            f"{flag('parallelism', 'fsdp')} cannot be used, because {obstacle}. Give each process its own GPU."
        )
    backend = "gloo" if device.type == "cpu" else LIBRARIES[device.type].name
    if dist.is_initialized():
        group = _add_groups(world, worker, backend)
    else:
        group = _start_default_group(worker, backend, device)
    try:
        worker.barrier()  # If a rank failed while another was still connecting, that one would blame the network.
        # Torch's caches would take a later mesh of the same ranks and name for this one, whose group is then gone.
        yield DeviceMesh.from_group(group, device.type, mesh_dim_names=(f"anabranch-{next(_MESH_NUMBERS)}",))
    except RuntimeError as error:
        if isinstance(error, dist.DistError) or "gloo/transport" in str(error):
            raise CommunicationError(
                "Another process of this worker has failed or does not answer. Check its messages, and resume the run."
            ) from error
        raise
    finally:
        dist.destroy_process_group(group)


def _add_groups(world: Communicator, worker: Communicator, backend: str) -> dist.ProcessGroup:
    members = {tuple(ranks) for ranks in all_gather_object(world, all_gather_object(worker, dist.get_rank()))}
    if sorted(rank for ranks in members for rank in ranks) != list(range(dist.get_world_size())):
        raise UsageError(
            f"{flag('parallelism', 'fsdp')} needs a default process group of exactly the {world.size} training "
            f"processes, or none, but it has {dist.get_world_size()}. Destroy it before training."
        )
    group = dist.new_subgroups_by_enumeration([list(x) for x in sorted(members)], backend=backend)[0]
    assert isinstance(group, dist.ProcessGroup)
    return group


def _start_default_group(worker: Communicator, backend: str, device: torch.device) -> dist.ProcessGroup:
    store, excepthook = open_store(worker), sys.excepthook
    # Without torchrun, torch would choose the GPU by the rank in the worker.
    gpu = add_index(device) if backend == "nccl" else None
    try:
        dist.init_process_group(backend, store=store, rank=worker.rank, world_size=worker.size, device_id=gpu)
    except RuntimeError as error:
        raise UsageError(
            f"The processes of a worker cannot connect ({str(error).splitlines()[0]}). Set {INTERFACES} to a network "
            "interface that all machines share."
        ) from error
    sys.excepthook = excepthook  # Torch's would label tracebacks with the rank in the worker.
    assert dist.group.WORLD is not None
    return dist.group.WORLD
