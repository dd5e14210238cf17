"""Process groups of Gloo, made without torch's global ones: a program may have its own beside them."""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, Protocol, cast

import torch
from torch import Tensor
from torch._C._distributed_c10d import PrefixStore, ProcessGroupGloo, Work

from anabranch.comm.torch.rendezvous import Rendezvous
from anabranch.errors import UsageError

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
    """The group `name`, in which this process is `rank` of `size`. Collective among them.

    Raises:
        UsageError: they cannot connect.
    """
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
