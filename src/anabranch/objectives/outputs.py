"""What a network's outputs mean, the loss that goes with it, and the objective that computes it fastest."""

from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from anabranch.kernels.products import PLAIN, in_force
from anabranch.models.parallel.network import SplitNetwork
from anabranch.objectives.backprop import BackPropagation, Loss
from anabranch.objectives.base import Objective, Precision, Ready, Stream
from anabranch.objectives.convolutional import faster
from anabranch.objectives.factors import SufficientFactors
from anabranch.objectives.feedforward import FusedBackPropagation, SigmoidBackPropagation, fits, on_cpu, units_of
from anabranch.objectives.split import SplitBackPropagation
from anabranch.objectives.wrapped import Penalised, Wrapped
from anabranch.optim import FlatOptimizer
from anabranch.types import Batch

# Fused back-propagation for a user's stack of layers, which gives way to autograd once a layer is frozen.


class FusedUntilFrozen(Wrapped):
    """Two objectives on the weights of `network`. The `fused` one trains all layers, so it cannot skip frozen ones."""

    def __init__(self, fused: Objective, general: Objective, network: nn.Module) -> None:
        super().__init__(general)
        self._fused, self._parameters = fused, list(network.parameters())

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        return self._active.gradient(batch)

    def gradient_in_parts(self, batch: Batch, ready: Ready) -> tuple[float, Tensor]:
        return self._active.gradient_in_parts(batch, ready)

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        return self._active.gradient_and_factors(batch)

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:
        return self._active.descend(batch, optimizer, again=again)

    def start_epoch(self, seed: int) -> None:
        """Seed the noise of both objectives."""
        super().start_epoch(seed)
        self._fused.start_epoch(seed)

    def streams(self) -> Sequence[Stream]:
        """Return the random streams of both objectives."""
        return [*self._fused.streams(), *super().streams()]

    @property
    def _active(self) -> Objective:
        return self._fused if all(p.requires_grad for p in self._parameters) else self._objective


Outputs = Literal["softmax", "logistic", "linear"]
"""softmax: one class of all. logistic: each class for itself, as in Dziwulski's document, equation 2.8.
linear: numbers, of a regression."""


def logistic_loss(logits: Tensor, labels: Tensor) -> Tensor:
    """The cross-entropy of logistic units [batch, classes]: summed over classes, mean over m.

    The targets are one-hot `labels` [batch], or `labels` [batch, classes] of zeros and ones themselves.
    """
    target = (labels if labels.dim() > 1 else F.one_hot(labels, logits.shape[1])).to(logits.dtype)
    return F.binary_cross_entropy_with_logits(logits, target, reduction="sum") / len(logits)


def squared_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Half the mean squared error of [batch, outputs], as scikit-learn has it."""
    return F.mse_loss(outputs, targets) / 2


LOSSES: dict[Outputs, Loss] = {"softmax": F.cross_entropy, "logistic": logistic_loss, "linear": squared_loss}


def with_weights(labels: Tensor, weights: Tensor) -> Tensor:
    """`labels` [n] or [n, k] with a last column of `weights` [n], scaled to a mean of 1: so they travel together."""
    return torch.column_stack([labels.double(), weights / weights.mean()])


def weighted_loss(kind: Outputs, outputs: Tensor, weighted: Tensor) -> Tensor:
    """The mean of each example's loss times its weight, for labels `with_weights`."""
    labels, weights = weighted[:, :-1], weighted[:, -1]
    if kind == "linear":
        each = (outputs - labels).square().mean(1) / 2
    elif kind == "softmax":
        each = F.cross_entropy(outputs, labels[:, 0].long(), reduction="none")
    else:
        target = labels if labels.shape[1] > 1 else F.one_hot(labels[:, 0].long(), outputs.shape[1]).to(outputs.dtype)
        each = F.binary_cross_entropy_with_logits(outputs, target, reduction="none").sum(1)
    return (each * weights).mean()


def back_propagation(
    network: nn.Module,
    *,
    outputs: Outputs = "softmax",
    penalty: float = 0.0,
    precision: Precision = "float32",
    seed: int = 0,
    loss: Loss | None = None,
    freezable: bool = False,
) -> Objective:
    """The cross-entropy of `network`, by the fast objective if it can compute it, else by torch's differentiation.

    Args:
        network: [batch, inputs] to logits [batch, classes], or to what `loss` takes.
        outputs: what the logits are.
        penalty: λ of `Penalised`; none where it is 0.
        precision: of the arithmetic.
        seed: of the network's noise until the first `start_epoch`.
        loss: in place of the cross-entropy.
        freezable: whether a callback may freeze some of the network's parameters.
    """
    own = LOSSES[outputs] if loss is None else loss  # a module with a length may count as false
    if isinstance(network, SplitNetwork):
        objective: Objective = SplitBackPropagation(network, loss=own, precision=precision, seed=seed)
        return Penalised(objective, network, penalty, network.squares) if penalty else objective
    if loss is None and outputs == "softmax" and fits(network):
        objective = SigmoidBackPropagation(network, precision=precision, seed=seed)
    elif loss is None and outputs == "softmax" and _is_fused(network):
        objective = FusedBackPropagation(network, precision=precision, seed=seed)
    else:
        through = faster(network, precision)
        objective = BackPropagation(network, loss=own, precision=precision, seed=seed, through=through)
    if freezable and isinstance(objective, FusedBackPropagation):
        objective = FusedUntilFrozen(objective, BackPropagation(network, precision=precision, seed=seed), network)
    return Penalised(objective, network, penalty) if penalty else objective


def _is_fused(network: nn.Module) -> bool:
    """Not where a dropout was switched off by its mode, which fused passes do not heed."""
    one_mode = len({module.training for module in network.modules()}) == 1
    return in_force() != PLAIN and one_mode and units_of(network) is not None and on_cpu(network)
