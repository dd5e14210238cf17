"""ADMM training of one stage (a block of consecutive layers) of a network that is split across ranks.

A stage is also called a part.

Adjacent parts each hold a copy of the activations at their boundary: x is the input of the upper part, and y is the
output of the lower part. For each example, a Lagrange multiplier and a penalty couple them:

    λᵀ (x − y) + β/2 ‖x − y‖²

Groups of examples are pipelined through the parts from the top down, so that all parts work concurrently and still
have their neighbors' latest copies. With three parts and four groups:

    turn             0 1 2 3   4 5 6 7
    part 2, on top   0 1 2 3   0 1 2 3
    part 1           . 0 1 2   3 0 1 2
    part 0           . . 0 1   2 3 0 1
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import sqrt
from typing import NamedTuple

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.objectives.base import OutputLoss
from anabranch.optim import FlatOptimizer
from anabranch.strategies.runtime.task import Task

_MIN_STEP = 1e-4
"""Minimum step size of the copies, so that they can move even when they are all 0, as with inactive units."""


class Visit(NamedTuple):
    """A unit of work in the ADMM pipeline, identified by an ADMM round and a group of examples."""

    round: int
    group: int

    def rows(self, examples: int, groups: int) -> Tensor:
        """Return the indices of the examples in this group, which holds one of every `groups` examples of the shard."""
        return torch.arange(self.group, examples, groups)


def count_turns(groups: int, parts: int) -> int:
    """Return the number of pipeline steps per ADMM round.

    In one round, the last stage processes every group of examples once.
    """
    return max(groups, parts)


def get_visit(turn: int, part: int, groups: int, parts: int) -> Visit | None:
    """Return the ADMM round and group of examples for network stage `part` in pipeline step `turn`.

    The result is None if the stage is idle.
    """
    current = Visit(*divmod(turn - (parts - 1 - part), count_turns(groups, parts)))
    return current if current.round >= 0 and current.group < groups else None


class Tie:
    """The ADMM variables at the boundary between two network stages: activation copies and Lagrange multipliers.

    They cover all examples of a worker.
    Each of the two stages stores its own instance.

    Args:
        examples: Number of examples.
        shape: Shape of one example's activations.
        like: Tensor with the dtype and device of the copies.
        upper: Whether this is the side of the upper part, which receives the lower part's output.

    Attributes:
        x: Input of the upper part, [examples, …].
        y: Output of the lower part, [examples, …]. Empty on the lower side.
        multiplier: Lagrange multiplier λ, [examples, …].
    """

    def __init__(self, examples: int, shape: tuple[int, ...], like: Tensor, *, upper: bool) -> None:
        self.x, self.multiplier = like.new_zeros(examples, *shape), like.new_zeros(examples, *shape)
        self.y = like.new_zeros(examples if upper else 0, *shape)

    def tensors(self) -> dict[str, Tensor]:
        """Return the tensors to save in checkpoints, by name."""
        return {"x": self.x, "y": self.y, "multiplier": self.multiplier}

    def cost(self, rows: Tensor, penalty: float) -> OutputLoss:
        """Return the ADMM penalty as a loss function of a network stage's output activations.

        It pulls the lower stage's output towards the upper stage's input.

        For the examples `rows`, it is half the squared distance of the output from x + λ/β.

        This is the coupling term divided by β.
        """
        target = select_rows(self.x, rows).add(select_rows(self.multiplier, rows), alpha=1 / penalty)
        return lambda y: (y - target).square().sum() / (2 * len(target))

    def update_copy(self, rows: Tensor, x: Tensor, gradient: Tensor, penalty: float, stride: float) -> Tensor:
        """Return the copied input activations `x` of the examples `rows` after one proximal gradient step."""
        return proximal_step(
            x, gradient, select_rows(self.y, rows), select_rows(self.multiplier, rows), penalty, stride
        )

    def update_multiplier(self, rows: Tensor, y: Tensor, penalty: float) -> Tensor:
        """Update the Lagrange multipliers of the examples `rows`: λ ← λ + β (x − y).

        Returns the sums of (x − y)² and of x², as a tensor of shape [2].
        """
        x = select_rows(self.x, rows)
        difference = x - y
        assign_rows(self.multiplier, rows, select_rows(self.multiplier, rows) + penalty * difference)
        return torch.stack([difference.square().sum(dtype=torch.float64), x.square().sum(dtype=torch.float64)])


def select_rows(copies: Tensor, rows: Tensor) -> Tensor:
    """Return `copies[rows]`. The indices may be on the CPU."""
    return copies.index_select(0, rows.to(copies.device))


def assign_rows(copies: Tensor, rows: Tensor, values: Tensor) -> None:
    """Set `copies[rows]` to `values`. The indices may be on the CPU."""
    copies.index_copy_(0, rows.to(copies.device), values)


def estimate_copy_bytes(layers: Sequence[int], examples: int, size: int) -> int:
    """Return the bytes of ADMM activation copies on the network stage that needs the most memory.

    `layers` holds the number of units at each boundary, and `size` is the number of bytes per element.
    """
    around = pairwise((0, *layers, 0))
    return max(3 * below + 2 * above for below, above in around) * examples * size


def proximal_step(x: Tensor, gradient: Tensor, y: Tensor, multiplier: Tensor, penalty: float, stride: float) -> Tensor:
    """Return the activation copy `x` after one proximal gradient step on the ADMM objective.

    The result z minimizes gᵀ z + τ/2 ‖z − x‖² + λᵀ z + β/2 ‖z − y‖², with the loss linearized around x.

    τ is chosen so that, without λ and β, the RMS of the step would be `stride` times the RMS of x.
    """
    size = x.square().mean().sqrt() * stride
    tau = gradient.square().mean().sqrt() / size.clamp_min(_MIN_STEP)
    return (tau * x + penalty * y - multiplier - gradient) / (tau + penalty)


_GROUPS = 4  # per part
_UP, _DOWN = 7401, 7402
DISTANCE = "distance of copies"


@dataclass(frozen=True)
class PenaltySchedule:
    """The schedule of the ADMM penalty β, which grows geometrically up to a cap.

    Attributes:
        first: Penalty in the first round.
        growth: Factor by which the penalty grows each round.
        cap: Upper limit of the penalty.
    """

    first: float
    growth: float
    cap: float

    def __call__(self, round: int) -> float:
        """Return the penalty β for the zero-based `round`."""
        beta = self.first
        for _ in range(round if self.growth > 1 else 0):
            beta = min(beta * self.growth, self.cap)
        return beta


class TiedPart:
    """One rank's stage of a network in ADMM training, with its copies of the input and output activations.

    Args:
        task: Task whose objective is this part.
        part_comm: Communicator of the ranks that hold the same part.
        optimizer: Optimizer of the part's weights.
        schedule: Schedule of the penalty.
        steps: Updates per minibatch of the input copies and of the weights that use them.
        stride: Step size of the copies, relative to their magnitude.
        groups: Number of groups of examples. None chooses it from the number of parts.
    """

    def __init__(
        self,
        task: Task,
        part_comm: Communicator,
        optimizer: FlatOptimizer,
        schedule: PenaltySchedule,
        steps: int,
        stride: float,
        groups: int | None,
    ) -> None:
        self._shard, self._objective, self._optimizer = task.shard, task.objective, optimizer
        self._part_comm, self._schedule, self._steps, self._stride = part_comm, schedule, steps, stride
        self._part = task.objective.part()
        self._replica, self._number = self._part.comm, self._part.number
        self._parts = self._part.count
        default_groups = _GROUPS * self._parts if self._replica else 1
        self._groups = min(groups or default_groups, task.shard.steps)
        like, examples = task.objective.weights, len(task.shard)
        input_shape, output_shape = self._part.shapes
        self._below = Tie(examples, input_shape, like, upper=True) if self._number else None
        self._above = Tie(examples, output_shape, like, upper=False) if self._number < self._parts - 1 else None
        self._output = like  # the output sent to the part above in this turn
        self._squared_sums = like.new_zeros(2, dtype=torch.float64)  # sums of (x - y)² and of x²
        for name, tie in (("below", self._below), ("above", self._above)):
            for key, tensor in (tie or Tie(0, (), like, upper=False)).tensors().items():
                task.keep(f"{name}.{key}", tensor)
        if not task.epoch:
            self._init_copies()

    def turns(self, epoch: int) -> range:
        """Return the indices of the pipeline steps in `epoch`, counted from the start of training."""
        per_epoch = count_turns(self._groups, self._parts)
        return range(epoch * per_epoch, (epoch + 1) * per_epoch)

    def train_turn(self, turn: int) -> list[float]:
        """Train this network stage for pipeline step `turn`, and return the loss of each minibatch.

        This updates the weights and the copies of the input activations.
        """
        current = get_visit(turn, self._number, self._groups, self._parts)
        if current is None:
            return []
        beta = self._schedule(current.round)
        return [
            self._train_minibatch(rows, beta) for rows in self._shard.group(current.round, current.group, self._groups)
        ]

    def exchange(self, turn: int) -> None:
        """Exchange activations with the previous and the next stage of the network.

        Updated input copies go to the previous stage, and the outputs for the next pipeline step go to the next.
        """
        below, above, replica, sent = self._below, self._above, self._replica, []
        if replica and below and (rows := self._rows(turn, self._number)) is not None:
            sent.append(replica.isend(select_rows(below.x, rows), self._number - 1, _DOWN))
        if replica and above and (rows := self._rows(turn + 1, self._number + 1)) is not None:
            self._output = self._forward(rows)
            sent.append(replica.isend(self._output, self._number + 1, _UP))
        if replica and below and (rows := self._rows(turn + 1, self._number)) is not None:
            replica.recv(buffer := select_rows(below.y, rows), self._number - 1, _UP)
            assign_rows(below.y, rows, buffer)
        if replica and above and (rows := self._rows(turn, self._number + 1)) is not None:
            replica.recv(buffer := select_rows(above.x, rows), self._number + 1, _DOWN)
            assign_rows(above.x, rows, buffer)
        for request in sent:
            request.wait()

    def update_multipliers(self, turn: int) -> None:
        """Update the ADMM Lagrange multipliers in preparation for the pipeline step after `turn`.

        Both boundaries of the stage are updated.
        Only the examples that start a new ADMM round in that step are affected.
        """
        for tie, upper in ((self._below, self._number), (self._above, self._number + 1)):
            upcoming = get_visit(turn + 1, upper, self._groups, self._parts) if tie else None
            if tie and upcoming and upcoming.round:
                rows = upcoming.rows(len(self._shard), self._groups)
                y = select_rows(tie.y, rows) if tie is self._below else self._output
                self._squared_sums += tie.update_multiplier(rows, y, self._schedule(upcoming.round - 1))

    def broadcast_losses(self, turn: int, losses: list[float]) -> list[tuple[float, int]]:
        """Broadcast the last stage's losses to all stages, and return (loss, example count) for each minibatch."""
        top = get_visit(turn, self._parts - 1, self._groups, self._parts)
        if top is None:
            return []
        sizes = [len(rows) for rows in self._shard.group(top.round, top.group, self._groups)]
        is_top = self._number == self._parts - 1
        top_losses = torch.tensor(losses if is_top else [0.0] * len(sizes), dtype=torch.float64)
        if self._replica:
            self._replica.broadcast(top_losses, root=self._parts - 1)
        return list(zip(top_losses.tolist(), sizes, strict=True))

    def collect_metrics(self) -> dict[str, float]:
        """Return this epoch's mismatch between the activations of adjacent network stages, as a named metric.

        The metric is the relative distance between x and y.
        The call resets the metric.
        """
        if not self._replica:
            return {}
        self._replica.allreduce(self._squared_sums)
        self._part_comm.allreduce(self._squared_sums)
        if self._squared_sums.is_meta:
            return {}
        distance, size = self._squared_sums.tolist()
        self._squared_sums.zero_()
        return {DISTANCE: sqrt(distance / size)} if size else {}

    def _init_copies(self) -> None:
        """Initialize the activation copies between network stages with a forward pass using the initial weights."""
        if self._replica and self._below:
            self._replica.recv(self._below.y, self._number - 1, _UP)
            self._below.x.copy_(self._below.y)
        if self._replica and self._above:
            for rows in torch.split(torch.arange(len(self._shard)), self._shard.batch_size):
                assign_rows(self._above.x, rows, self._forward(rows))
            self._replica.send(self._above.x, self._number + 1, _UP)

    def _train_minibatch(self, rows: Tensor, beta: float) -> float:
        """Train this stage on the examples `rows`, and return the loss before the update.

        Both the weights and the copies of the input activations are updated.
        """
        batch = self._shard.batch_at(rows)
        x = select_rows(self._below.y, rows) if self._below else batch.x
        cost = self._above.cost(rows, beta) if self._above else None
        scale = beta if self._above else 1.0  # `Tie.cost` is divided by β so that β does not change the learning rate
        losses = []
        for _ in range(self._steps if self._below else 1):
            loss, weight_grad, input_grad = self._part.gradient(x, cost, batch.y)
            if self._part_comm.size > 1:
                self._part_comm.allreduce(weight_grad, op="mean")
            self._optimizer.step(weight_grad)
            if self._below and input_grad is not None:
                x = self._below.update_copy(rows, x, input_grad * (len(rows) * scale), beta, self._stride)
                self._objective.applied(x.numel())
            losses.append(loss)
        if self._below:
            assign_rows(self._below.x, rows, x)
        return losses[0]

    def _forward(self, rows: Tensor) -> Tensor:
        return self._part.outputs(select_rows(self._below.x, rows) if self._below else self._shard.batch_at(rows).x)

    def _rows(self, turn: int, part: int) -> Tensor | None:
        """Return the indices of the examples that stage `part` processes in pipeline step `turn`, or None if idle."""
        current = get_visit(turn, part, self._groups, self._parts)
        return current and current.rows(len(self._shard), self._groups)
