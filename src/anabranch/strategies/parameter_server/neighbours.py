"""Which workers share a replica: neighbours on a node, who can share memory."""

from typing import Any

import torch
from torch import Tensor

from anabranch.comm.abilities import of_node
from anabranch.comm.base import Communicator
from anabranch.errors import Unsupported, UsageError, flag
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.utils.fields import option
from anabranch.utils.notices import notice


def replica_option() -> Any:
    """The field `workers_per_replica` of a strategy whose workers go at their own pace."""
    return option(1, "workers of a node that train one copy of the parameters in its memory, without locks", least=1)


def check_replicas(workers: int, hosting: Hosting) -> None:
    """Refuse replicas of several `workers` that have no servers to exchange with.

    Raises:
        UsageError: naming what to use instead.
    """
    if workers > 1 and hosting.kind != "ranks":
        raise UsageError(
            f"{flag('workers_per_replica')} {workers} needs ranks that serve the parameters to the replicas, which "
            f"{flag('server')} {hosting} has not: use {flag('server')} ranks:1."
        )


def find_neighbours(comm: Communicator, servers: int, most: int, initial_workers: int) -> Communicator | None:
    """The workers of this rank's replica; None for a server, and for a worker that has one to itself. Collective.

    A replica has `most` workers. Those that are left over on a node share one, too.

    Args:
        comm: all that live, the servers first.
        servers: how many serve.
        most: workers of a replica.
        initial_workers: how many workers there were at first.

    Raises:
        Unsupported: no two workers share memory.
    """
    if most == 1:
        return None
    workers, neighbours = comm.split(None if comm.rank < servers else 0), None
    if workers is not None:
        node = of_node(workers)
        neighbours = node.split(node.rank // most)
    size = neighbours.size if neighbours else 0
    sizes = torch.zeros(comm.size, dtype=torch.int64)
    comm.allgather(torch.tensor([size]), sizes)
    if comm.size == servers + initial_workers:  # where some have died others may well be left alone
        _check_sizes(sizes[servers:], most, tells=comm.rank == 0)
    return neighbours if size > 1 else None


def _check_sizes(sizes: Tensor, most: int, *, tells: bool) -> None:
    """Refuse replicas of one worker each, and tell of smaller ones; `sizes` [workers] are those of every one's."""
    if len(sizes) > 1 and int(sizes.max()) == 1:
        raise Unsupported(
            f"{flag('workers_per_replica')} {most} needs workers that share memory, and here no two do: start {most} "
            "or more on each node, with their weights on CPUs, or leave it out."
        )
    if tells and int(sizes.min()) < most:
        replicas, smaller = (round(float((1 / part).sum())) for part in (sizes, sizes[sizes < most]))
        notice(
            f"fewer than {most} workers in {smaller} of {replicas} replicas, for the workers of a node are no multiple "
            "of that."
        )
