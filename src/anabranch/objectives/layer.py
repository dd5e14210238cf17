"""A weight matrix with its biases, and the gradient code that the objectives of dense layers and RBMs share.

Both compute their activities with the matrix, and its gradient as one more product; so both need the matrix in the
type of the products, and can have the update of the weights done on the way.
"""

import math
from abc import abstractmethod
from collections.abc import Sequence
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from anabranch.errors import UsageError
from anabranch.kernels import Memory, Noise, momentum_step, momentum_step_after
from anabranch.kernels.products import Ways, in_force
from anabranch.models.rbm import RBM
from anabranch.objectives.base import FlatObjective, Precision
from anabranch.objectives.factors import SufficientFactors
from anabranch.optim import FlatOptimizer, Momentum
from anabranch.types import Batch


class Block:
    """A flat piece of memory [P] that holds a matrix and then biases.

    Attributes:
        weight: the matrix [out, in].
        biases: [P - out · in], for kernels.
        all: [P], for kernels.
    """

    def __init__(self, flat: Tensor, shape: torch.Size) -> None:
        self.weight = flat[: shape.numel()].view(shape)
        self.all, self.biases = Memory(flat).array, Memory(flat[shape.numel() :]).array


class Layer:
    """The weights of one layer, their gradient, and their update.

    Args:
        weights: [P], of which the layer's parameters are views.
        gradient: [P].
        shape: of the matrix [out, in].
        precision: bf16-mixed multiplies in bfloat16.

    Attributes:
        weights: the layer's own, in the type of `weights`.
        gradient: likewise.
        w: [out, in] as the products take it; up to date after `refresh` and after `descend`.
        number: makes kernels' scalars, for a Python float would turn their arithmetic into float64.
    """

    def __init__(self, weights: Tensor, gradient: Tensor, shape: torch.Size, precision: Precision) -> None:
        self.weights, self.gradient = Block(weights, shape), Block(gradient, shape)
        self._mixed = precision == "bf16-mixed"
        self.w = torch.empty_like(self.weights.weight, dtype=torch.bfloat16) if self._mixed else self.weights.weight
        self._w_t, self._ways = self.w.t(), Ways.named(in_force(), self.w.dtype)
        # The gradient as the product gives it.
        self._product = torch.empty_like(self.w) if self._mixed else self.gradient.weight
        self._product_array, self._w_array = Memory(self._product.view(-1)).array, Memory(self.w.view(-1)).array
        self._velocity: tuple[Tensor, Block] | None = None
        self.number = self.weights.all.dtype.type

    def refresh(self, *, unchanged: bool = False) -> None:
        """Take over the weights, unless they are `unchanged` since `descend`; and forget the biases' gradient."""
        if self._mixed and not unchanged:
            self.w.copy_(self.weights.weight)
        self.gradient.biases.fill(0)

    def up(self, below: Tensor, out: Tensor) -> None:
        """What units [rows, in] give those above [rows, out], without biases."""
        self._ways.up(below, self._w_t, out)

    def down(self, above: Tensor, out: Tensor) -> None:
        """What units [rows, out] give those below [rows, in]."""
        self._ways.down(above, self.w, out)

    def differentiate(self, above_t: Tensor, below: Tensor, scale: float = 1.0) -> None:
        """The matrix's gradient, scale · above_t [out, rows] × below [rows, in]."""
        self._ways.across(above_t, below, self._product)
        if self._mixed:
            self.gradient.weight.copy_(self._product)
        if scale != 1:
            self.gradient.weight.mul_(scale)

    def descend(
        self,
        above_t: Tensor,
        below: Tensor,
        sgd: Momentum,
        velocity: Tensor,
        *,
        scale: float = 1.0,
        cost: float = 0.0,
    ) -> None:
        """An SGD step with the gradient as in `differentiate`, the biases' own, and an L2 `cost` on the matrix alone.

        In the weights' own type the product is summed into `velocity` [P] itself.
        """
        if self._velocity is None or self._velocity[0] is not velocity:
            self._velocity = velocity, Block(velocity, self.w.shape)
        w, v, g_biases = self.weights, self._velocity[1], self.gradient.biases
        rate, momentum, penalty = self.number(sgd.learning_rate), self.number(sgd.coefficient), self.number(cost)
        if self._mixed:
            self._ways.across(above_t, below, self._product)
            product, factor = self._product_array, self.number(scale)
            momentum_step(w.all, v.all, product, factor, g_biases, self._w_array, rate, momentum, penalty)
        else:
            self._ways.across(above_t if scale == 1 else scale * above_t, below, v.weight, sgd.coefficient)
            momentum_step_after(w.all, v.all, v.weight.numel(), g_biases, rate, momentum, penalty)


def check_weight_cost(weight_cost: float) -> None:
    """Refuse an L2 cost that is none."""
    if not (math.isfinite(weight_cost) and weight_cost >= 0):
        raise UsageError(f"the weight cost must be 0 or more, not {weight_cost}: try 0.0002.")


class Factors(Protocol):
    """What the gradient of the weights is made of: scale · h_t [hidden, rows] × v [rows, visible]."""

    h_t: Tensor
    v: Tensor
    scale: float


class RBMObjective(FlatObjective[Noise]):
    """A loss whose parameters are those of an RBM, of which a subclass finds the factors of the weights' gradient."""

    def __init__(self, rbm: RBM, *, weight_cost: float, precision: Precision, seed: int) -> None:
        check_weight_cost(weight_cost)
        if rbm.units not in ("bernoulli", "gaussian"):
            raise UsageError(f"{rbm.units} units are trained by MaximumLikelihood: use that objective.")
        super().__init__(rbm, Noise(seed))
        self._weight_cost, self._linear = weight_cost, rbm.units == "gaussian"
        self._layer = Layer(self._weights, self._gradient, rbm.weight.shape, precision)
        self._complete, self._hidden_noise = rbm.complete, self._noise.of_units(rbm.place)
        self._a, self._b = np.split(self._layer.weights.biases, [rbm.visible])
        self._g_a, self._g_b = np.split(self._layer.gradient.biases, [rbm.visible])

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """The mean loss over the batch, and its gradient [P]; the weight cost is in the gradient alone."""
        loss, gradient, _ = self.gradient_and_factors(batch)
        return loss, gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """As `gradient`, with the units of both phases, or what takes their place."""
        loss, factors = self._factors(batch)
        self._layer.differentiate(factors.h_t, factors.v, factors.scale)
        if self._weight_cost:
            self._layer.gradient.weight.add_(self._layer.weights.weight, alpha=self._weight_cost)
        own = SufficientFactors(0, factors.h_t.t(), factors.v, factors.scale, self._weight_cost)
        return loss, self._gradient, [own]

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:
        """One local step; under SGD the update is part of it."""
        sgd = optimizer.momentum
        if sgd is None:
            return super().descend(batch, optimizer)
        loss, factors = self._factors(batch, again=again)
        self._layer.descend(factors.h_t, factors.v, sgd, sgd.velocity, scale=factors.scale, cost=self._weight_cost)
        return loss

    def _down(self, hidden: Tensor, out: Tensor) -> None:
        """What the hidden units [rows, hidden] give the visible ones [rows, visible]."""
        self._layer.down(hidden, out)
        self._complete(out)

    @abstractmethod
    def _factors(self, batch: Batch, *, again: bool = False) -> tuple[float, Factors]:
        """The loss, and what the gradient of the weights is made of; that of the biases is written.

        Args:
            batch: as for `gradient`.
            again: as for `descend`.
        """
