"""Process groups that reduce and send GPU tensors without copying them to the host: NCCL's, or the user's own.

This code has not run on a real GPU (docs/gpus.md).
"""

import platform
import secrets
import socket
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, Self, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import PrefixStore, Store, TCPStore, Work

from anabranch.comm.base import Communicator, Feature
from anabranch.comm.tensors import all_gather_object, broadcast_text
from anabranch.comm.torch.group import GLOO_TIMEOUT, LOOPBACK, has_backend
from anabranch.utils.torch_compat import get_backend, set_timeout, start_as_one_operation


class DeviceGroup(Protocol):
    """The methods of a torch process group that a native allreduce on a device needs."""

    def allreduce(self, tensors: Sequence[Tensor]) -> Work:
        """Start summing the single tensor in `tensors` over all ranks."""

    def allgather(self, outputs: Sequence[Sequence[Tensor]], tensors: Sequence[Tensor]) -> Work:
        """Start copying each rank's single tensor into its entry of the single list in `outputs`."""

    def broadcast(self, tensor: Tensor, root: int) -> Work:
        """Start overwriting `tensor` with that of rank `root`."""

    def shutdown(self) -> None:
        """Wait for all operations, and close the group."""

    def abort(self) -> None:
        """Cancel all operations, and close the group."""


class DeviceLibrary(NamedTuple):
    """A library of collectives for one type of device.

    Attributes:
        name: The library's name in torch.distributed.
        is_available: Function that tells whether torch was built with the library.
        identify: Function that returns an ID of a physical device, which is unique across machines.
        make_group: Function that creates a group from a store, a rank, the number of ranks and the rank's device.
            Collective.
    """

    name: str
    is_available: Callable[[], bool]
    identify: Callable[[torch.device], str]
    make_group: Callable[[Store, int, int, torch.device], DeviceGroup]


def add_index(device: torch.device) -> torch.device:
    """Return `device` with the index of the current GPU, unless it has one."""
    return torch.empty(0, device=device).device


def _identify_gpu(device: torch.device) -> str:
    return str(torch.cuda.get_device_properties(device).uuid)  # An index depends on CUDA_VISIBLE_DEVICES.


def _make_nccl_group(store: Store, rank: int, size: int, device: torch.device) -> DeviceGroup:
    nccl: Any = dist.ProcessGroupNCCL
    options = nccl.Options()
    set_timeout(options, GLOO_TIMEOUT)  # By default, a rank is killed after ten minutes of waiting for rank 0.
    # The newer class of torch would take the GPU whose number is the rank in this group. The older takes a tensor's.
    binding = {"device_id": add_index(device)} if nccl is getattr(dist, "ProcessGroupNCCL2", None) else {}
    group: DeviceGroup = nccl(store, rank, size, options, **binding)
    return group


LIBRARIES = {"cuda": DeviceLibrary("nccl", dist.is_nccl_available, _identify_gpu, _make_nccl_group)}
"""The library for each type of device."""


def find_obstacle(comm: Communicator, device: torch.device, user_group: dist.ProcessGroup | None) -> str | None:
    """Return why the ranks cannot reduce on their devices, or None if they can or if all use the CPU. Collective."""
    library = LIBRARIES.get(device.type)
    local = [device.type, library.identify(device) if library and library.is_available() else None]
    kinds, ids = zip(*all_gather_object(comm, local), strict=True)
    if len(set(kinds)) > 1:
        return f"the ranks train on different devices ({', '.join(sorted(set(kinds)))})"
    if device.type == "cpu":
        return None
    if user_group is not None and has_backend(user_group, device):
        backends = dist.get_backend_config(user_group).split(",")
        if library is None or f"{device.type}:{library.name}" not in backends:
            return None  # The limits below are NCCL's. Gloo, for example, lets ranks share a GPU.
    if library is None:
        return f"no collective library is known for the device {device.type}"
    if None in ids:
        return f"torch was built without {library.name.upper()} on rank {ids.index(None)}"
    if (shared := next((rank for rank, id_ in enumerate(ids) if ids.index(id_) < rank), None)) is not None:
        return f"ranks {ids.index(ids[shared])} and {shared} share a GPU, which {library.name.upper()} does not allow"
    if Feature.FAILURES in comm.provides:
        return f"{library.name.upper()} cannot continue after a rank failure"
    return None


class DeviceGroups:
    """The process groups on `device` for the communicator `world` and those that are split from it.

    A group takes GPU memory, so it is created by its first use. `user_group` has the same ranks as `world`, and is used
    for them if it supports the device.

    Attributes:
        has_messages: Whether the groups are NCCL's, which `start_messages` needs.
    """

    def __init__(self, world: Communicator, device: torch.device, user_group: dist.ProcessGroup | None) -> None:
        self.device, self._world = device, world
        self._groups: dict[Communicator, DeviceGroup] = {}
        self._created: list[tuple[DeviceGroup, Store]] = []
        self.has_messages = device.type == "cuda"
        if user_group is not None and has_backend(user_group, device):
            self._groups[world] = cast(DeviceGroup, user_group)
            self.has_messages = "cuda:nccl" in dist.get_backend_config(user_group).split(",")

    def connect(self, comm: Communicator) -> DeviceGroup:
        """Return the process group of the ranks of `comm`. The first call for each communicator is collective."""
        if comm not in self._groups:
            store = open_store(comm)
            self._groups[comm] = LIBRARIES[self.device.type].make_group(store, comm.rank, comm.size, self.device)
            self._created.append((self._groups[comm], store))
        return self._groups[comm]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Close the groups that were created here. Collective, unless there is an exception."""
        created, self._created, self._groups = self._created, [], {}
        for group, _store in reversed(created):
            if kind is None:
                group.shutdown()
            else:
                group.abort()  # The other ranks may never join a pending operation.
        if kind is None:
            self._world.barrier()  # NCCL's monitor threads poll the stores, which must outlive the groups on all ranks.


def start_messages(
    group: Any, device: torch.device, rank: int, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]
) -> Work:
    """Start sends and receives as one operation of NCCL, as `batch_isend_irecv` does for a registered group."""
    backend = get_backend(group, device) if isinstance(group, dist.ProcessGroup) else group

    def start_each() -> None:
        for peer in sorted({*sends, *receives}):  # Both ranks of a pair list its two messages in the same order.
            calls = [(backend.send, sends.get(peer)), (backend.recv, receives.get(peer))]
            for call, x in calls if rank < peer else reversed(calls):
                if x is not None:
                    call([x], peer, 0)

    work: Work = start_as_one_operation(backend, start_each)
    return work


def open_store(comm: Communicator) -> Store:
    """Return an empty key-value store that the ranks of `comm` share. Collective.

    MPI has no store, so rank 0 then serves one on a free port.
    """
    if (store := getattr(comm, "store", None)) is not None:
        return PrefixStore(broadcast_text(comm, secrets.token_hex(8)), store)
    is_local = Feature.SHARED in comm.provides
    server, host = None if comm.rank else _serve_store(is_local=is_local), LOOPBACK if is_local else platform.node()
    host, port = broadcast_text(comm, f"{host} {server.port}" if server else "").split()
    return server or TCPStore(host, int(port))


def _serve_store(*, is_local: bool) -> TCPStore:
    if not is_local:
        return TCPStore(LOOPBACK, 0, is_master=True, wait_for_workers=False)
    listener = socket.create_server((LOOPBACK, 0))  # A store's own socket listens on all interfaces, whatever its host.
    port = listener.getsockname()[1]
    return TCPStore(LOOPBACK, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())
