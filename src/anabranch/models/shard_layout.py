"""The rows of each parameter that the processes of a worker hold under FSDP."""

from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass

import torch
from torch import nn

from anabranch.comm.base import Communicator


@dataclass(frozen=True)
class ShardLayout:
    """The division of parameters along their first axis, as `torch.distributed.fsdp.fully_shard` makes it.

    A part's flat weights are its rows of each parameter, in order and without padding. With one part, they are the flat
    weights of the unsharded model.

    Attributes:
        shapes: Full shape of each trained parameter by name, in the order of the flat weights.
        parts: Number of processes of a worker.
    """

    shapes: Mapping[str, torch.Size]
    parts: int


def find_rows(shape: torch.Size, part: int, parts: int) -> slice:
    """Return the rows of a parameter that `part` holds. The last parts may hold fewer, or none.

    A scalar counts as one row.
    """
    rows = shape[0] if shape else 1
    length = -(-rows // parts)
    return slice(min(part * length, rows), min((part + 1) * length, rows))


class ShardedNetwork(nn.Module):
    """One process's part of a model. `fully_sharded.py` implements it, and is slow to import.

    Attributes:
        comm: Communicator of the worker's processes.
        layout: The rows that each of them holds.
    """

    comm: Communicator
    layout: ShardLayout

    @property
    def sharded_module(self) -> nn.Module:
        """The module that computes, whose parameters are FSDP's."""
        raise NotImplementedError

    def gathering_on_demand(self) -> AbstractContextManager[None]:
        """Return a context in which each process may run other forward passes, without gradients. Collective."""
        raise NotImplementedError

    def serve_others(self) -> None:
        """Send this process's shards where that context needs them, until all processes have called this."""
        raise NotImplementedError

    def raise_failure(self) -> None:
        """Raise the exception that has ended a pass in that context, if any. The collectives no longer match then."""
        raise NotImplementedError
