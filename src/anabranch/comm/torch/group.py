"""Gloo process groups, their rendezvous and their allreduce, independent of torch's global group."""

import hashlib
import json
import os
import platform
import re
import secrets
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cache
from ipaddress import ip_address
from typing import Any, Protocol, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import FileStore, PrefixStore, ProcessGroupGloo, Store, Work
from torch.distributed.rendezvous import rendezvous

from anabranch.comm.base import Op
from anabranch.comm.processes import await_ranks
from anabranch.comm.reduce import BinaryOp, OrderedReducer, divide
from anabranch.errors import UsageError
from anabranch.utils.launch_info import STORE, group_ranks, on_one_machine, torch_ranks

# How processes find each other: a store that all reach, a roll call there, and the address at which each listens.


LOOPBACK = "127.0.0.1"
_NAMED = 8  # absent ranks in a sentence


@dataclass(frozen=True)
class Rendezvous:
    """Of all processes, as one of them sees it.

    Attributes:
        store: in which no earlier rendezvous has left a key.
        rank: of this process.
        size: how many there are.
        address: at which the others reach this one; empty where only its host's name is known.
    """

    store: Store
    rank: int
    size: int
    address: str


def meet() -> Rendezvous:
    """Wait for all processes. Collective.

    The store may outlive them, as torchrun's does over a restart. So each writes a new random word, and confirms the
    list of all words that it reads: one that all have confirmed has no word of the dead.
    """
    store, rank, size = find_store()
    address = "" if torch_ranks() and on_one_machine() else _own_address(store)
    store.set(f"here {rank}", json.dumps([secrets.token_hex(8), platform.node(), address]))
    roll: list[bytes] = []

    def name() -> str:
        return hashlib.sha256(b"".join(roll)).hexdigest()

    def absent() -> str:
        keys = [f"here {one}" for one in range(size)]
        if store.check(keys):
            roll[:] = store.multi_get(keys)
            keys = [f"{name()} {one}" for one in range(size)]
            store.set(keys[rank], "confirmed")
            if store.check(keys):
                return ""
        return "rank " + ", ".join([str(one) for one, key in enumerate(keys) if not store.check([key])][:_NAMED])

    try:
        await_ranks(absent)
    except RuntimeError as error:  # whoever keeps the store has ended
        raise _not_found(error) from error
    _, hosts, addresses = zip(*map(json.loads, roll), strict=True)
    together = len(set(hosts)) == len(set(addresses)) == 1
    return Rendezvous(PrefixStore(name(), store), rank, size, LOOPBACK if together else address or _towards(addresses))


def find_store() -> tuple[Store, int, int]:
    """That of the program's own process group, or else of the launcher; this process's rank, and how many there are."""
    if size := group_ranks():
        return PrefixStore("anabranch", dist.distributed_c10d._get_default_store()), dist.get_rank(), size
    return _launchers_store()


@cache  # rank 0 may be its server
def _launchers_store() -> tuple[Store, int, int]:
    if path := os.environ.get(STORE):
        return FileStore(path, -1), int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    try:
        return cast(tuple[Store, int, int], next(rendezvous("env://")))
    except (RuntimeError, ValueError) as error:
        raise _not_found(error) from error


def _not_found(error: Exception) -> UsageError:
    return UsageError(
        f"the ranks do not find each other ({str(error).splitlines()[0]}): see that all make the same call, and that "
        "MASTER_ADDR and MASTER_PORT name a machine and a port that all can reach."
    )


def _own_address(store: Store) -> str:
    """That of this host's name, which Debian makes 127.0.1.1; or else the one from which the store is reached."""
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return _towards([platform.node(), getattr(store, "host", ""), os.environ.get("MASTER_ADDR", "")])


def _towards(hosts: Sequence[str]) -> str:
    """This machine's address on the way to the first of `hosts` that is not reached by loopback; else nothing."""
    for host in filter(None, hosts):
        with suppress(OSError):
            family, kind, _, _, place = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(place)  # looks up the route, and sends nothing
                if not ((own := ip_address(probe.getsockname()[0])).is_loopback or own.is_link_local):
                    return str(own)
    return ""


INTERFACES = "GLOO_SOCKET_IFNAME"
_UNUSED_TAG = 2**31 - 1
PATIENCE = timedelta(days=365)  # a rank may compute for long; one that dies closes its connections, which all notice


class ProcessGroup(Protocol):
    """What is used of a back end of torch's; its own annotations leave it out. Tensors of bytes are good for all."""

    def rank(self) -> int:
        """This process's, in the group."""

    def size(self) -> int:
        """How many processes the group has."""

    def barrier(self) -> Work:
        """Wait for all."""

    def broadcast(self, x: Tensor, root: int) -> Work:
        """Overwrite `x` with `root`'s."""

    def allreduce(self, tensors: Sequence[Tensor]) -> Work:
        """Add the one tensor over all ranks, in an order of Gloo's."""

    def send(self, tensors: Sequence[Tensor], to: int, tag: int) -> Work:
        """Send the one tensor."""

    def recv(self, tensors: Sequence[Tensor], source: int, tag: int) -> Work:
        """Receive into the one tensor, which must have the size of what comes."""

    def _allgather_base(self, out: Tensor, x: Tensor) -> Work:
        """Concatenate all ranks' `x` into `out`."""

    def alltoall_base(self, out: Tensor, x: Tensor, coming: Sequence[int], going: Sequence[int]) -> Work:
        """Send each rank its part of `x`; their parts come into `out`. The last two say how long the parts are."""


def make_group(met: Rendezvous, name: str, rank: int, size: int) -> ProcessGroup:
    """The group `name`, in which this process is `rank` of `size`. Collective among them."""
    gloo: Any = ProcessGroupGloo
    options, named = gloo._Options(), os.environ.get(INTERFACES, "")
    options._timeout = PATIENCE
    try:
        options._devices = [gloo.create_device(interface=one) for one in named.split(",") if one] or [
            gloo.create_device(hostname=met.address) if met.address else gloo.create_default_device()
        ]
        return cast(ProcessGroup, gloo(PrefixStore(name, met.store), rank, size, options))
    except RuntimeError as error:
        reason = re.sub(r"\[[^]]*:\d+\] ", "", str(error).splitlines()[0])  # without places in Gloo's source
        raise UsageError(
            f"the ranks cannot connect by {named or met.address or 'the names of their hosts'} ({reason}): set "
            f"{INTERFACES} to a network interface that all machines share."
        ) from error


def disconnect(group: ProcessGroup) -> None:
    """Close its connections, which wakes all who wait in it. Gloo does that only when a message is overdue."""
    for device in range(len(os.environ.get(INTERFACES, "").split(","))):  # tags take the devices in turn
        for peer in set(range(group.size())) - {group.rank()}:
            with suppress(RuntimeError):
                group.recv([torch.empty(1)], peer, _UNUSED_TAG - device).wait(timedelta(milliseconds=1))


def as_bytes(x: Tensor) -> Tensor:
    """The memory of the contiguous `x`, of whatever dtype, as Gloo can move it."""
    return x.view(-1).view(torch.uint8)


class GlooReducer(OrderedReducer):
    """Allreduce over one process group. Gloo's own adds along a ring, so its rounding depends on the tensor length."""

    _NATIVE_DTYPES = frozenset({torch.float32, torch.float64, torch.int32, torch.int64})  # Gloo adds them as torch does

    def __init__(self, group: ProcessGroup) -> None:
        super().__init__(group.rank(), group.size())
        self._group = group

    def _try_native_allreduce(self, x: Tensor, op: Op | BinaryOp) -> bool:
        if self._size != 2 or op not in ("sum", "mean") or x.dtype not in self._NATIVE_DTYPES:
            return False
        self._group.allreduce([x]).wait()  # a + b = b + a
        if op == "mean":
            divide(x, self._size)
        return True

    def _count_chunks(self, length: int) -> list[int]:
        # Gloo gathers only chunks of equal length. All padding goes at the end, where it is easy to drop.
        longest = -(-length // self._size)
        return [max(0, min(longest, length - rank * longest)) for rank in range(self._size)]

    def _get_chunk_buffer(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        return self._chunk.take(counts[0], x)

    def _allgather(self, x: Tensor, rows: Tensor) -> None:
        self._group._allgather_base(as_bytes(rows), as_bytes(x)).wait()

    def _alltoall(self, x: Tensor, counts: Sequence[int], rows: Tensor) -> None:
        send_bytes = [x.itemsize * count for count in counts]
        receive_bytes = [send_bytes[self._rank]] * self._size
        self._group.alltoall_base(as_bytes(rows), as_bytes(x), receive_bytes, send_bytes).wait()

    def _allgather_chunks(self, chunk: Tensor, x: Tensor, counts: Sequence[int]) -> None:  # noqa: ARG002
        padded = self._rows.take(self._size * len(chunk), x)
        self._allgather(chunk, padded)
        x.copy_(padded[: len(x)])
