"""`MLPRegressor`: a multilayer perceptron that predicts numbers."""

from typing import Any, Self, cast

import numpy as np
import torch
from sklearn.base import RegressorMixin
from torch import Tensor, nn

from anabranch.errors import UsageError
from anabranch.estimators.inputs import Matrix
from anabranch.estimators.mlp import Perceptron
from anabranch.estimators.parameters import check_left_alone, in_its_manner, rate_name
from anabranch.estimators.workers import Workers, workers_of
from anabranch.kernels import Array
from anabranch.utils.torch_modes import with_default_modes


class MLPRegressor(RegressorMixin, Perceptron):
    """A multilayer perceptron with linear outputs. Parameters and attributes are those of `MLPClassifier`.

    It learns standardised targets, so that their units do not matter: `loss_curve_` is half the mean squared error of
    these. `coefs_`, `intercepts_` and `predict` are in the targets' own units. Validation scores are R².

    Attributes:
        target_mean_: [outputs], of the first y that it was given.
        target_scale_: its standard deviation, likewise.
    """

    @with_default_modes
    def partial_fit(self, X: Matrix, y: Any, sample_weight: Any = None) -> Self:
        """Go on with one epoch over X and y, as `MLPClassifier` does."""
        first = not hasattr(self, "coefs_")
        with in_its_manner(self, rate_name(self)), workers_of(self) as workers:
            x, y = self._checked(X, y, reset=first)
            return self._one_epoch(x, self._targets(y, workers, warm=not first), sample_weight, workers, first=first)

    @with_default_modes
    def predict(self, X: Matrix) -> Array:
        """[n, n_features] to [n], or to [n, outputs] if there are several."""
        return self._logits(X).squeeze(1).double().numpy()

    def _targets(self, y: Any, workers: Workers, *, warm: bool) -> Tensor:
        check_left_alone(self, {"class_weight": "is for classifiers: give fit a sample_weight"})
        y = np.asarray(y, np.float64).reshape(len(y), -1)
        if not warm:
            own = [y.mean(0).tolist(), y.var(0).tolist()]
            means, variances = np.array(workers.everyones(own) if self.partitioned else [own]).swapaxes(0, 1)
            deviation = np.sqrt(variances.mean(0) + means.var(0))
            self.target_mean_, self.target_scale_ = means.mean(0), np.where(deviation > 0, deviation, 1.0)
            self.n_outputs_, self.out_activation_ = y.shape[1], "linear"
        elif y.shape[1] != self.n_outputs_:
            raise UsageError(f"y has {y.shape[1]} columns, but training began with {self.n_outputs_}: give as many.")
        return torch.from_numpy((y - self.target_mean_) / self.target_scale_)

    def _take(self, network: nn.Module, losses: list[float], epochs: int) -> Self:
        return super()._take(_rescaled(network, self.target_scale_, self.target_mean_), losses, epochs)

    def _rebuild_network(self) -> nn.Module:
        return _rescaled(super()._rebuild_network(), 1 / self.target_scale_, -self.target_mean_ / self.target_scale_)

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.target_tags.multi_output = True
        return tags


@torch.no_grad()
def _rescaled(network: nn.Module, scale: Array, shift: Array) -> nn.Module:
    """`network`, whose outputs are `scale` times what they were, plus `shift`."""
    top = cast(Any, network)[-1]
    top.weight.mul_(torch.tensor(scale)[:, None])
    top.bias.copy_(top.bias * torch.tensor(scale) + torch.tensor(shift))
    return network
