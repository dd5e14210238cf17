"""Setup of Gloo process groups that are separate from torch's default group, and an allreduce over them."""

import hashlib
import json
import os
import platform
import re
import secrets
import socket
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cache
from ipaddress import ip_address
from itertools import cycle, islice
from typing import Any, Protocol, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import FileStore, PrefixStore, ProcessGroupGloo, Store, Work
from torch.distributed.rendezvous import rendezvous

from anabranch.comm.base import Op, Request
from anabranch.comm.processes import await_ranks
from anabranch.comm.reduce import BinaryOp, OrderedReducer, divide
from anabranch.comm.slices import get_slice
from anabranch.errors import UsageError
from anabranch.utils.launch_info import STORE, count_process_group_ranks, count_torchrun_ranks, is_single_node
from anabranch.utils.torch_compat import get_store, list_timeouts, make_gloo_options

LOOPBACK = "127.0.0.1"
_MAX_LISTED_RANKS = 8  # Maximum number of missing ranks listed in a message.


@dataclass(frozen=True)
class Rendezvous:
    """The details that this process needs to connect to the other torch.distributed ranks.

    Attributes:
        store: Key-value store shared by all ranks, with no keys from an earlier rendezvous.
        rank: Global rank of this process.
        size: Number of ranks.
        address: IP address at which other ranks reach this one. Empty if only the host name is known.
        timeout: Seconds that a rank waits for another in a collective or a message, or None for no limit.
    """

    store: Store
    rank: int
    size: int
    address: str
    timeout: float | None = None


def run_rendezvous(user_group: dist.ProcessGroup | None = None, timeout: float | None = None) -> Rendezvous:
    """Wait until all ranks have registered in the shared store, and return the connection details. Collective.

    The store may outlive the processes, as torchrun's does across restarts. Each rank therefore writes a fresh random
    token and confirms the list of tokens that it reads. A list that all ranks confirm contains no stale token.

    With `user_group`, only its members take part, and they keep its ranks.
    """
    store, rank, size = find_store(user_group)
    address = "" if count_torchrun_ranks() and is_single_node() else _find_local_address(store)
    store.set(f"here {rank}", json.dumps([secrets.token_hex(8), platform.node(), address]))
    entries: list[bytes] = []

    def hash_entries() -> str:
        return hashlib.sha256(b"".join(entries)).hexdigest()

    def describe_missing() -> str:
        keys = [f"here {peer}" for peer in range(size)]
        if store.check(keys):
            entries[:] = store.multi_get(keys)
            keys = [f"{hash_entries()} {peer}" for peer in range(size)]
            store.set(keys[rank], "confirmed")
            if store.check(keys):
                return ""
        return "rank " + ", ".join(
            [str(peer) for peer, key in enumerate(keys) if not store.check([key])][:_MAX_LISTED_RANKS]
        )

    try:
        await_ranks(describe_missing, timeout)
    except RuntimeError as error:  # The process that hosts the store has exited.
        raise _make_rendezvous_error(error) from error
    _, hosts, addresses = zip(*map(json.loads, entries), strict=True)
    on_same_host = len(set(hosts)) == len(set(addresses)) == 1
    return Rendezvous(
        PrefixStore(hash_entries(), store),
        rank,
        size,
        LOOPBACK if on_same_host else address or find_route_address(addresses),
        timeout,
    )


def get_timeout(user_group: dist.ProcessGroup) -> timedelta | None:
    """Return the timeout of the user's process group, or None if its backend has none, as MPI's."""
    return max(list_timeouts(user_group), default=None)


def find_store(user_group: dist.ProcessGroup | None = None) -> tuple[Store, int, int]:
    """Return the torch.distributed key-value store, this process's rank and the world size.

    They come from `user_group`, or from torch's default process group if it is initialized, or else from the launcher.
    """
    if user_group is not None:
        return PrefixStore("anabranch", get_store(user_group)), user_group.rank(), user_group.size()
    if size := count_process_group_ranks():
        return PrefixStore("anabranch", get_store(None)), dist.get_rank(), size
    return _open_launcher_store()


@cache  # Rank 0 may host the store, so it must stay alive.
def _open_launcher_store() -> tuple[Store, int, int]:
    if path := os.environ.get(STORE):
        return FileStore(path, -1), int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    try:
        return cast(tuple[Store, int, int], next(rendezvous("env://")))
    except (RuntimeError, ValueError) as error:
        raise _make_rendezvous_error(error) from error


def _make_rendezvous_error(error: Exception) -> UsageError:
    return UsageError(
        f"The ranks cannot find each other ({str(error).splitlines()[0]}). Check that all ranks make the same call, "
        "and that all can reach MASTER_ADDR and MASTER_PORT."
    )


def _find_local_address(store: Store) -> str:
    """Return the IP address at which the other ranks can reach this machine.

    It is found from the host name, or else from the network route to the store. The fallback is needed on Debian, where
    the host name resolves to 127.0.1.1.
    """
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return find_route_address([platform.node(), getattr(store, "host", ""), os.environ.get("MASTER_ADDR", "")])


def find_route_address(hosts: Sequence[str]) -> str:
    """Return the IP address of the local network interface that leads to `hosts`, or "" if there is none.

    The first non-loopback host is used.
    """
    for host in filter(None, hosts):
        with suppress(OSError):
            family, kind, _, _, sockaddr = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(sockaddr)  # This looks up the route and sends nothing.
                if not ((address := ip_address(probe.getsockname()[0])).is_loopback or address.is_link_local):
                    return str(address)
    return ""


INTERFACES = "GLOO_SOCKET_IFNAME"
_UNUSED_TAG = 2**31 - 1
# Effectively no timeout, for ranks that may be idle for a whole phase. A crash still closes a rank's connections.
GLOO_TIMEOUT = timedelta(days=365)


class ProcessGroup(Protocol):
    """Type stub for the Gloo process-group methods that are missing from torch's type annotations.

    Byte tensors work for all transfers.
    """

    def rank(self) -> int:
        """Return the rank of this process in the group."""

    def size(self) -> int:
        """Return the number of ranks in the group."""

    def barrier(self) -> Work:
        """Start a barrier over all ranks of the group."""

    def broadcast(self, x: Tensor, root: int) -> Work:
        """Overwrite `x` with the value from rank `root`."""

    def allreduce(self, tensors: Sequence[Tensor]) -> Work:
        """Sum the single tensor in `tensors` over all ranks, in an order that Gloo chooses."""

    def send(self, tensors: Sequence[Tensor], to: int, tag: int) -> Work:
        """Send the single tensor in `tensors` to rank `to`."""

    def recv(self, tensors: Sequence[Tensor], source: int, tag: int) -> Work:
        """Receive into the single tensor in `tensors`, which must have at least the size of the message."""

    def _allgather_base(self, out: Tensor, x: Tensor) -> Work:
        """Concatenate all ranks' `x` into `out`."""

    def alltoall_base(self, out: Tensor, x: Tensor, recv_sizes: Sequence[int], send_sizes: Sequence[int]) -> Work:
        """Send one chunk of `x` to each rank and receive one from each into `out`, with the specified chunk sizes."""


def make_group(connection: Rendezvous, name: str, rank: int, size: int, connections: int | None = None) -> ProcessGroup:
    """Create the Gloo process group `name`, with this process as `rank` of `size`. Collective among its members.

    Any two ranks get `connections` connections, which use the network interfaces in turn. Default: one per interface.
    """
    gloo: Any = ProcessGroupGloo
    interfaces = os.environ.get(INTERFACES, "")
    names = [name for name in interfaces.split(",") if name] or [""]
    timeout = GLOO_TIMEOUT if connection.timeout is None else timedelta(seconds=connection.timeout)
    devices = []
    options = None
    try:
        # Each connection gets a device of its own, which has one thread and one listening socket.
        devices = [
            gloo.create_device(interface=interface)
            if interface
            else gloo.create_device(hostname=connection.address)
            if connection.address
            else gloo.create_default_device()
            for interface in islice(cycle(names), connections or len(names))
        ]
        options = make_gloo_options(devices, timeout)
        return cast(ProcessGroup, gloo(PrefixStore(name, connection.store), rank, size, options))
    except RuntimeError as error:
        # A device that outlives its group would report a late connection to freed memory, and crash the process.
        del devices, options
        reason = re.sub(r"\[[^]]*:\d+\] ", "", str(error).splitlines()[0])  # Strip Gloo's source locations.
        raise UsageError(
            f"The ranks cannot connect through {interfaces or connection.address or 'their host names'} ({reason}). "
            f"Set {INTERFACES} to a network interface that all machines share."
        ) from error


def has_backend(user_group: dist.ProcessGroup, device: torch.device) -> bool:
    """Return whether the user's process group has a backend for tensors on `device`."""
    return device.type in {entry.partition(":")[0] for entry in dist.get_backend_config(user_group).split(",")}


def disconnect(group: ProcessGroup, connections: int | None = None) -> None:
    """Close the connections of `group`, which wakes all ranks that are blocked in it.

    Gloo closes a connection only after a timeout, so this posts receives that time out immediately.
    `connections` is that of `make_group`.
    """
    # Gloo maps tags to connections round-robin.
    for device in range(connections or len(os.environ.get(INTERFACES, "").split(","))):
        for peer in set(range(group.size())) - {group.rank()}:
            with suppress(RuntimeError):
                group.recv([torch.empty(1)], peer, _UNUSED_TAG - device).wait(timedelta(milliseconds=1))


def as_bytes(x: Tensor) -> Tensor:
    """Return a flat byte view of the contiguous tensor `x`, so that Gloo can transfer any dtype."""
    return x.view(-1).view(torch.uint8)


class GlooChannel:
    """Messages on a Gloo group whose sizes both sides know, so that they need no header.

    Gloo sends a message only when the receiver has asked for it, and that request queues behind the data that the
    receiver is sending. Start all receives before the first send, or the two directions of a link take turns.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self.rank, self.size, self._group = group.rank(), group.size(), group

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        """Start sending `x` to rank `to`."""
        return GlooTransfer(self._group.send([as_bytes(x)], to, tag))

    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        """Start receiving into `out` from rank `source`."""
        return GlooTransfer(self._group.recv([as_bytes(out)], source, tag))


class GlooTransfer:
    """A Gloo operation. Gloo cannot be polled, so the first call of `done` starts a thread that waits."""

    def __init__(self, work: Work) -> None:
        self._work = work
        self._outcome: Future[None] | None = None

    def done(self) -> bool:
        """Return whether the operation has completed, without blocking."""
        if self._outcome is None:
            self._outcome = Future()
            threading.Thread(target=self._wait_in_background, args=(self._outcome,), daemon=True).start()
        return self._outcome.done() and self._outcome.result() is None

    def wait(self) -> None:
        """Block until the operation has completed."""
        if self._outcome is None:
            self._work.wait()
        else:
            self._outcome.result()

    def _wait_in_background(self, outcome: Future[None]) -> None:
        try:
            self._work.wait()
        except RuntimeError as error:
            outcome.set_exception(error)
        else:
            outcome.set_result(None)


class GlooReducer(OrderedReducer):
    """An allreduce over a Gloo group that adds in rank order, for bitwise reproducible results.

    Gloo's own ring allreduce rounds differently for each tensor length.
    """

    _NATIVE_DTYPES = frozenset({torch.float32, torch.float64, torch.int32, torch.int64})  # Gloo's sums match torch's.

    def __init__(self, group: ProcessGroup) -> None:
        super().__init__(group.rank(), group.size())
        self._group = group

    def _try_native_allreduce(self, x: Tensor, op: Op | BinaryOp) -> bool:
        if self._size != 2 or op not in ("sum", "mean") or x.dtype not in self._NATIVE_DTYPES:
            return False
        self._group.allreduce([x]).wait()  # With two ranks, the order of addition does not matter.
        if op == "mean":
            divide(x, self._size)
        return True

    def _get_chunk_buffer(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        return x[get_slice(counts, self._rank)]

    def _allgather(self, x: Tensor, rows: Tensor) -> None:
        self._group._allgather_base(as_bytes(rows), as_bytes(x)).wait()

    def _alltoall(self, x: Tensor, counts: Sequence[int], rows: Tensor) -> None:
        send_bytes = [x.itemsize * count for count in counts]
        receive_bytes = [send_bytes[self._rank]] * self._size
        self._group.alltoall_base(as_bytes(rows), as_bytes(x), receive_bytes, send_bytes).wait()

    def _allgather_chunks(self, chunk: Tensor, x: Tensor, counts: Sequence[int]) -> None:
        longest = max(counts)  # Gloo gathers only chunks of equal length.
        padded, rows = self._chunk.take(longest, x), self._rows.take(self._size * longest, x)
        padded[: len(chunk)] = chunk
        self._allgather(padded, rows)
        for part, row in zip(torch.split(x, list(counts)), rows.view(self._size, longest), strict=True):
            part.copy_(row[: len(part)])
