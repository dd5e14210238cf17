"""The servers of a minimisation: what holds a part of every vector, and how all parts come together."""

from dataclasses import replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request
from anabranch.errors import PeerLost
from anabranch.strategies.batch.messages import END, SAVE, BatchTag, ReportKind, WorkReport
from anabranch.strategies.batch.plan import Minimisation
from anabranch.strategies.batch.vectors import VectorShard, obey
from anabranch.strategies.parameter_server.ending import share_ending
from anabranch.strategies.task import Task


class Holder:
    """One rank's shard, and the workers' way to it.

    Args:
        task: of this rank.
        comm: of all ranks.
        colleagues: of the servers.
        plan: of the minimisation.

    Attributes:
        shard: None of a coordinator that holds none.
    """

    def __init__(self, task: Task, comm: Communicator, colleagues: Communicator, plan: Minimisation) -> None:
        self._task, self._comm, self._colleagues = task, comm, colleagues
        self._weights = task.objective.weights
        task.keep("weights", self._weights)
        self._pieces = plan.pieces(len(self._weights))
        own = [piece for piece in self._pieces if piece.owner == comm.rank]
        self.shard = VectorShard(self._weights[own[0].start : own[0].stop]) if own else None
        self._answers: list[Request] = []

    def serve(self, source: int, report: WorkReport) -> bool:
        """Answer a worker; whether it has pushed what counts."""
        assert self.shard is not None
        if report.kind == ReportKind.FETCH:
            self.answer(self.shard.point.clone(), source, BatchTag.WEIGHTS)
            return False
        room = torch.empty_like(self.shard.point)
        self._comm.recv(room, source, BatchTag.GRADIENT)
        self._task.objective.applied(len(room))
        return self.shard.add(report.evaluation, report.portion, room)

    def answer(self, x: Tensor, to: int, tag: int) -> None:
        """Get `x` under way."""
        self._answers = [request for request in self._answers if not _is_over(request)]
        self._answers.append(self._comm.isend(x, to, tag))

    def bring(self) -> None:
        """All shards to the task's weights, on every server."""
        for piece in self._pieces:
            part = self._weights[piece.start : piece.stop]
            if piece.owner == self._colleagues.rank:
                assert self.shard is not None
                part.copy_(self.shard.point)
            self._colleagues.broadcast(part, root=piece.owner)


def hold_shard(task: Task, comm: Communicator, colleagues: Communicator, plan: Minimisation) -> None:
    """As a server that does not coordinate: do what the coordinator and the workers ask for, until the end."""
    holder = Holder(task, comm, colleagues, plan)
    assert holder.shard is not None
    report = WorkReport(ReportKind.BEGIN)
    while not (report.kind == ReportKind.BRING and report.examples == END):
        try:
            source = comm.recv(room := WorkReport.room(), None, BatchTag.REPORT)
            report = WorkReport.read(room)
            if source >= plan.servers:
                if holder.serve(source, report):
                    holder.answer(_landed(report).tensor(), 0, BatchTag.REPORT)
            elif report.kind == ReportKind.BRING:
                holder.bring()
                if report.examples == SAVE:
                    task.save(colleagues)
            else:
                obey(comm, holder.shard, report)
        except PeerLost as lost:
            check_servers(lost, plan.servers)
    stop = share_ending(task, colleagues, 0)
    task.save(colleagues)
    if stop:
        raise task.interrupted(stop)


def check_servers(lost: PeerLost, servers: int) -> None:
    """Go on without workers, but not without a server.

    Raises:
        PeerLost: one of those is dead.
    """
    dead = frozenset(rank for rank in lost.ranks if rank < servers)
    if dead:
        raise PeerLost(dead) from lost


def _landed(report: WorkReport) -> WorkReport:
    return replace(report, kind=ReportKind.LANDED)


def _is_over(request: Request) -> bool:
    try:
        return request.done()
    except PeerLost:  # it hears of a death here, and the next `recv` says so, too
        return True
