"""An asynchronous task whose parameters are served, with copies of every shard: any rank may die.

The ranks meet when the task begins and when it ends (`meeting.py`). Between that they speak with each other one by one:
see `anabranch.strategies.parameter_server.replicated`.
"""

from collections.abc import Callable, Iterator

import torch

from anabranch.comm.base import Communicator
from anabranch.strategies.parameter_server.encoder import Encoder
from anabranch.strategies.parameter_server.epochs import EpochTracker, Paces, Totals
from anabranch.strategies.parameter_server.finish import Desk, Finish
from anabranch.strategies.parameter_server.meeting import SNAPSHOT, Membership, rendezvous, together
from anabranch.strategies.parameter_server.partition import Partition, partition
from anabranch.strategies.parameter_server.plan import Plan, Work
from anabranch.strategies.parameter_server.quorum import quorum_of
from anabranch.strategies.parameter_server.replicated.client import CopyClient
from anabranch.strategies.parameter_server.replicated.server import CopyServer
from anabranch.strategies.parameter_server.replicated.shard import WEIGHTS, Snapshot, rule_state
from anabranch.strategies.parameter_server.tracker import Worker
from anabranch.strategies.parameter_server.worker import worked
from anabranch.strategies.task import Task
from anabranch.types import Step


def copied(task: Task, comm: Communicator, plan: Plan, work: Work) -> Iterator[Step]:
    """Run `task`: see `run.py`."""
    task.keep("weights", task.objective.weights)
    members = together(comm, lambda alive: rendezvous(task, alive, comm.rank, plan))
    w = task.objective.weights
    shards = partition(len(w), members.servers, plan.hosting.placing, w.element_size())
    if members.comm.rank < members.servers:
        yield from _Server(task, comm, plan, members, shards).serve()
    else:
        yield from _work(task, comm, plan, members, shards, work)


def _work(
    task: Task, comm: Communicator, plan: Plan, members: Membership, shards: Partition, work: Work
) -> Iterator[Step]:
    objective = task.objective
    encoder = Encoder(plan.codec(objective.weights), objective.applied, plan.push, members.unsent)
    count = len(shards.pieces)
    client = CopyClient(members.comm, shards, plan.hosting.copies, objective.buffers(), encoder)
    replica = yield from worked(
        task, members.comm, plan, work, client, servers=members.servers, shards=count, neighbours=members.neighbours
    )
    encoder.price(1)  # as checkpoints have it
    client.farewell(replica.labour, replica.left_out)
    replica.close()
    Finish(task, members, shards, plan.hosting.copies).run(comm)


class _Server:
    """One server's part of a task."""

    def __init__(self, task: Task, comm: Communicator, plan: Plan, members: Membership, shards: Partition) -> None:
        self._task, self._comm, self._plan, self._members, self._shards = task, comm, plan, members, shards
        workers = {rank: Worker(number) for rank, number in enumerate(members.numbers) if number >= 0}
        self._workers, self._paces = list(workers.values()), Paces(comm.clock)
        task.optimizer(plan.rule, torch.zeros(0))  # tells the learning rate
        gone = frozenset(range(task.shard.size)) - {worker.number for worker in self._workers}
        quorum = quorum_of(plan.quorum, self._workers, task.shard, reassign=plan.hosting.reassign)
        self._tracker = EpochTracker(task, self._rest, gone, quorum)
        self._tracker.succeed(members.account | {"dead": sorted(gone)})
        task.advance(task.epoch)
        objective = task.objective
        self._server = CopyServer(
            members.comm,
            shards,
            plan.hosting.copies,
            objective.weights,
            plan.update,
            workers,
            task.shard.size,
            self._tracker,
            objective.applied,
            objective.buffers(),
            plan.codec(objective.weights),
            min(task.epoch, task.stopping.limit - 1),
        )
        self._server.copies.resume(members.snapshot)

    def serve(self) -> Iterator[Step]:
        """Serve until all workers have ended; then give everybody the weights."""
        for examples, loss in self._server.serve():
            yield self._task.tally(loss / examples, examples)
        desk = Desk(self._server, self._tracker)
        Finish(self._task, self._members, self._shards, self._plan.hosting.copies, desk).run(self._comm)

    def _rest(self, conclude: Callable[[], None], epochs: int, save: bool) -> None:
        """As the first server: bring the weights together, conclude the epochs that end, and save if it is time."""
        task, w = self._task, self._task.objective.weights
        snapshot = Snapshot(len(w))
        for number, parcel in self._server.gather(min(task.epoch + epochs, task.stopping.limit - 1), whole=save):
            piece, tensors = self._shards.pieces[number], parcel.tensors()
            w[piece.start : piece.stop] = tensors[WEIGHTS]
            snapshot.put(self._shards, number, rule_state(tensors))
        totals = {worker.number: Totals(worker.applied, worker.waiting) for worker in self._workers}
        task.tell(self._paces.since(totals), None)
        conclude()
        task.advance(task.epoch)
        if save:
            task.keep_all(SNAPSHOT, snapshot.tensors)
            task.save(self._comm.alone())
