"""Where the parameters of an asynchronous strategy are."""

from dataclasses import dataclass, fields
from typing import Any, Literal

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, of_node
from anabranch.comm.compression import NONE, codec
from anabranch.errors import Unsupported, UsageError, flag
from anabranch.strategies.parameter_server.onesided import check_one_sided
from anabranch.strategies.parameter_server.partition import Placing
from anabranch.strategies.parameter_server.update import Update
from anabranch.strategies.parameter_server.vectors import GRADIENTS, Push, check_push
from anabranch.utils.fields import option
from anabranch.utils.notices import notice


@dataclass(frozen=True)
class Hosting:
    """Where the parameters are.

    Attributes:
        kind: "window": in windows of the workers themselves; "ranks": on ranks that serve and do nothing else;
            "shared": in memory that all workers share.
        servers: ranks that serve, before all workers.
        placing: how shards find their owners.
        reassign: whether the other workers take over the examples of one that died (with servers alone).
        copies: of each shard, on as many servers, so that one of these may die.
    """

    kind: Literal["window", "ranks", "shared"] = "window"
    servers: int = 0
    placing: Placing = "contiguous"
    reassign: bool = False
    copies: int = 1

    def __post_init__(self) -> None:
        if (self.kind == "ranks") != (self.servers > 0):
            raise UsageError(f"{self.servers} server ranks do not go with {flag('server')} {self.kind}: try ranks:1.")
        if self.reassign and self.kind != "ranks":
            raise UsageError(
                f"{flag('reassign')} goes with {flag('server')} ranks:1 or more: without server ranks no run goes on "
                "after a death."
            )

        if self.copies < 1:
            raise UsageError(f"{flag('copies')} {self.copies} would leave nothing of the parameters: use 1 or more.")
        if self.copies > max(1, self.servers):
            raise UsageError(
                f"{flag('copies')} {self.copies} needs as many ranks that serve, and {flag('server')} {self} has "
                f"{self.servers}: use {flag('server')} ranks:{self.copies}."
            )

    def __repr__(self) -> str:
        """By this text a stored run is known whose strategy a program gave: one copy is not mentioned."""
        told = {field.name: getattr(self, field.name) for field in fields(self)}
        if self.copies == 1:
            del told["copies"]
        return f"Hosting({', '.join(f'{name}={value!r}' for name, value in told.items())})"

    def __str__(self) -> str:
        return f"ranks:{self.servers}" if self.kind == "ranks" else self.kind

    @classmethod
    def parse(cls, text: str, placing: Placing = "contiguous", *, reassign: bool = False, copies: int = 1) -> "Hosting":
        """From "window" or "ranks:S".

        Raises:
            UsageError: it is neither.
        """
        kind, _, count = text.partition(":")
        if kind == "window" and not count:
            return cls("window", 0, placing, reassign, copies)
        if kind == "ranks" and count.isascii() and count.isdigit() and int(count) > 0:
            return cls("ranks", int(count), placing, reassign, copies)
        raise UsageError(f"{flag('server')} {text} is neither window nor ranks:S with S servers, as in ranks:1.")

    def check(self, update: Update, compress: str = NONE, push: Push = GRADIENTS) -> None:
        """Refuse an update that cannot be done there, or that cannot come compressed, or as vectors.

        Raises:
            UsageError: naming what to use instead.
        """
        codec(compress)
        check_push(push, compress)
        if self.kind != "ranks":
            check_one_sided(update)
            if compress != NONE:
                raise UsageError(
                    f"{flag('compress')} {compress} needs a rank that decompresses, which {flag('server')} {self} has "
                    f"not: use {flag('server')} ranks:1."
                )
            if push != GRADIENTS:
                raise UsageError(
                    f"{flag('push')} {push} needs a rank that multiplies vectors, which {flag('server')} {self} has "
                    f"not: use {flag('server')} ranks:1."
                )


WINDOW = Hosting()


def replica_option() -> Any:
    """The field `workers_per_replica` of a strategy whose workers go at their own pace."""
    return option(1, "workers of a node that train one copy of the parameters in its memory, without locks", least=1)


def check_replicas(workers: int, hosting: Hosting) -> None:
    """Refuse replicas of several `workers` that have no servers to exchange with."""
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
