"""One rank's part of a network, between its ties to the parts below and above: what each turn does with it."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import sqrt
from typing import NamedTuple

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.objectives.base import Cost
from anabranch.optim import FlatOptimizer
from anabranch.strategies.task import Task

# Layers that two parts of a network share: each part has a copy, and a multiplier and a penalty pull them together.
#
# Between the copies x, with which the part above computes, and y, which the part below gives, stands for each example
#
#     λᵀ (x − y) + β/2 ‖x − y‖²
#
# Groups of examples go from part to part, from the top down, so that all parts work at once, and yet each has its
# neighbours' latest copies. With three parts and four groups:
#
#     turn             0 1 2 3   4 5 6 7
#     part 2, on top   0 1 2 3   0 1 2 3
#     part 1           . 0 1 2   3 0 1 2
#     part 0           . . 0 1   2 3 0 1


_LEAST = 1e-4
"""A move that copies may make which are all 0, as of units that nothing excites yet."""


class Visit(NamedTuple):
    """A group of examples, and how often it was with this part before."""

    round: int
    group: int

    def rows(self, examples: int, groups: int) -> Tensor:
        """The positions of its examples in a shard."""
        return torch.arange(self.group, examples, groups)


def turns(groups: int, parts: int) -> int:
    """In a round: all groups are with the top part once."""
    return max(groups, parts)


def visit(turn: int, part: int, groups: int, parts: int) -> Visit | None:
    """The group that is with `part` in this `turn`, counted since training began; None: it waits."""
    found = Visit(*divmod(turn - (parts - 1 - part), turns(groups, parts)))
    return found if found.round >= 0 and found.group < groups else None


class Tie:
    """A layer that two parts share, as one of them knows it, for all examples of its worker.

    Args:
        examples: how many.
        shape: of the layer.
        like: a tensor of the dtype and on the device of the copies.
        upper: whether it is the part above, which is told what the one below gives.

    Attributes:
        x: [examples, …] the copy of the part above.
        y: [examples, …] what the part below gives; nothing is kept there.
        multiplier: λ [examples, …].
    """

    def __init__(self, examples: int, shape: tuple[int, ...], like: Tensor, *, upper: bool) -> None:
        self.x, self.multiplier = like.new_zeros(examples, *shape), like.new_zeros(examples, *shape)
        self.y = like.new_zeros(examples if upper else 0, *shape)

    def tensors(self) -> dict[str, Tensor]:
        """By their names."""
        return {"x": self.x, "y": self.y, "multiplier": self.multiplier}

    def cost(self, rows: Tensor, penalty: float) -> Cost:
        """Of what the part below gives for some examples, divided by β: half the squared distance from x + λ/β."""
        target = taken(self.x, rows).add(taken(self.multiplier, rows), alpha=1 / penalty)
        return lambda y: (y - target).square().sum() / (2 * len(target))

    def nearer(self, rows: Tensor, x: Tensor, gradient: Tensor, penalty: float, stride: float) -> Tensor:
        """The next x of some examples: see `proximal`."""
        return proximal(x, gradient, taken(self.y, rows), taken(self.multiplier, rows), penalty, stride)

    def pull(self, rows: Tensor, y: Tensor, penalty: float) -> Tensor:
        """λ ← λ + β (x − y); the squares of the copies' distance, and of x, both summed [2]."""
        x = taken(self.x, rows)
        apart = x - y
        put(self.multiplier, rows, taken(self.multiplier, rows) + penalty * apart)
        return torch.stack([apart.square().sum(dtype=torch.float64), x.square().sum(dtype=torch.float64)])


def taken(copies: Tensor, rows: Tensor) -> Tensor:
    """Those of some examples, whose numbers may be on the CPU."""
    return copies.index_select(0, rows.to(copies.device))


def put(copies: Tensor, rows: Tensor, values: Tensor) -> None:
    """Have `values` in place of those of some examples."""
    copies.index_copy_(0, rows.to(copies.device), values)


def memory(layers: Sequence[int], examples: int, size: int) -> int:
    """Bytes of the part that keeps the most of layers with so many units each, whose numbers have this `size`."""
    around = pairwise((0, *layers, 0))
    return max(3 * below + 2 * above for below, above in around) * examples * size


def proximal(x: Tensor, gradient: Tensor, y: Tensor, multiplier: Tensor, penalty: float, stride: float) -> Tensor:
    """The z with the least  gᵀ z + τ/2 ‖z − x‖² + λᵀ z + β/2 ‖z − y‖²: what x costs is taken for linear around x.

    τ is such that without λ and β all x would move by `stride` of their size, as the root of mean squares has it.
    """
    size = x.square().mean().sqrt() * stride
    near = gradient.square().mean().sqrt() / size.clamp_min(_LEAST)
    return (near * x + penalty * y - multiplier - gradient) / (near + penalty)


_GROUPS = 4  # for each part
_UP, _DOWN = 7401, 7402
DISTANCE = "distance of copies"


@dataclass(frozen=True)
class Course:
    """What the penalty β is in each round.

    Attributes:
        first: in the first one.
        growth: times which it is the one before.
        cap: the most.
    """

    first: float
    growth: float
    cap: float

    def __call__(self, round: int) -> float:
        """β of a round, counted from 0."""
        beta = self.first
        for _ in range(round if self.growth > 1 else 0):
            beta = min(beta * self.growth, self.cap)
        return beta


class TiedPart:
    """A part of a network with its copies of the layers that it shares.

    Args:
        task: whose objective is the part.
        team: the ranks that have the same part.
        optimizer: of its weights.
        course: of the penalty.
        steps: for each minibatch, of the copies and of the weights that use them.
        stride: how far copies go in an update, as a part of their size.
        groups: of examples; None: as many as suit the parts.
    """

    def __init__(
        self,
        task: Task,
        team: Communicator,
        optimizer: FlatOptimizer,
        course: Course,
        steps: int,
        stride: float,
        groups: int | None,
    ) -> None:
        self._shard, self._objective, self._optimizer = task.shard, task.objective, optimizer
        self._team, self._course, self._steps, self._stride = team, course, steps, stride
        self._part = task.objective.part()
        self._replica, self._number = self._part.comm, self._part.number
        self._parts = self._part.count
        usual = _GROUPS * self._parts if self._replica else 1
        self._groups = min(groups or usual, task.shard.steps)
        like, examples = task.objective.weights, len(task.shard)
        takes, gives = self._part.shapes
        self._below = Tie(examples, takes, like, upper=True) if self._number else None
        self._above = Tie(examples, gives, like, upper=False) if self._number < self._parts - 1 else None
        self._given = like  # to the part above, in this turn
        self._apart = like.new_zeros(2, dtype=torch.float64)  # squares of the copies' distance, and of the copies
        for name, tie in (("below", self._below), ("above", self._above)):
            for key, tensor in (tie or Tie(0, (), like, upper=False)).tensors().items():
                task.keep(f"{name}.{key}", tensor)
        if not task.epoch:
            self._begin()

    def turns(self, epoch: int) -> range:
        """Those of an epoch, counted since training began."""
        each = turns(self._groups, self._parts)
        return range(epoch * each, (epoch + 1) * each)

    def improve(self, turn: int) -> list[float]:
        """Update the weights, and the copies of the examples that are here; the losses of the minibatches."""
        own = visit(turn, self._number, self._groups, self._parts)
        if own is None:
            return []
        beta = self._course(own.round)
        return [self._minibatch(rows, beta) for rows in self._shard.group(own.round, own.group, self._groups)]

    def exchange(self, turn: int) -> None:
        """Hand this turn's copies to the part below, and to the one above what is given for its next examples."""
        below, above, replica, sent = self._below, self._above, self._replica, []
        if replica and below and (rows := self._rows(turn, self._number)) is not None:
            sent.append(replica.isend(taken(below.x, rows), self._number - 1, _DOWN))
        if replica and above and (rows := self._rows(turn + 1, self._number + 1)) is not None:
            self._given = self._gives(rows)
            sent.append(replica.isend(self._given, self._number + 1, _UP))
        if replica and below and (rows := self._rows(turn + 1, self._number)) is not None:
            replica.recv(room := taken(below.y, rows), self._number - 1, _UP)
            put(below.y, rows, room)
        if replica and above and (rows := self._rows(turn, self._number + 1)) is not None:
            replica.recv(room := taken(above.x, rows), self._number + 1, _DOWN)
            put(above.x, rows, room)
        for request in sent:
            request.wait()

    def pull(self, turn: int) -> None:
        """Update the multipliers of the examples that go into another round, on both sides of each cut."""
        for tie, upper in ((self._below, self._number), (self._above, self._number + 1)):
            own = visit(turn + 1, upper, self._groups, self._parts) if tie else None
            if tie and own and own.round:
                rows = own.rows(len(self._shard), self._groups)
                y = taken(tie.y, rows) if tie is self._below else self._given
                self._apart += tie.pull(rows, y, self._course(own.round - 1))

    def told(self, turn: int, losses: list[float]) -> list[tuple[float, int]]:
        """For each minibatch of the top part its loss and its examples, on every part."""
        top = visit(turn, self._parts - 1, self._groups, self._parts)
        if top is None:
            return []
        sizes = [len(rows) for rows in self._shard.group(top.round, top.group, self._groups)]
        leads = self._number == self._parts - 1
        found = torch.tensor(losses if leads else [0.0] * len(sizes), dtype=torch.float64)
        if self._replica:
            self._replica.broadcast(found, root=self._parts - 1)
        return list(zip(found.tolist(), sizes, strict=True))

    def figures(self) -> dict[str, float]:
        """How far the copies were from each other in the epoch that ends, in comparison with their size."""
        if not self._replica:
            return {}
        self._replica.allreduce(self._apart)
        self._team.allreduce(self._apart)
        if self._apart.is_meta:
            return {}
        apart, size = self._apart.tolist()
        self._apart.zero_()
        return {DISTANCE: sqrt(apart / size)} if size else {}

    def _begin(self) -> None:
        """Give both copies of every layer what the first weights make of the examples."""
        if self._replica and self._below:
            self._replica.recv(self._below.y, self._number - 1, _UP)
            self._below.x.copy_(self._below.y)
        if self._replica and self._above:
            for rows in torch.split(torch.arange(len(self._shard)), self._shard.batch_size):
                put(self._above.x, rows, self._gives(rows))
            self._replica.send(self._above.x, self._number + 1, _UP)

    def _minibatch(self, rows: Tensor, beta: float) -> float:
        """Some updates with these examples; the loss before them."""
        batch = self._shard.taken(rows)
        x = taken(self._below.y, rows) if self._below else batch.x
        cost = self._above.cost(rows, beta) if self._above else None
        scale = beta if self._above else 1.0  # by which the tie's cost was divided, so that β changes no rate
        losses = []
        for _ in range(self._steps if self._below else 1):
            loss, to_weights, to_inputs = self._part.gradient(x, cost, batch.y)
            if self._team.size > 1:
                self._team.allreduce(to_weights, op="mean")
            self._optimizer.step(to_weights)
            if self._below and to_inputs is not None:
                x = self._below.nearer(rows, x, to_inputs * (len(rows) * scale), beta, self._stride)
                self._objective.applied(x.numel())
            losses.append(loss)
        if self._below:
            put(self._below.x, rows, x)
        return losses[0]

    def _gives(self, rows: Tensor) -> Tensor:
        return self._part.outputs(taken(self._below.x, rows) if self._below else self._shard.taken(rows).x)

    def _rows(self, turn: int, part: int) -> Tensor | None:
        """Positions of the examples that are with `part` in this turn."""
        found = visit(turn, part, self._groups, self._parts)
        return found and found.rows(len(self._shard), self._groups)
