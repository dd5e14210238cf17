"""The end of a task whose shards have copies: all survivors get the weights, and learn how it has ended."""

import json
from collections import Counter
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_text
from anabranch.strategies.parameter_server.epochs import EpochTracker, handed_in, keep_unsent, without_workers
from anabranch.strategies.parameter_server.meeting import SNAPSHOT, Membership, together
from anabranch.strategies.parameter_server.messages import Tag
from anabranch.strategies.parameter_server.outbox import Outbox
from anabranch.strategies.parameter_server.partition import Partition
from anabranch.strategies.parameter_server.replicated.holders import AllCopiesLost, holders
from anabranch.strategies.parameter_server.replicated.messages import Parcel
from anabranch.strategies.parameter_server.replicated.server import CopyServer
from anabranch.strategies.parameter_server.replicated.shard import Snapshot
from anabranch.strategies.parameter_server.transport import SIGNALLED
from anabranch.strategies.task import Task


@dataclass(frozen=True)
class Desk:
    """What a server brings to it: its shards, and its count."""

    server: CopyServer
    tracker: EpochTracker


@dataclass(frozen=True)
class Finish:
    """One rank's part in it.

    Args:
        task: that ends.
        members: that began it.
        shards: how the parameters are cut.
        copies: of each shard.
        desk: of a server; None of a worker.
    """

    task: Task
    members: Membership
    shards: Partition
    copies: int
    desk: Desk | None = None

    def run(self, comm: Communicator) -> None:
        """Meet with the survivors of `comm`, which has all who were members.

        Raises:
            Interrupted: a signal came; a checkpoint was written.
            PeerLost: all workers are dead, or all copies of a shard.
        """
        task = self.task
        ending = together(comm, self._share)
        task.succeed(ending["task"])
        saved = list[bool]()

        def conclude(alive: Communicator) -> str:
            """The first rank saves. If it dies over it, another one is the first."""
            if alive.rank == 0 and not saved:
                self._save(comm, ending["traffic"])
                saved.append(True)
            return share_text(alive, json.dumps(task.account()))

        task.succeed(json.loads(together(comm, conclude)))
        if not ending["workers"]:
            raise without_workers(task, range(self.members.servers, self.members.comm.size))
        if ending["stop"] > SIGNALLED:
            raise task.interrupted(ending["stop"] - SIGNALLED)

    def _save(self, comm: Communicator, traffic: dict[str, Any]) -> None:
        """As the rank that leads from now on, if it did not yet."""
        self.task.lead()
        self.task.check_finite()
        self.task.report(traffic)
        self.task.save(comm.alone())

    def _share(self, alive: Communicator) -> dict[str, Any]:
        """Give everybody the weights; what the first rank tells of the ending. Collective."""
        ranks = torch.zeros(alive.size, dtype=torch.int64)
        alive.allgather(torch.tensor([self.members.comm.rank]), ranks)
        present: list[int] = ranks.tolist()
        dead = frozenset(range(self.members.comm.size)) - set(present)
        if min(present) >= self.members.servers:
            raise AllCopiesLost(range(self.members.servers))
        if self.desk:
            self.desk.server.bury(dead)
        led = [holders(piece, self.members.servers, self.copies, dead)[0] for piece in self.shards.pieces]
        snapshot = self._bring(alive, [present.index(server) for server in led])
        if self.members.unsent is not None:
            workers = [place for place, rank in enumerate(present) if rank >= self.members.servers]
            keep_unsent(self.task, handed_in(alive, workers, self.members.unsent))
        mine = [number for number, server in enumerate(led) if server == self.members.comm.rank]
        own = self.desk.server.staleness(mine) if self.desk else Counter[int]()
        told = cast(list[list[tuple[int, int]]] | None, alive.gather([[age, times] for age, times in own.items()]))
        if told is None:
            return cast(dict[str, Any], json.loads(share_text(alive, "")))
        self.task.keep_all(SNAPSHOT, snapshot.tensors)
        return cast(dict[str, Any], json.loads(share_text(alive, json.dumps(self._ending(told, dead)))))

    def _bring(self, alive: Communicator, roots: list[int]) -> Snapshot:
        """Each shard from its root: its weights to all, and what the rule keeps of them to the first rank."""
        w, outbox = self.task.objective.weights, Outbox(alive)
        snapshot = Snapshot(len(w))
        for number, (piece, root) in enumerate(zip(self.shards.pieces, roots, strict=True)):
            part, state = w[piece.start : piece.stop], dict[str, Tensor]()
            if alive.rank == root and self.desk:
                copy = self.desk.server.copies[number]
                part.copy_(copy.weights)
                state = copy.state()
            alive.broadcast(part, root=root)
            if root and alive.rank == root:
                Parcel.of({}, state, w.device).send(outbox, 0, Tag.COPY)
            elif root and alive.rank == 0:
                state = Parcel.receive(alive, root, Tag.COPY, w.device).tensors()
            if alive.rank == 0:
                snapshot.put(self.shards, number, state)
        return snapshot

    def _ending(self, staleness: list[list[tuple[int, int]]], dead: frozenset[int]) -> dict[str, Any]:
        """As the first rank, which is a server."""
        assert self.desk is not None
        tracker, server = self.desk.tracker, self.desk.server
        traffic = tracker.traffic(server.labours.values(), sum(server.left_out.values()))
        traffic.dead_servers = [self.members.names[rank] for rank in sorted(dead) if rank < self.members.servers]
        for histogram in staleness:
            traffic.staleness.update(Counter(dict(histogram)))
        return {
            "task": self.task.account(),
            "stop": tracker.stop,
            "workers": len(server.labours),
            "traffic": traffic.as_json(self.task.shard.size),
        }
