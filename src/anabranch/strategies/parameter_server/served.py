"""An asynchronous task whose parameters are served: the first ranks are servers, the others work.

Workers speak with servers alone, and servers go on without those that die; so a worker's death disturbs nobody.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import TypeVar, cast

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Feature, Json
from anabranch.errors import PeerLost
from anabranch.strategies.parameter_server.client import Client
from anabranch.strategies.parameter_server.encoder import Encoder
from anabranch.strategies.parameter_server.epochs import (
    EpochTracker,
    Paces,
    Totals,
    handed_back,
    keep_unsent,
    share_ending,
    without_workers,
)
from anabranch.strategies.parameter_server.hosting import find_neighbours
from anabranch.strategies.parameter_server.messages import Answer, EpochAnswer, Final, Kind, RequestHeader
from anabranch.strategies.parameter_server.partition import Partition, partition
from anabranch.strategies.parameter_server.plan import Plan, Work
from anabranch.strategies.parameter_server.quorum import quorum_of
from anabranch.strategies.parameter_server.shard_server import ShardServer
from anabranch.strategies.parameter_server.store import ShardStore
from anabranch.strategies.parameter_server.tracker import TaskTracker, Worker
from anabranch.strategies.parameter_server.transport import SIGNALLED
from anabranch.strategies.parameter_server.worker import worked
from anabranch.strategies.task import Task
from anabranch.types import Step

C = TypeVar("C", bound=Communicator)


def survivors(comm: C, servers: int, *, copied: bool = False) -> C:
    """Those of `comm` that live, in their order; all, where this world ends with the first death. Collective.

    Raises:
        PeerLost: one of the first `servers` ranks is dead, or, where shards are `copied`, all of these; or all others.
    """
    if Feature.FAILURES not in comm.provides:
        return comm
    alive = cast(C, comm.shrink())
    dead = comm.failed()
    lost = sum(rank < servers for rank in dead)
    if (lost and not copied) or (copied and lost == servers) or alive.size <= servers - lost:
        raise PeerLost(dead)
    return alive


def served(task: Task, comm: Communicator, plan: Plan, work: Work) -> Iterator[Step]:
    """Run `task`: see `run.py`."""
    servers = plan.hosting.servers
    comm = survivors(comm, servers)
    numbers = torch.zeros(comm.size, dtype=torch.int64)
    comm.allgather(torch.tensor([task.shard.rank]), numbers)
    colleagues = comm.split(0 if comm.rank < servers else None) if servers > 1 else comm.alone()
    neighbours = find_neighbours(comm, servers, plan.workers_per_replica, task.shard.size)
    w = task.objective.weights
    shards = partition(len(w), servers, plan.hosting.placing, w.element_size())
    unsent = handed_back(task, comm, numbers.tolist()) if plan.compresses else None
    if comm.rank < servers:
        assert colleagues is not None
        workers = {rank: Worker(int(numbers[rank])) for rank in range(servers, comm.size)}
        yield from _ServerPart(task, comm, colleagues, plan, shards, workers).serve()
    else:
        yield from _work(task, comm, plan, shards, work, neighbours, unsent)


def _work(
    task: Task,
    comm: Communicator,
    plan: Plan,
    shards: Partition,
    work: Work,
    neighbours: Communicator | None,
    unsent: Tensor | None,
) -> Iterator[Step]:
    objective, servers = task.objective, plan.hosting.servers
    encoder = Encoder(plan.codec(objective.weights), objective.applied, plan.push, unsent)
    client = Client(comm, shards, objective.buffers(), encoder, _answers(plan))
    count = len(shards.pieces)
    replica = yield from worked(task, comm, plan, work, client, servers=servers, shards=count, neighbours=neighbours)
    encoder.price(1)  # as checkpoints have it
    final, errors = client.farewell(replica.labour, replica.weights, replica.left_out)
    replica.close()
    task.errors[:] = errors
    if final.stop > SIGNALLED:
        raise task.interrupted(final.stop - SIGNALLED)


def _answers(plan: Plan) -> type[Answer]:
    """How servers answer: with a quorum they tell the epoch."""
    return Answer if plan.quorum is None else EpochAnswer


class _ServerPart:
    """One server's part of a task."""

    def __init__(
        self,
        task: Task,
        comm: Communicator,
        colleagues: Communicator,
        plan: Plan,
        shards: Partition,
        workers: dict[int, Worker],
    ) -> None:
        self._task, self._comm, self._colleagues, self._shards = task, comm, colleagues, shards
        self._initial_workers, self._workers, self._paces = task.shard.size, list(workers.values()), Paces(comm.clock)
        task.optimizer(plan.rule, torch.zeros(0))  # tells the learning rate
        self._store = ShardStore(
            shards.of(comm.rank),
            task.objective.weights,
            plan.update,
            lambda d, part: task.optimizer(d.owner_rule, part),
        )
        task.keep("shelf", self._store.memory)  # as checkpoints call it
        task.advance(task.epoch)
        gone = frozenset(range(self._initial_workers)) - {worker.number for worker in workers.values()}
        quorum = quorum_of(plan.quorum, self._workers, task.shard, reassign=plan.hosting.reassign)
        self._tracker = EpochTracker(task, self._rest, gone, quorum) if comm.rank == 0 else None
        self._server = ShardServer(
            comm,
            shards,
            self._store,
            workers,
            self._initial_workers,
            self._tracker or TaskTracker(),
            task.objective.applied,
            self._join,
            task.objective.buffers(),
            plan.codec(task.objective.weights),
            _answers(plan),
        )

    def serve(self) -> Iterator[Step]:
        """Serve until all workers have ended; then give everybody the weights."""
        for examples, loss in self._server.serve():
            yield self._task.tally(loss / examples, examples)
        if self._tracker:
            self._server.call(Kind.CLOSE, self._task.epoch)
        self._bring()
        self._task.check_finite()
        self._report()
        keep_unsent(self._task, [unsent for _, unsent in sorted(self._server.unsent.items())])
        self._task.save(self._colleagues)
        signal_number = self._close()
        if signal_number:
            raise self._task.interrupted(signal_number)

    def _rest(self, conclude: Callable[[], None], epochs: int, save: bool) -> None:
        """As the first server: bring the weights together, conclude the epochs that end, and save if it is time."""
        self._server.call(Kind.SAVE if save else Kind.REST, self._task.epoch + epochs)
        self._bring()
        self._tell()
        conclude()
        self._task.advance(self._task.epoch)
        if save:
            self._task.save(self._colleagues)

    def _tell(self) -> None:
        """What each worker did; and how stale the pushes to this server's shards were."""
        totals = {worker.number: Totals(worker.applied, worker.waiting) for worker in self._workers}
        ages = sum(age * times for age, times in self._store.staleness.items())
        self._task.tell(self._paces.since(totals), self._paces.staleness(ages, self._store.staleness.total()))

    def _join(self, ask: RequestHeader) -> None:
        """As another server: the same."""
        self._bring()
        self._task.advance(ask.version)
        if ask.kind == Kind.SAVE:
            self._task.save(self._colleagues)

    def _bring(self) -> None:
        """All shards to the task's weights, on every server."""
        w = self._task.objective.weights
        for owner in range(self._shards.owners):
            mine = owner == self._colleagues.rank
            memory = self._store.memory if mine else w.new_empty(self._shards.held(owner))
            self._colleagues.broadcast(memory, root=owner)
            _spread(memory, w, self._shards, owner)

    def _report(self) -> None:
        ages: Json = [[age, times] for age, times in sorted(self._store.staleness.items())]
        histograms = cast(list[list[tuple[int, int]]] | None, self._colleagues.gather(ages))
        if self._tracker and histograms is not None:
            traffic = self._tracker.traffic(self._server.labours, self._server.left_out)
            for histogram in histograms:
                traffic.staleness.update(Counter(dict(histogram)))
            self._task.report(traffic.as_json(self._initial_workers))

    def _close(self) -> int:
        """Let everybody know how the task has ended; the number of the signal that did it, or 0."""
        stop = share_ending(self._task, self._colleagues, self._tracker.stop if self._tracker else 0)
        errors = self._task.errors
        self._server.dismiss(Final(stop, len(errors)), errors)
        if self._tracker and not self._server.labours:
            raise without_workers(
                self._task, range(self._colleagues.size, self._colleagues.size + self._initial_workers)
            )
        return max(stop - SIGNALLED, 0)


def _spread(memory: Tensor, w: Tensor, shards: Partition, owner: int) -> None:
    for piece in shards.of(owner):
        w[piece.start : piece.stop] = memory[piece.offset : piece.offset + piece.length]
