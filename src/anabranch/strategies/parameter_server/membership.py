"""Agreement on the surviving ranks of a replicated parameter server, and collectives that retry after failures."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Feature
from anabranch.comm.tensors import broadcast_tensors, broadcast_text
from anabranch.errors import PeerLost
from anabranch.strategies.parameter_server.epochs import EpochTracker, scatter_residuals
from anabranch.strategies.parameter_server.hosting import find_replica_group
from anabranch.strategies.parameter_server.plan import Plan
from anabranch.strategies.parameter_server.replicated.messages import AllCopiesLost, Payload
from anabranch.strategies.parameter_server.replicated.replication import Snapshot
from anabranch.strategies.runtime.task import Task

SNAPSHOT = "copies."
"""The key prefix under which checkpoints store the servers' optimizer state."""


@dataclass(frozen=True)
class Membership:
    """The server and worker ranks that take part in a training phase, and their starting state.

    Attributes:
        comm: Communicator of these ranks.
        numbers: Worker index of each rank. Negative for servers.
        original_ranks: Each rank's number in the whole run, for use in messages.
        tracker_state: State of the first rank's epoch tracker, which may come from a checkpoint.
        snapshot: Optimizer state of the first rank, which may come from a checkpoint.
        replica_group: Workers that share this worker's model replica, or None.
        unsent: This worker's compression residual [P], or None without compression.
    """

    comm: Communicator
    numbers: list[int]
    original_ranks: list[int]
    tracker_state: dict[str, Any]
    snapshot: Snapshot
    replica_group: Communicator | None
    unsent: Tensor | None

    @property
    def servers(self) -> int:
        """The number of server ranks."""
        return sum(number < 0 for number in self.numbers)


def rendezvous(task: Task, alive: Communicator, original_rank: int, plan: Plan) -> Membership:
    """Assign server and worker roles to the surviving ranks, and broadcast the state that training starts from.

    This is a collective call.
    The workers' replica groups are also determined.

    The starting state is that of the first rank. Raises `PeerLost` if no server or no worker has survived.
    """
    gathered = torch.zeros(alive.size, 2, dtype=torch.int64)
    alive.allgather(torch.tensor([task.shard.rank, original_rank]), gathered.view(-1))
    numbers, original_ranks = gathered.t().tolist()
    servers = sum(number < 0 for number in numbers)
    if servers in (0, alive.size):
        raise PeerLost([], who="every worker" if servers else "every server")
    w = task.objective.weights
    if alive.rank == 0:
        task.take_over()  # another rank may have been the leader in the previous task
    local_state = json.dumps(EpochTracker(task, lambda *_: None).state_dict()) if alive.rank == 0 else ""
    tracker_state, snapshot = (
        json.loads(broadcast_text(alive, local_state)),
        Snapshot(len(w), task.restored_tensors(SNAPSHOT)),
    )
    if tracker_state["task"]["steps"]:
        broadcast_tensors(alive, [w])
        snapshot = Snapshot(len(w), Payload.pack({}, snapshot.tensors, w.device).broadcast(alive).tensors())
    replica_group = find_replica_group(alive, servers, plan.workers_per_replica, task.shard.size)
    unsent = scatter_residuals(task, alive, numbers) if plan.compresses else None
    return Membership(alive, numbers, original_ranks, tracker_state, snapshot, replica_group, unsent)


def run_on_first_survivor[T](comm: Communicator, fn: Callable[[], T]) -> T | None:
    """Call `fn` on the first surviving rank of `comm`, and return its result there and None elsewhere.

    This is a collective call.

    If that rank fails during the call, the next survivor calls `fn` again.
    """
    results = list[T]()

    def call_on_first(alive: Communicator) -> None:
        if alive.rank == 0 and not results:
            results.append(fn())

    run_on_survivors(comm, call_on_first)
    return results[0] if results else None


def run_on_survivors[T](comm: Communicator, fn: Callable[[Communicator], T]) -> T:
    """Call `fn` on all surviving ranks of `comm`, retrying until no rank fails during the call.

    This is a collective call.

    `fn` receives the communicator of the survivors, and its result is returned. A failure may let some ranks complete
    `fn` and not others, so all ranks shrink the communicator afterwards. They all get the same size, and an unchanged
    size means that no rank has failed.
    """
    if Feature.FAILURES not in comm.provides:
        return fn(comm)
    alive = comm.shrink()
    while True:
        results, failure = list[T](), None
        try:
            results.append(fn(alive))
        except AllCopiesLost:
            raise  # retrying cannot recover a lost shard
        except PeerLost as error:
            failure = error
        after = alive.shrink()
        if after.size == alive.size:
            if failure is not None:
                raise failure
            return results[0]
        alive = after
