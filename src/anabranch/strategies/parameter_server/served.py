"""Asynchronous training with dedicated parameter servers: the first ranks serve, and the others train.

Workers talk only to servers, and servers continue without failed workers, so a failed worker disturbs no other.
`run_with_servers` runs a task without shard replication. `replicated.run` reuses `run_worker` and `ServerRole`.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Feature, Json
from anabranch.errors import PeerLost
from anabranch.strategies.parameter_server.client import BaseClient, Client
from anabranch.strategies.parameter_server.encoder import Encoder
from anabranch.strategies.parameter_server.epochs import (
    EpochTracker,
    ThroughputMeter,
    WorkerProgress,
    broadcast_task_outcome,
    no_workers_error,
    register_residuals,
    scatter_residuals,
)
from anabranch.strategies.parameter_server.hosting import find_replica_group
from anabranch.strategies.parameter_server.messages import Answer, EpochAnswer, FinalHeader, Kind, RequestHeader
from anabranch.strategies.parameter_server.partition import Partition, partition
from anabranch.strategies.parameter_server.plan import Plan, Work
from anabranch.strategies.parameter_server.quorum import build_quorum
from anabranch.strategies.parameter_server.replica import Replica, SharedReplica
from anabranch.strategies.parameter_server.shard_server import RequestHandler, ShardServer, TaskTracker, Worker
from anabranch.strategies.parameter_server.transport import SIGNALLED, Traffic
from anabranch.strategies.parameter_server.update import ShardStore
from anabranch.strategies.runtime.task import Task
from anabranch.types import Step

Histogram = list[tuple[int, int]]
"""Pairs of a staleness and the number of pushes that had it."""


def get_surviving_comm[C: Communicator](comm: C, servers: int, *, replicated: bool = False) -> C:
    """Return a communicator of the ranks that have not failed, in their original order.

    If the backend cannot survive failures, `comm` itself is returned. This is a collective call.

    The first `servers` ranks are servers. `PeerLost` is raised if all workers have failed, or any server has. With
    replicated shards (`replicated`), one live server is enough.
    """
    if Feature.FAILURES not in comm.provides:
        return comm
    alive = cast(C, comm.shrink())
    failed = comm.failed()
    failed_servers = sum(rank < servers for rank in failed)
    if (
        (failed_servers and not replicated)
        or (replicated and failed_servers == servers)
        or alive.size <= servers - failed_servers
    ):
        raise PeerLost(failed)
    return alive


def run_with_servers(task: Task, comm: Communicator, plan: Plan, work: Work) -> Iterator[Step]:
    """Run asynchronous training on this rank, as either a parameter server or a worker, without shard replication."""
    servers, objective = plan.hosting.servers, task.objective
    comm = get_surviving_comm(comm, servers)
    worker_indices = torch.zeros(comm.size, dtype=torch.int64)
    comm.allgather(torch.tensor([task.shard.rank]), worker_indices)
    server_group = comm.split(0 if comm.rank < servers else None) if servers > 1 else comm.alone()
    replica_group = find_replica_group(comm, servers, plan.workers_per_replica, task.shard.size)
    shards = partition(len(objective.weights), servers, plan.hosting.placing, objective.weights.element_size())
    unsent = scatter_residuals(task, comm, worker_indices.tolist()) if plan.compresses else None
    answer_type = Answer if plan.quorum is None else EpochAnswer
    if comm.rank < servers:
        assert server_group is not None
        workers = {rank: Worker(int(worker_indices[rank])) for rank in range(servers, comm.size)}
        yield from _ShardServerRole(task, comm, server_group, plan, shards, workers, answer_type).run()
        return
    client = Client(comm, shards, objective.buffers(), build_encoder(task, plan, unsent), answer_type)
    replica = yield from run_worker(task, comm, plan, work, client, replica_group)
    final, errors = client.finish_task(replica.totals, replica.weights, replica.left_out)
    replica.close()
    task.errors[:] = errors
    if final.stop > SIGNALLED:
        raise task.interrupted(final.stop - SIGNALLED)


def build_encoder(task: Task, plan: Plan, unsent: Tensor | None) -> Encoder:
    """Build the encoder for the updates that a worker pushes to the parameter server.

    `unsent` is its initial compression residual, of shape [P], or None without compression.
    """
    return Encoder(plan.codec(task.objective.weights), task.objective.applied, plan.push, unsent)


def run_worker(
    task: Task, comm: Communicator, plan: Plan, work: Work, client: BaseClient, replica_group: Communicator | None
) -> Generator[Step, None, Replica]:
    """Run a worker's training loop `work` until its last push has completed, and return its replica.

    `comm` contains all ranks, servers first. `replica_group` contains the workers that share this replica, if any do.
    """
    servers, initial_workers = client.shards.owners, task.shard.size

    def adopt_examples() -> None:
        task.shard = task.shard.redistribute(client.get_failed_workers(initial_workers))

    build_replica = Replica if replica_group is None else partial(SharedReplica, replica_group)
    replica = build_replica(
        task,
        client,
        comm,
        range(servers, comm.size),
        len(client.shards.pieces),
        overlap=plan.overlaps(comm.size - servers),
        adopt=adopt_examples if plan.hosting.reassign else None,
        push=plan.push,
        clip_norm=plan.clip_norm,
        await_end=None if plan.quorum is None else client.await_end,
    )
    yield from work(task, replica)
    replica.end()
    client.encoder.set_step_scale(1)  # checkpoints store the residual in units of weight change
    return replica


def summarize_traffic(tracker: EpochTracker, server: RequestHandler[Any], histograms: Iterable[Histogram]) -> Traffic:
    """Return the communication statistics of asynchronous training, with the staleness histograms of all servers.

    The counts come from the first server.
    """
    traffic = tracker.build_traffic(server.worker_totals.values(), sum(server.left_out.values()))
    for histogram in histograms:
        traffic.staleness.update(Counter(dict(histogram)))
    return traffic


class ServerRole(ABC):
    """The lifecycle of a parameter-server rank: serving requests, ending epochs and sharing the final weights.

    A subclass builds the request loop.
    """

    _server: RequestHandler[Any]

    def __init__(
        self, task: Task, comm: Communicator, plan: Plan, shards: Partition, workers: Iterable[Worker]
    ) -> None:
        self._task, self._shards = task, shards
        self._workers, self._meter = list(workers), ThroughputMeter(comm.clock)
        task.optimizer(plan.rule, torch.zeros(0))  # only for the task to report the learning rate
        self._failed_earlier = frozenset(range(task.shard.size)) - {worker.number for worker in self._workers}
        self._quorum = build_quorum(plan.quorum, self._workers, task.shard, reassign=plan.hosting.reassign)

    def run(self) -> Iterator[Step]:
        """Serve until all workers have finished, and then give every rank the final weights."""
        for examples, loss in self._server.serve():
            yield self._task.record_step(loss / examples, examples)
        self._finish()

    def _build_tracker(self) -> EpochTracker:
        return EpochTracker(self._task, self._end_epochs, self._failed_earlier, self._quorum)

    def _conclude_epochs(self, conclude: Callable[[], None], staleness: float | None) -> None:
        """Report the workers' throughput, call `conclude` to record the end of the epoch, and start the next epoch.

        `task.objective.weights` must already hold the current global weights.
        """
        totals = {worker.number: WorkerProgress(worker.applied, worker.waiting) for worker in self._workers}
        self._task.report_throughput(self._meter.measure_throughput(totals), staleness)
        conclude()
        self._task.advance(self._task.epoch)

    @abstractmethod
    def _end_epochs(self, conclude: Callable[[], None], epochs: int, save: bool) -> None:
        """Finish `epochs` epochs on the servers, and write a checkpoint if `save` is true.

        Implementations gather the weights on the first server, and call `_conclude_epochs`.
        """

    @abstractmethod
    def _finish(self) -> None:
        """Save the final checkpoint and send the trained weights to all ranks."""


class _ShardServerRole(ServerRole):
    """The lifecycle of a server rank without shard replication.

    All servers in `server_group` gather the weights and write checkpoints together.
    """

    _server: ShardServer

    def __init__(
        self,
        task: Task,
        comm: Communicator,
        server_group: Communicator,
        plan: Plan,
        shards: Partition,
        workers: dict[int, Worker],
        answer_type: type[Answer],
    ) -> None:
        super().__init__(task, comm, plan, shards, workers.values())
        self._server_group, objective = server_group, task.objective
        self._store = ShardStore(
            shards.owned_by(comm.rank),
            objective.weights,
            plan.update,
            lambda update, weights: task.optimizer(update.owner_rule, weights),
        )
        task.keep("shelf", self._store.memory)  # the key in checkpoints
        task.advance(task.epoch)
        self._tracker = self._build_tracker() if comm.rank == 0 else None
        self._server = ShardServer(
            comm,
            shards,
            self._store,
            workers,
            task.shard.size,
            self._tracker or TaskTracker(),
            objective.applied,
            self._follow_epoch_end,
            objective.buffers(),
            plan.codec(objective.weights),
            answer_type,
        )

    def _end_epochs(self, conclude: Callable[[], None], epochs: int, save: bool) -> None:
        self._server.notify_servers(Kind.SAVE if save else Kind.GATHER, self._task.epoch + epochs)
        self._gather_weights()
        histogram = self._store.staleness  # of this server's shards only
        total_staleness = sum(age * pushes for age, pushes in histogram.items())
        self._conclude_epochs(conclude, self._meter.measure_staleness(total_staleness, histogram.total()))
        if save:
            self._task.save(self._server_group)

    def _follow_epoch_end(self, header: RequestHeader) -> None:
        """Handle the first server's end-of-epoch command: gather the weights, and save a checkpoint if requested."""
        self._gather_weights()
        self._task.advance(header.version)
        if header.kind == Kind.SAVE:
            self._task.save(self._server_group)

    def _gather_weights(self) -> None:
        """Assemble the full weight vector from all shards on every server.

        This is a collective call.
        """
        weights = self._task.objective.weights
        for owner in range(self._shards.owners):
            is_owner = owner == self._server_group.rank
            memory = self._store.memory if is_owner else weights.new_empty(self._shards.count_owned(owner))
            self._server_group.broadcast(memory, root=owner)
            for piece in self._shards.owned_by(owner):
                weights[piece.start : piece.stop] = memory[piece.offset : piece.offset + piece.length]

    def _finish(self) -> None:
        task, group = self._task, self._server_group
        if self._tracker:
            self._server.notify_servers(Kind.CLOSE, task.epoch)
        self._gather_weights()
        task.check_finite()
        self._report_traffic()
        register_residuals(task, [unsent for _, unsent in sorted(self._server.unsent.items())])
        task.save(group)
        stop = broadcast_task_outcome(task, group, self._tracker.stop if self._tracker else 0)
        self._server.send_final_results(FinalHeader(stop, len(task.errors)), task.errors)
        if self._tracker and not self._server.worker_totals:
            raise no_workers_error(task, range(group.size, group.size + task.shard.size))
        if stop > SIGNALLED:
            raise task.interrupted(stop - SIGNALLED)

    def _report_traffic(self) -> None:
        histogram: Json = [[age, pushes] for age, pushes in sorted(self._store.staleness.items())]
        histograms = cast(list[Histogram] | None, self._server_group.gather(histogram))
        if self._tracker and histograms is not None:
            self._task.report_traffic(
                summarize_traffic(self._tracker, self._server, histograms).as_json(self._task.shard.size)
            )
