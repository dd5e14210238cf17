"""Who takes part in a task whose shards have copies, and how its survivors meet."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Feature
from anabranch.comm.tensors import share_tensors, share_text
from anabranch.errors import PeerLost
from anabranch.strategies.parameter_server.epochs import EpochTracker, handed_back
from anabranch.strategies.parameter_server.hosting import find_neighbours
from anabranch.strategies.parameter_server.plan import Plan
from anabranch.strategies.parameter_server.replicated.messages import AllCopiesLost, Payload
from anabranch.strategies.parameter_server.replicated.replication import Snapshot
from anabranch.strategies.task import Task

SNAPSHOT = "copies."
"""Where checkpoints have what the update rule keeps."""

T = TypeVar("T")


@dataclass(frozen=True)
class Membership:
    """The ranks when the task begins, servers first.

    Attributes:
        comm: of them.
        numbers: of each rank among the workers; below 0 of a server.
        names: the ranks that they have elsewhere in the run, by which they are told of.
        account: of the first rank's tracker, which may come from a checkpoint.
        snapshot: likewise, of what the update rule keeps.
        neighbours: the workers with which this one shares its replica, if it does.
        unsent: what this worker's compressed pushes have left out, [P]; None where none are.
    """

    comm: Communicator
    numbers: list[int]
    names: list[int]
    account: dict[str, Any]
    snapshot: Snapshot
    neighbours: Communicator | None
    unsent: Tensor | None

    @property
    def servers(self) -> int:
        """How many serve."""
        return sum(number < 0 for number in self.numbers)


def rendezvous(task: Task, alive: Communicator, name: int, plan: Plan) -> Membership:
    """Find out who is there, who shares a replica, and where the first rank stands. Collective.

    Raises:
        PeerLost: no server is there, or no worker.
    """
    found = torch.zeros(alive.size, 2, dtype=torch.int64)
    alive.allgather(torch.tensor([task.shard.rank, name]), found.view(-1))
    numbers, names = found.t().tolist()
    serving = sum(number < 0 for number in numbers)
    if serving in (0, alive.size):
        raise PeerLost([], who="every worker" if serving else "every server")
    w = task.objective.weights
    if alive.rank == 0:
        task.lead()  # it may not be the rank that was the first in the task before
    mine = json.dumps(EpochTracker(task, lambda *_: None).account()) if alive.rank == 0 else ""
    account, snapshot = json.loads(share_text(alive, mine)), Snapshot(len(w), task.kept(SNAPSHOT))
    if account["task"]["steps"]:
        share_tensors(alive, [w])
        snapshot = Snapshot(len(w), Payload.pack({}, snapshot.tensors, w.device).broadcast(alive).tensors())
    neighbours = find_neighbours(alive, serving, plan.workers_per_replica, task.shard.size)
    unsent = handed_back(task, alive, numbers) if plan.compresses else None
    return Membership(alive, numbers, names, account, snapshot, neighbours, unsent)


def by_first(comm: Communicator, work: Callable[[], T]) -> T | None:
    """What `work` returns on the first survivor of `comm`; None elsewhere. Collective.

    If it dies over it the next one does it again.
    """
    done = list[T]()

    def act(alive: Communicator) -> None:
        if alive.rank == 0 and not done:
            done.append(work())

    together(comm, act)
    return done[0] if done else None


def together(comm: Communicator, act: Callable[[Communicator], T]) -> T:
    """What `act` returns that all survivors of `comm` do, done anew until nobody has died over it. Collective.

    Some ranks may have ended `act` well when others could not. So all look who is left, which they find alike: where
    nobody is missing, nobody has failed.
    """
    if Feature.FAILURES not in comm.provides:
        return act(comm)
    alive = comm.shrink()
    while True:
        found, failure = list[T](), None
        try:
            found.append(act(alive))
        except AllCopiesLost:
            raise  # the others wait for what nobody has
        except PeerLost as lost:
            failure = lost
        after = alive.shrink()
        if after.size == alive.size:
            if failure is not None:
                raise failure
            return found[0]
        alive = after
