"""What a worker does whose parameters are served, from its first batch until its last push has arrived."""

from collections.abc import Generator
from functools import partial
from typing import Protocol

from anabranch.comm.base import Communicator, Request
from anabranch.strategies.parameter_server.plan import Plan, Work
from anabranch.strategies.parameter_server.replica import Replica
from anabranch.strategies.parameter_server.shared_replica import SharedReplica
from anabranch.strategies.parameter_server.transport import Transport
from anabranch.strategies.task import Task
from anabranch.types import Step


class Line(Transport, Protocol):
    """The way to servers."""

    def roster(self, workers: int) -> frozenset[int]:
        """Those of so many workers, counted from 0, that are known to be dead."""
        ...

    def await_end(self, epoch: int) -> Request:
        """Tell that this worker has finished its pass of `epoch`; done when a quorum has, or all are to stop."""
        ...


def worked(
    task: Task,
    comm: Communicator,
    plan: Plan,
    work: Work,
    way: Line,
    *,
    servers: int,
    shards: int,
    neighbours: Communicator | None,
) -> Generator[Step, None, Replica]:
    """Do a worker's `work`; its replica is returned.

    Args:
        task: of this rank.
        comm: of all ranks, servers first.
        plan: of the task.
        work: the strategy's.
        way: to the servers.
        servers: how many there were at first.
        shards: likewise.
        neighbours: the workers with which this one shares its replica, if it does.
    """
    initial_workers = task.shard.size

    def adopt() -> None:
        task.shard = task.shard.adopting(way.roster(initial_workers))

    make = Replica if neighbours is None else partial(SharedReplica, neighbours)
    replica = make(
        task,
        way,
        comm,
        range(servers, comm.size),
        shards,
        overlap=plan.overlaps(comm.size - servers),
        adopt=adopt if plan.hosting.reassign else None,
        push=plan.push,
        clip_norm=plan.clip_norm,
        await_end=None if plan.quorum is None else way.await_end,
    )
    yield from work(task, replica)
    replica.end()
    return replica
