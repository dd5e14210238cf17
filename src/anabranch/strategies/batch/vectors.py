"""A batch optimizer's vectors in shards, which do what a coordinator says: only scalars leave them."""

from collections.abc import Sequence

import torch
from torch import Tensor

from anabranch.comm.abilities import over_parts
from anabranch.comm.base import Communicator
from anabranch.optim.batch.directions import GRADIENT
from anabranch.optim.batch.minimiser import POINT
from anabranch.optim.batch.vectors import OneTensor, Terms
from anabranch.strategies.batch.messages import BatchTag, ReportKind, WorkReport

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
        """See `Vectors`."""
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
        """See `Vectors`."""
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
