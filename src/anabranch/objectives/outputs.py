"""Loss functions for each type of output layer, and selection of the fastest objective for a network."""

from collections.abc import Sequence
from functools import partial
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from anabranch.kernels.products import PLAIN, get_matmul_backend
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.shard_layout import ShardedNetwork
from anabranch.objectives.backprop import BackPropagation, Loss
from anabranch.objectives.base import GradientReadyCallback, Objective, Precision, RandomStream
from anabranch.objectives.convolutional import build_fast_forward
from anabranch.objectives.factors import SufficientFactors
from anabranch.objectives.feedforward import (
    FusedBackPropagation,
    SigmoidBackPropagation,
    find_fused_activation,
    is_on_cpu,
    is_sigmoid_mlp,
)
from anabranch.objectives.label_counts import LabelCounter
from anabranch.objectives.probabilities import FinalActivation, to_log_odds, to_log_probabilities
from anabranch.objectives.split import SplitBackPropagation
from anabranch.objectives.wrapped import Penalised, Wrapped
from anabranch.optim import FlatOptimizer
from anabranch.types import Batch


class FusedUntilFrozen(Wrapped):
    """Objective that uses fused kernels while all layers of `network` are trainable, and autograd otherwise.

    The `fused` objective always updates all layers, so the `general` one takes over once a layer is frozen.
    """

    def __init__(self, fused: FusedBackPropagation, general: BackPropagation, network: nn.Module) -> None:
        super().__init__(general)
        self._fused, self._general, self._parameters = fused, general, list(network.parameters())

    def writes_weights(self) -> bool | None:
        """Return whether computing a gradient changes the weights, or None if that is unknown."""
        return self._general.writes_weights()

    def use_buffers(self, weights: Tensor, gradient: Tensor) -> None:
        """Move both the fused and the autograd objective to `weights` and `gradient`."""
        self._general.use_buffers(weights, gradient)
        self._fused.use_buffers(weights, gradient)

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        return self._active.gradient(batch)

    def gradient_in_parts(self, batch: Batch, ready: GradientReadyCallback) -> tuple[float, Tensor]:
        return self._active.gradient_in_parts(batch, ready)

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        return self._active.gradient_and_factors(batch)

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:
        return self._active.descend(batch, optimizer, again=again)

    def start_epoch(self, seed: int) -> None:
        """Seed the RNGs of both the fused and the autograd objective."""
        super().start_epoch(seed)
        self._fused.start_epoch(seed)

    def streams(self) -> Sequence[RandomStream]:
        """Return the RNGs of both the fused and the autograd objective."""
        return [*self._fused.streams(), *super().streams()]

    @property
    def _active(self) -> Objective:
        return self._fused if all(p.requires_grad for p in self._parameters) else self._objective


Outputs = Literal["softmax", "logistic", "linear"]
"""Type of output layer.

"softmax" predicts exactly one class. "logistic" predicts each class independently, as in equation 2.8 of Dziwulski's
document. "linear" is for regression.
"""

OutputKind = Outputs | FinalActivation
"""The type of output layer that follows a network, or the one in which a user's module already ends."""


def logistic_loss(logits: Tensor, labels: Tensor) -> Tensor:
    """Return the binary cross-entropy of `logits`, summed over classes (axis 1) and averaged over the batch.

    `labels` holds either class indices [batch], which are one-hot encoded, or zeros and ones [batch, classes].
    """
    target = (labels if labels.dim() > 1 else F.one_hot(labels, logits.shape[1])).to(logits.dtype)
    return F.binary_cross_entropy_with_logits(logits, target, reduction="sum") / len(logits)


def squared_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return half the mean squared error of `outputs` of shape [batch, outputs], as in scikit-learn."""
    return F.mse_loss(outputs, targets) / 2


def _to_logits(outputs: Tensor, kind: OutputKind) -> tuple[Tensor, Outputs]:
    """Return `outputs` as they were before any final activation, and the type of output layer that they then need."""
    if kind == "final softmax":
        return to_log_probabilities(outputs, kind), "softmax"
    if kind == "final sigmoid":
        return to_log_odds(outputs, kind), "logistic"
    return outputs, kind


def _compute_loss_of_probabilities(activation: FinalActivation, outputs: Tensor, labels: Tensor) -> Tensor:
    logits, kind = _to_logits(outputs, activation)
    return LOSSES[kind](logits, labels)


LOSSES: dict[OutputKind, Loss] = {
    "softmax": F.cross_entropy,
    "logistic": logistic_loss,
    "linear": squared_loss,
    "final softmax": partial(_compute_loss_of_probabilities, "final softmax"),
    "final sigmoid": partial(_compute_loss_of_probabilities, "final sigmoid"),
}


def compute_probabilities(outputs: Tensor, kind: OutputKind) -> Tensor:
    """Convert a classifier's `outputs` [n, classes] to probabilities. Only "logistic" ones need not add up to 1."""
    if kind == "final softmax" or kind == "final sigmoid":
        outputs = to_log_probabilities(outputs, kind)
    return outputs.sigmoid() if kind == "logistic" else outputs.softmax(1)


def append_sample_weights(labels: Tensor, weights: Tensor) -> Tensor:
    """Append the sample `weights`, scaled to a mean of 1, as a last column to `labels` of shape [n] or [n, k].

    This keeps each weight with its label through shuffling and sharding.
    """
    return torch.column_stack([labels.double(), weights / weights.mean()])


def weighted_loss(kind: OutputKind, outputs: Tensor, weighted: Tensor) -> Tensor:
    """Return the mean loss of a batch with per-example sample weights.

    `weighted` holds the labels, with the sample weights appended as its last column.
    """
    labels, weights = weighted[:, :-1], weighted[:, -1]
    outputs, kind = _to_logits(outputs, kind)
    if kind == "linear":
        losses = (outputs - labels).square().mean(1) / 2
    elif kind == "softmax":
        losses = F.cross_entropy(outputs, labels[:, 0].long(), reduction="none")
    else:
        target = labels if labels.shape[1] > 1 else F.one_hot(labels[:, 0].long(), outputs.shape[1]).to(outputs.dtype)
        losses = F.binary_cross_entropy_with_logits(outputs, target, reduction="none").sum(1)
    return (losses * weights).mean()


def back_propagation(
    network: nn.Module,
    *,
    outputs: OutputKind = "softmax",
    penalty: float = 0.0,
    precision: Precision = "float32",
    seed: int = 0,
    loss: Loss | None = None,
    freezable: bool = False,
    counter: LabelCounter | None = None,
) -> Objective:
    """Return the fastest backpropagation objective for `network`: fused CPU kernels if possible, otherwise autograd.

    Args:
        network: Module that maps [batch, inputs] to logits [batch, classes], or to the outputs that `loss` expects.
        outputs: Type of output layer, which selects the default loss.
        penalty: Coefficient λ of the L2 penalty, see `Penalised`. 0 disables the penalty.
        precision: Floating-point precision of training.
        seed: Seed of the network's random numbers until the first `start_epoch`.
        loss: Loss function to use instead of the default for `outputs`.
        freezable: Whether a callback may freeze some of the network's parameters.
        counter: Rule that weights the microbatches of a pipeline by their labels.
    """
    loss_fn = LOSSES[outputs] if loss is None else loss  # A loss module that defines `__len__` may be falsy.
    if isinstance(network, SplitNetwork):
        objective: Objective = SplitBackPropagation(
            network, loss=loss_fn, precision=precision, seed=seed, counter=counter
        )
        return Penalised(objective, network, penalty, network.compute_squared_norm) if penalty else objective
    if isinstance(network, ShardedNetwork):
        from anabranch.objectives.fully_sharded import FullyShardedBackPropagation  # FSDP is slow to import.

        sharded = FullyShardedBackPropagation(network, loss=loss_fn, precision=precision, seed=seed, counter=counter)
        return Penalised(sharded, network, penalty, sharded.compute_squared_norm) if penalty else sharded
    if loss is None and outputs == "softmax" and is_sigmoid_mlp(network):
        objective = SigmoidBackPropagation(network, precision=precision, seed=seed)
    elif loss is None and outputs == "softmax" and _should_fuse(network):
        objective = FusedBackPropagation(network, precision=precision, seed=seed)
    else:
        forward = build_fast_forward(network, precision)
        draws = freezable or _may_draw(network, loss)
        objective = BackPropagation(network, loss=loss_fn, precision=precision, seed=seed, forward=forward, draws=draws)
    if freezable and isinstance(objective, FusedBackPropagation):
        objective = FusedUntilFrozen(objective, BackPropagation(network, precision=precision, seed=seed), network)
    return Penalised(objective, network, penalty) if penalty else objective


def _may_draw(network: nn.Module, loss: Loss | None) -> bool:
    """Return whether a step may draw random numbers. An MLP without dropout does not, under a built-in loss."""
    if loss is not None and getattr(loss, "func", None) is not weighted_loss:
        return True
    return find_fused_activation(network) is None or any(isinstance(layer, nn.Dropout) for layer in network.modules())


def _should_fuse(network: nn.Module) -> bool:
    """Return whether to train `network` with `FusedBackPropagation`.

    The fused kernels always apply dropout, so they are not used if only some submodules are in evaluation mode.
    """
    one_mode = len({module.training for module in network.modules()}) == 1
    return (
        get_matmul_backend() != PLAIN and one_mode and find_fused_activation(network) is not None and is_on_cpu(network)
    )
