"""What the objectives of an RBM's parameters share: the gradient of the weights is one matrix product."""

from abc import abstractmethod
from collections.abc import Sequence
from typing import Protocol

import numpy as np
from torch import Tensor

from anabranch.errors import UsageError
from anabranch.kernels import Noise
from anabranch.models.rbm import RBM
from anabranch.objectives.base import FlatObjective, Precision
from anabranch.objectives.factors import SufficientFactors
from anabranch.objectives.layer import Layer, check_weight_cost
from anabranch.optim import FlatOptimizer
from anabranch.types import Batch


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
