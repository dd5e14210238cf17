"""Asynchronous training on parameter servers with replicated shards, which tolerates the failure of any rank.

The ranks synchronize only at the start of the task (`membership.py`) and at its end. In between, all messages are
point-to-point.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import broadcast_text
from anabranch.strategies.parameter_server.epochs import (
    EpochTracker,
    gather_residuals,
    no_workers_error,
    register_residuals,
)
from anabranch.strategies.parameter_server.membership import SNAPSHOT, Membership, rendezvous, run_on_survivors
from anabranch.strategies.parameter_server.messages import Outbox, Tag
from anabranch.strategies.parameter_server.partition import Partition, partition
from anabranch.strategies.parameter_server.plan import Plan, Work
from anabranch.strategies.parameter_server.replicated.client import ReplicatedClient
from anabranch.strategies.parameter_server.replicated.messages import AllCopiesLost, Payload, select_holders
from anabranch.strategies.parameter_server.replicated.replication import WEIGHTS, Snapshot, extract_optimizer_state
from anabranch.strategies.parameter_server.replicated.server import ReplicatedServer
from anabranch.strategies.parameter_server.served import (
    Histogram,
    ServerRole,
    build_encoder,
    run_worker,
    summarize_traffic,
)
from anabranch.strategies.parameter_server.shard_server import Worker
from anabranch.strategies.parameter_server.transport import SIGNALLED
from anabranch.strategies.runtime.task import Task
from anabranch.types import Step


def run_replicated(task: Task, comm: Communicator, plan: Plan, work: Work) -> Iterator[Step]:
    """Train `task` with replicated parameter shards, with this rank acting as either a server or a worker."""
    weights, copies = task.objective.weights, plan.hosting.copies
    task.keep("weights", weights)
    members = run_on_survivors(comm, lambda alive: rendezvous(task, alive, comm.rank, plan))
    shards = partition(len(weights), members.servers, plan.hosting.placing, weights.element_size())
    if members.comm.rank < members.servers:
        yield from _ReplicatedServerRole(task, comm, plan, members, shards).run()
        return
    encoder = build_encoder(task, plan, members.unsent)
    client = ReplicatedClient(members.comm, shards, copies, task.objective.buffers(), encoder)
    replica = yield from run_worker(task, members.comm, plan, work, client, members.replica_group)
    client.finish(replica.totals, replica.left_out)
    replica.close()
    _Shutdown(task, members, shards, copies).run(comm)


class _ReplicatedServerRole(ServerRole):
    """The code that sets up, runs and shuts down a `ReplicatedServer` on one rank.

    Every server has an epoch tracker, because any of them may become the leader.
    """

    _server: ReplicatedServer

    def __init__(self, task: Task, comm: Communicator, plan: Plan, members: Membership, shards: Partition) -> None:
        workers = {rank: Worker(number) for rank, number in enumerate(members.numbers) if number >= 0}
        super().__init__(task, comm, plan, shards, workers.values())
        self._comm, self._members, self._copies = comm, members, plan.hosting.copies
        self._tracker = self._build_tracker()
        self._tracker.load_state_dict(members.tracker_state | {"dead": sorted(self._failed_earlier)})
        task.advance(task.epoch)
        objective = task.objective
        self._server = ReplicatedServer(
            members.comm,
            shards,
            self._copies,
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

    def _end_epochs(self, conclude: Callable[[], None], epochs: int, save: bool) -> None:
        task, weights = self._task, self._task.objective.weights
        snapshot, next_epoch = Snapshot(len(weights)), min(task.epoch + epochs, task.stopping.limit - 1)
        for shard, payload in self._server.gather_shards(next_epoch, with_optimizer=save):
            piece, tensors = self._shards.pieces[shard], payload.tensors()
            weights[piece.start : piece.stop] = tensors[WEIGHTS]
            snapshot.put(self._shards, shard, extract_optimizer_state(tensors))
        self._conclude_epochs(conclude, None)
        if save:
            task.keep_all(SNAPSHOT, snapshot.tensors)
            task.save(self._comm.alone())

    def _finish(self) -> None:
        _Shutdown(self._task, self._members, self._shards, self._copies, self._server, self._tracker).run(self._comm)


@dataclass(frozen=True)
class _Shutdown:
    """The final stage of training with replicated servers, which sends the trained weights to all surviving ranks.

    They also receive the final training status.

    Attributes:
        task: Task that is ending.
        members: Ranks that started the task.
        shards: Partition of the parameters.
        copies: Replication factor.
        server: This rank's server, or None on a worker.
        tracker: This rank's epoch tracker, or None on a worker.
    """

    task: Task
    members: Membership
    shards: Partition
    copies: int
    server: ReplicatedServer | None = None
    tracker: EpochTracker | None = None

    def run(self, comm: Communicator) -> None:
        """Distribute the final weights and outcome to the surviving ranks, and save a checkpoint.

        This is a collective call. `comm` must include all ranks that started the task.
        """
        task = self.task
        outcome = run_on_survivors(comm, self._share_result)
        task.load_failover_state(outcome["task"])
        saved = False

        def save_on_first(alive: Communicator) -> str:
            """Save a checkpoint on the first surviving rank, and broadcast its training progress as JSON.

            If that rank fails, `run_on_survivors` calls this function again, and the next rank saves.
            """
            nonlocal saved
            if alive.rank == 0 and not saved:
                task.take_over()
                task.check_finite()
                task.report_traffic(outcome["traffic"])
                task.save(comm.alone())
                saved = True
            return broadcast_text(alive, json.dumps(task.failover_state()))

        task.load_failover_state(json.loads(run_on_survivors(comm, save_on_first)))
        if not outcome["workers"]:
            raise no_workers_error(task, range(self.members.servers, self.members.comm.size))
        if outcome["stop"] > SIGNALLED:
            raise task.interrupted(outcome["stop"] - SIGNALLED)

    def _share_result(self, alive: Communicator) -> dict[str, Any]:
        """Send the final weights to all surviving ranks, and return the final training status and statistics.

        This is a collective call.
        """
        members = self.members
        ranks = torch.zeros(alive.size, dtype=torch.int64)
        alive.allgather(torch.tensor([members.comm.rank]), ranks)
        present: list[int] = ranks.tolist()
        dead = frozenset(range(members.comm.size)) - set(present)
        if min(present) >= members.servers:
            raise AllCopiesLost(range(members.servers))
        if self.server:
            self.server.remove_failed(dead)
        primaries = [select_holders(piece, members.servers, self.copies, dead)[0] for piece in self.shards.pieces]
        snapshot = self._broadcast_shards(alive, [present.index(server) for server in primaries])
        if members.unsent is not None:
            workers = [index for index, rank in enumerate(present) if rank >= members.servers]
            register_residuals(self.task, gather_residuals(alive, workers, members.unsent))
        own_shards = [shard for shard, server in enumerate(primaries) if server == members.comm.rank]
        staleness = self.server.count_staleness(own_shards) if self.server else Counter[int]()
        histograms = cast(list[Histogram] | None, alive.gather([[age, pushes] for age, pushes in staleness.items()]))
        outcome = ""
        if histograms is not None:
            self.task.keep_all(SNAPSHOT, snapshot.tensors)
            outcome = json.dumps(self._describe_outcome(histograms, dead))
        return cast(dict[str, Any], json.loads(broadcast_text(alive, outcome)))

    def _broadcast_shards(self, alive: Communicator, roots: list[int]) -> Snapshot:
        """Broadcast each shard's weights from its rank in `roots`, and collect its optimizer state on rank 0."""
        weights, outbox = self.task.objective.weights, Outbox(alive)
        snapshot = Snapshot(len(weights))
        for shard, (piece, root) in enumerate(zip(self.shards.pieces, roots, strict=True)):
            shard_weights, state = weights[piece.start : piece.stop], dict[str, Tensor]()
            if alive.rank == root and self.server:
                copy = self.server.copies[shard]
                shard_weights.copy_(copy.weights)
                state = copy.state()
            alive.broadcast(shard_weights, root=root)
            if root and alive.rank == root:
                Payload.pack({}, state, weights.device).send(outbox, 0, Tag.COPY)
            elif root and alive.rank == 0:
                state = Payload.receive(alive, root, Tag.COPY, weights.device).tensors()
            if alive.rank == 0:
                snapshot.put(self.shards, shard, state)
        return snapshot

    def _describe_outcome(self, histograms: list[Histogram], dead: frozenset[int]) -> dict[str, Any]:
        """Return the final training progress, the reason for stopping and the communication statistics as a dict.

        This runs on the first surviving rank, which is a server.
        """
        assert self.server is not None
        assert self.tracker is not None
        traffic = summarize_traffic(self.tracker, self.server, histograms)
        traffic.dead_servers = [
            self.members.original_ranks[rank] for rank in sorted(dead) if rank < self.members.servers
        ]
        return {
            "task": self.task.failover_state(),
            "stop": self.tracker.stop,
            "workers": len(self.server.worker_totals),
            "traffic": traffic.as_json(self.task.shard.size),
        }
