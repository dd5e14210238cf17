"""Placement of the global parameters in asynchronous training, and grouping of workers that share a model replica."""

from dataclasses import dataclass, fields
from typing import Any, Literal

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, split_by_node
from anabranch.comm.compression import NONE, make_codec
from anabranch.errors import Unsupported, UsageError, flag
from anabranch.strategies.parameter_server.onesided import check_one_sided
from anabranch.strategies.parameter_server.partition import Placing
from anabranch.strategies.parameter_server.update import Update
from anabranch.strategies.parameter_server.vectors import GRADIENTS, Push, check_push
from anabranch.utils.fields import option
from anabranch.utils.notices import notice


@dataclass(frozen=True)
class Hosting:
    """The setting for where asynchronous training stores the global parameters, such as on dedicated server ranks.

    Attributes:
        kind: "window" shards the parameters over the workers, in one-sided MPI windows. "ranks" puts them on dedicated
            server ranks. "shared" puts them in memory that all workers share.
        servers: Number of dedicated server ranks. They precede the workers in rank order.
        placing: Method of assigning shards to their owners, "contiguous" or "hashed".
        reassign: Whether the surviving workers take over the examples of a failed worker. Requires server ranks.
        copies: Replication factor: the number of servers that hold each shard. More than 1 tolerates server failures.

    Example:
        >>> Hosting.parse("ranks:2", copies=2)
        Hosting(kind='ranks', servers=2, placing='contiguous', reassign=False, copies=2)
    """

    kind: Literal["window", "ranks", "shared"] = "window"
    servers: int = 0
    placing: Placing = "contiguous"
    reassign: bool = False
    copies: int = 1

    def __post_init__(self) -> None:
        if (self.kind == "ranks") != (self.servers > 0):
            raise UsageError(
                f"The parameter-server kind '{self.kind}' cannot be combined with {self.servers} server ranks. The "
                f"kind 'ranks' needs at least one server rank, and all other kinds need zero. Use '{flag('server')} "
                f"ranks:1' or '{flag('server')} window'."
            )
        if self.reassign and self.kind != "ranks":
            raise UsageError(
                f"{flag('reassign')} requires server ranks, because a run without them cannot survive a worker "
                f"failure. Use {flag('server')} ranks:1 or more."
            )

        if self.copies < 1:
            raise UsageError(f"{flag('copies')} must be at least 1, got {self.copies}.")
        if self.copies > max(1, self.servers):
            raise UsageError(
                f"{flag('copies')} {self.copies} requires at least {self.copies} server ranks, but {flag('server')} "
                f"{self} has {self.servers}. Use {flag('server')} ranks:{self.copies}."
            )

    def __repr__(self) -> str:
        """Return a stable representation, which stored runs use to identify a strategy's settings.

        It lists the fields, omitting `copies=1`. The exact text must not change.
        """
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        if self.copies == 1:
            del values["copies"]
        return f"Hosting({', '.join(f'{name}={value!r}' for name, value in values.items())})"

    def __str__(self) -> str:
        return f"ranks:{self.servers}" if self.kind == "ranks" else self.kind

    @classmethod
    def parse(cls, text: str, placing: Placing = "contiguous", *, reassign: bool = False, copies: int = 1) -> "Hosting":
        """Parse a `--server` value: "window", or "ranks:S" for S server ranks.

        Raises:
            UsageError: If `text` has neither form.
        """
        kind, _, count = text.partition(":")
        if kind == "window" and not count:
            return cls("window", 0, placing, reassign, copies)
        if kind == "ranks" and count.isascii() and count.isdigit() and int(count) > 0:
            return cls("ranks", int(count), placing, reassign, copies)
        raise UsageError(
            f"Invalid value {flag('server')} {text}. Use 'window' (one-sided MPI, no server ranks) or 'ranks:S' (S "
            "dedicated server ranks, such as 'ranks:1')."
        )

    def check(self, update: Update, compress: str = NONE, push: Push = GRADIENTS) -> None:
        """Raise `UsageError` if the training options need a dedicated server rank but none is configured.

        The values of `compress` and `push` are validated too.

        Raises:
            UsageError: If the combination is unsupported. The message names an alternative.
        """
        make_codec(compress)
        check_push(push, compress)
        if self.kind != "ranks":
            check_one_sided(update)
            if compress != NONE:
                raise UsageError(
                    f"{flag('compress')} {compress} requires a server rank to decompress pushes, but {flag('server')} "
                    f"{self} has none. Use {flag('server')} ranks:1."
                )
            if push != GRADIENTS:
                raise UsageError(
                    f"{flag('push', push)} requires a server rank to rebuild gradients from activations and errors, "
                    f"but this run ({flag('server')} {self}) has none. Use {flag('server')} ranks:1."
                )


WINDOW = Hosting()


def replica_option() -> Any:
    """Return the dataclass field for the `workers_per_replica` option of an asynchronous strategy."""
    return option(1, "number of workers on a node that train one lock-free shared copy of the parameters", least=1)


def check_replicas(workers: int, hosting: Hosting) -> None:
    """Raise `UsageError` if more than one worker per model replica is requested without server ranks."""
    if workers > 1 and hosting.kind != "ranks":
        raise UsageError(
            f"{flag('workers_per_replica')} {workers} requires server ranks, but {flag('server')} {hosting} has none. "
            f"Use {flag('server')} ranks:1."
        )


def find_replica_group(comm: Communicator, servers: int, group_size: int, initial_workers: int) -> Communicator | None:
    """Return a communicator of the workers that share this rank's model replica.

    This is a collective call.

    Returns None on a server, and on a worker that has a replica to itself. The workers left over on a node share a
    smaller replica. Raises `Unsupported` if no two workers share memory.

    Args:
        comm: Communicator of all surviving ranks, servers first.
        servers: Number of server ranks.
        group_size: Requested number of workers per replica.
        initial_workers: Number of workers at the start of the run.
    """
    if group_size == 1:
        return None
    workers, group = comm.split(None if comm.rank < servers else 0), None
    if workers is not None:
        node = split_by_node(workers)
        group = node.split(node.rank // group_size)
    size = group.size if group else 0
    sizes = torch.zeros(comm.size, dtype=torch.int64)
    comm.allgather(torch.tensor([size]), sizes)
    if comm.size == servers + initial_workers:  # after failures, groups are expected to be smaller
        _check_sizes(sizes[servers:], group_size, warn=comm.rank == 0)
    return group if size > 1 else None


def _check_sizes(sizes: Tensor, group_size: int, *, warn: bool) -> None:
    """Check that each model replica is shared by the requested number of workers, `group_size`.

    `sizes` [workers] contains the size of each worker's replica group.
    Warn if a replica has fewer workers, and raise if no two workers share one.
    """
    if len(sizes) > 1 and int(sizes.max()) == 1:
        raise Unsupported(
            f"{flag('workers_per_replica')} {group_size} requires workers that share memory, but no two workers do. "
            f"Start at least {group_size} workers per node with their weights on the CPU, or remove "
            f"{flag('workers_per_replica')}."
        )
    if warn and int(sizes.min()) < group_size:
        replicas, smaller = (round(float((1 / subset).sum())) for subset in (sizes, sizes[sizes < group_size]))
        notice(
            f"{smaller} of {replicas} replicas have fewer than {group_size} workers, because the number of workers "
            f"on a node is not a multiple of {group_size}."
        )
