"""The servers of a batch minimization, and the sharded vectors that they hold."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request, over_parts
from anabranch.errors import PeerLost
from anabranch.optim.batch import GRADIENT, POINT, OneTensor, Terms
from anabranch.strategies.batch.protocol import END, SAVE, BatchTag, Minimisation, ReportKind, WorkReport
from anabranch.strategies.parameter_server.epochs import share_ending
from anabranch.strategies.task import Task

_KNOWN = (POINT, GRADIENT)  # vectors that shards know by their names; the others have the coordinator's numbers


class VectorShard:
    """The same slice [n] of every vector, and the gradient that workers add to.

    Args:
        point: the slice of the weights at the start.
    """

    def __init__(self, point: Tensor) -> None:
        self.point = point.clone()
        self._vectors = OneTensor({POINT: self.point})
        self._sum, self._evaluation = OrderedSum(1), 0

    def begin(self, evaluation: int, portions: int) -> None:
        """A gradient of so many portions begins; what comes of earlier ones is too late."""
        self._sum, self._evaluation = OrderedSum(portions), evaluation

    def add(self, evaluation: int, portion: int, x: Tensor) -> bool:
        """Take a portion's gradient [n], summed over examples; whether it counts."""
        return evaluation == self._evaluation and self._sum.add(portion, x)

    def finish(self, examples: int) -> None:
        """All portions are there: the gradient is their mean over so many examples."""
        torch.div(self._sum.total(), examples, out=self._vectors[GRADIENT])
        self._sum = OrderedSum(1)

    def dots(self, pairs: Sequence[tuple[str, str]]) -> list[float]:
        """This slice's part of the inner products."""
        return self._vectors.dots(pairs)

    def combine(self, name: str, terms: Terms) -> None:
        self._vectors.combine(name, terms)


class OrderedSum:
    """Of `count` terms [n], numbered from 0."""

    def __init__(self, count: int) -> None:
        self._widths = [count]  # of each level
        while self._widths[-1] > 1:
            self._widths.append(-(-self._widths[-1] // 2))
        self._waiting: dict[tuple[int, int], Tensor] = {}  # by level and place
        self._seen: set[int] = set()

    @property
    def missing(self) -> int:
        """Terms that have not come."""
        return self._widths[0] - len(self._seen)

    def add(self, number: int, x: Tensor) -> bool:
        """Take the term `number`, whose memory is then the sum's; whether it is new. One that was there is left out."""
        if number in self._seen:
            return False
        self._seen.add(number)
        level, place = 0, number
        while level < len(self._widths) - 1:
            beside = place ^ 1
            if beside < self._widths[level]:
                other = self._waiting.pop((level, beside), None)
                if other is None:
                    break
                x = x.add_(other)  # a + b = b + a
            level, place = level + 1, place // 2
        self._waiting[level, place] = x
        return True

    def total(self) -> Tensor:
        """The sum [n], once nothing is `missing`."""
        return self._waiting[len(self._widths) - 1, 0]


class Coordinated:
    """See `Vectors`; every operation is one message to each shard.

    Args:
        comm: of all ranks.
        owners: the ranks that hold shards.
        own: that of this rank, if it has one.
    """

    def __init__(self, comm: Communicator, owners: Sequence[int], own: VectorShard | None) -> None:
        self._comm, self._own = comm, own
        self._numbers = {name: number for number, name in enumerate(_KNOWN)}
        self._others = [rank for rank in owners if rank != comm.rank]

    def dots(self, pairs: Sequence[tuple[str, str]]) -> list[float]:
        """See `Vectors`: the shards' parts, added in their order."""
        numbers = [self._number(name) for pair in pairs for name in pair]
        self.tell(WorkReport(ReportKind.DOTS, portion=len(numbers)), torch.tensor(numbers, dtype=torch.float64))
        total = torch.zeros(len(pairs), dtype=torch.float64)
        if self._own:
            total += torch.tensor(self._own.dots(pairs), dtype=torch.float64)
        for rank in self._others:
            self._comm.recv(part := torch.empty_like(total), rank, BatchTag.ANSWER)
            total += part
        return over_parts(self._comm, total).tolist()

    def combine(self, name: str, terms: Terms) -> None:
        numbers = [each for term, factor in terms.items() for each in (self._number(term), factor)]
        what = WorkReport(ReportKind.COMBINE, portion=len(numbers), vector=self._number(name))
        self.tell(what, torch.tensor(numbers, dtype=torch.float64))
        if self._own:
            self._own.combine(name, terms)

    def begin(self, evaluation: int, portions: int) -> None:
        """Have all shards expect the gradients of so many portions."""
        self.tell(WorkReport(ReportKind.BEGIN, evaluation, portions))
        if self._own:
            self._own.begin(evaluation, portions)

    def finish(self, examples: int) -> None:
        """Have all shards take the mean over so many examples for the gradient."""
        self.tell(WorkReport(ReportKind.FINISH, examples))
        if self._own:
            self._own.finish(examples)

    def _number(self, name: str) -> int:
        return self._numbers.setdefault(name, len(self._numbers))

    def tell(self, what: WorkReport, numbers: Tensor | None = None) -> None:
        """Send an order to all shards of other ranks."""
        for rank in self._others:
            self._comm.send(what.tensor(), rank, BatchTag.REPORT)
            if numbers is not None:
                self._comm.send(numbers, rank, BatchTag.NUMBERS)


def obey(comm: Communicator, shard: VectorShard, what: WorkReport) -> None:
    """As the owner of a shard, do what the coordinator (rank 0) has told by `Coordinated`."""
    match what.kind:
        case ReportKind.BEGIN:
            shard.begin(what.evaluation, what.portion)
        case ReportKind.FINISH:
            shard.finish(what.evaluation)
        case ReportKind.DOTS:
            names = [_name(number) for number in _numbers(comm, what.portion)]
            parts = shard.dots(list(zip(names[::2], names[1::2], strict=True)))
            comm.send(torch.tensor(parts, dtype=torch.float64), 0, BatchTag.ANSWER)
        case ReportKind.COMBINE:
            numbers = _numbers(comm, what.portion)
            terms = {_name(number): factor for number, factor in zip(numbers[::2], numbers[1::2], strict=True)}
            shard.combine(_name(what.vector), terms)


def _name(number: float) -> str:
    return _KNOWN[int(number)] if number < len(_KNOWN) else str(int(number))


def _numbers(comm: Communicator, count: int) -> list[float]:
    comm.recv(room := torch.empty(count, dtype=torch.float64), 0, BatchTag.NUMBERS)
    return room.tolist()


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
