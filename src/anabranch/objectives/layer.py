"""Matmul, gradient and SGD code for one weight matrix, shared by the fast MLP and RBM objectives.

Both kinds of objective compute their activations with the matrix, and its gradient with one more matmul. Both therefore
need the matrix in the matmul dtype, and can fuse the weight update with the gradient computation.
"""

import math
from abc import abstractmethod
from collections.abc import Sequence
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from anabranch.errors import UsageError
from anabranch.kernels import Memory, Noise, finish_momentum_step, momentum_step
from anabranch.kernels.products import MatmulBackends, get_matmul_backend
from anabranch.models.rbm import RBM
from anabranch.objectives.base import FlatObjective, Precision
from anabranch.objectives.factors import SufficientFactors
from anabranch.optim import FlatOptimizer, Momentum
from anabranch.types import Batch


class Block:
    """One layer's weight matrix and biases, as views of a single flat tensor.

    Attributes:
        weight: Weight matrix [out, in].
        biases: Biases [P - out · in], as an array for the kernels.
        all: Whole tensor [P], as an array for the kernels.
    """

    def __init__(self, flat: Tensor, shape: torch.Size) -> None:
        self.weight = flat[: shape.numel()].view(shape)
        self.all, self.biases = Memory(flat).array, Memory(flat[shape.numel() :]).array


class Layer:
    """Weights and gradient of one fully connected layer, with its matmuls and SGD update.

    Args:
        weights: Flat tensor [P] of which the layer's parameters are views.
        gradient: Flat tensor [P] that receives the gradient.
        shape: Shape [out, in] of the weight matrix.
        precision: "bf16-mixed" runs the matmuls in bfloat16.

    Attributes:
        weights: Matrix and bias views of the flat weights.
        gradient: Matrix and bias views of the flat gradient.
        w: Weight matrix [out, in] in the matmul dtype. It is up to date after `refresh` and after `descend`.
        number: NumPy scalar type for kernel arguments. A Python float would promote their arithmetic to float64.
    """

    def __init__(self, weights: Tensor, gradient: Tensor, shape: torch.Size, precision: Precision) -> None:
        self.weights, self.gradient = Block(weights, shape), Block(gradient, shape)
        self._mixed = precision == "bf16-mixed"
        self.w = torch.empty_like(self.weights.weight, dtype=torch.bfloat16) if self._mixed else self.weights.weight
        self._w_t, self._ways = self.w.t(), MatmulBackends.named(get_matmul_backend(), self.w.dtype)
        # The matmul writes the weight gradient here, in the matmul dtype.
        self._product = torch.empty_like(self.w) if self._mixed else self.gradient.weight
        self._product_array, self._w_array = Memory(self._product.view(-1)).array, Memory(self.w.view(-1)).array
        self._velocity: tuple[Tensor, Block] | None = None
        self.number = self.weights.all.dtype.type

    def refresh(self, *, unchanged: bool = False) -> None:
        """Zero the bias gradients and refresh the bfloat16 copy of the weights, before a training step.

        The copy is skipped if the weights are `unchanged`.
        """
        if self._mixed and not unchanged:
            self.w.copy_(self.weights.weight)
        self.gradient.biases.fill(0)

    def up(self, below: Tensor, out: Tensor) -> None:
        """Compute the layer's forward matmul, `out = below @ weight.T`, without biases.

        `below` has shape [rows, in], and `out` has shape [rows, out].
        """
        self._ways.up(below, self._w_t, out)

    def down(self, above: Tensor, out: Tensor) -> None:
        """Compute the layer's backward matmul, `out = above @ weight`, without biases.

        `above` has shape [rows, out], and `out` has shape [rows, in].
        """
        self._ways.down(above, self.w, out)

    def differentiate(self, above_t: Tensor, below: Tensor, scale: float = 1.0) -> None:
        """Compute the weight gradient from the transposed output gradients `above_t` and the layer's inputs `below`.

        The gradient is `scale * above_t @ below`.

        `above_t` has shape [out, rows], and `below` has shape [rows, in].
        """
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
        """Take an SGD step on this layer, given its transposed output gradients `above_t` and its inputs `below`.

        The weight gradient is `scale * above_t @ below`.

        The biases are updated with their stored gradients.

        The L2 penalty `cost` applies only to the weight matrix. Without mixed precision, the matmul accumulates
        directly into `velocity` [P].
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
            finish_momentum_step(w.all, v.all, v.weight.numel(), g_biases, rate, momentum, penalty)


def check_weight_cost(weight_cost: float) -> None:
    """Raise a `UsageError` if the L2 penalty coefficient is negative or not finite."""
    if not (math.isfinite(weight_cost) and weight_cost >= 0):
        raise UsageError(f"The weight cost (L2 penalty) must be finite and 0 or more, not {weight_cost}. Try 0.0002.")


class Factors(Protocol):
    """Hidden and visible activations whose product, `scale * h_t @ v`, is an RBM's weight gradient.

    `h_t` has shape [hidden, rows], and `v` has shape [rows, visible].
    """

    h_t: Tensor
    v: Tensor
    scale: float


class RBMObjective(FlatObjective[Noise]):
    """Base class for objectives that train an RBM's parameters with fused CPU kernels.

    Subclasses compute the two matrices whose product is the weight gradient.
    """

    def __init__(self, rbm: RBM, *, weight_cost: float, precision: Precision, seed: int) -> None:
        check_weight_cost(weight_cost)
        if rbm.units not in ("bernoulli", "gaussian"):
            raise UsageError(
                f"{type(self).__name__} does not support {rbm.units!r} visible units. "
                "Use the MaximumLikelihood objective instead."
            )
        super().__init__(rbm, Noise(seed))
        self._weight_cost, self._linear = weight_cost, rbm.units == "gaussian"
        self._layer = Layer(self._weights, self._gradient, rbm.weight.shape, precision)
        self._complete, self._hidden_noise = rbm.reduce_visible_input, self._noise.get_shard_state(rbm.place)
        self._a, self._b = np.split(self._layer.weights.biases, [rbm.visible])
        self._g_a, self._g_b = np.split(self._layer.gradient.biases, [rbm.visible])

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the mean loss over the batch and its flat gradient of shape [P].

        The L2 penalty is included in the gradient but not in the loss.
        """
        loss, gradient, _ = self.gradient_and_factors(batch)
        return loss, gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """Return the loss, the gradient, and the hidden and visible matrices whose product is the weight gradient."""
        loss, factors = self._factors(batch)
        self._layer.differentiate(factors.h_t, factors.v, factors.scale)
        if self._weight_cost:
            self._layer.gradient.weight.add_(self._layer.weights.weight, alpha=self._weight_cost)
        sufficient_factors = SufficientFactors(0, factors.h_t.t(), factors.v, factors.scale, self._weight_cost)
        return loss, self._gradient, [sufficient_factors]

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:
        """Take one optimizer step and return the loss. An SGD update is fused with the gradient computation."""
        sgd = optimizer.momentum
        if sgd is None:
            return super().descend(batch, optimizer)
        loss, factors = self._factors(batch, again=again)
        self._layer.descend(factors.h_t, factors.v, sgd, sgd.velocity, scale=factors.scale, cost=self._weight_cost)
        return loss

    def _down(self, hidden: Tensor, out: Tensor) -> None:
        """Compute the visible pre-activations without biases, `out = hidden @ weight`.

        `hidden` has shape [rows, hidden].
        """
        self._layer.down(hidden, out)
        self._complete(out)

    @abstractmethod
    def _factors(self, batch: Batch, *, again: bool = False) -> tuple[float, Factors]:
        """Return the loss on `batch` and the sufficient factors, two matrices whose product is the weight gradient.

        The bias gradients are computed in place.

        `again` means that the weights are unchanged since the last `descend`.
        """
