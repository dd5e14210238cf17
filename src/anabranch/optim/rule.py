"""`Rule`, the settings of a named optimizer and its learning rate schedule."""

from dataclasses import dataclass

from torch import Tensor

from anabranch.optim.clipping import NormFunction
from anabranch.optim.flat import FlatOptimizer, Shapes
from anabranch.optim.settings import WEIGHT_DECAY, Decay, RuleName, RuleSettings, Schedule

__all__ = ["DEFAULT_RULE", "WEIGHT_DECAY", "Decay", "Rule", "RuleName", "Schedule"]


@dataclass(frozen=True)
class Rule(RuleSettings):
    """The settings of an optimizer and its learning rate schedule.

    Attributes:
        name: Optimizer from torch.optim: "sgd", "adagrad", "adam" or "adamw". Or "muon", which `fit` applies to the
            hidden matrices, with AdamW at the same learning rate for all other parameters.
        learning_rate: Base learning rate, which the warm-up and the schedule scale.
        momentum: Momentum of SGD. The other optimizers ignore it.
        early_momentum: Momentum of SGD in the first `early_epochs` epochs. Hinton's practical guide to training RBMs
            uses 0.5 for five epochs, and then 0.9.
        early_epochs: Number of epochs that use `early_momentum`.
        schedule: Learning rate schedule. "linear" and "cosine" decay to zero over `epochs` or `steps`, and then
            stay at zero. "wsd" (warm-up, stable, decay) is constant, and decays linearly in its last fifth.
        epochs: Length of the schedule in epochs, including the warm-up. The rate changes once per epoch.
        nesterov: Whether SGD uses Nesterov momentum, as defined by torch. Ignored if `momentum` is 0.
        beta_1: Decay rate of the first-moment estimate of Adam and AdamW (Kingma & Ba 2015).
        beta_2: Decay rate of the second-moment estimate of Adam and AdamW.
        epsilon: Term that Adam and AdamW add to the square root of the second moment.
        clip_norm: Maximum gradient norm. A larger gradient is scaled down in place before the update. Workers that push
            gradients to a server clip them before pushing.
        warm_up: Number of epochs in which the learning rate rises linearly, before the schedule starts.
        decay: Parameters that AdamW's weight decay applies to: "all", or "weights" (two or more dimensions).
        weight_decay: Decoupled weight decay of AdamW (Loshchilov & Hutter 2019). Each step shrinks the parameters by
            this fraction times the learning rate.
        steps: Length of the schedule in updates, including the warm-up. The rate then changes after every update, as
            with the schedules of transformers, and `epochs` does not affect it.
        warm_up_steps: Number of updates in which the learning rate rises linearly from zero.
        muon_momentum: Momentum of the matrices that Muon updates.

    Raises:
        UsageError: If a setting is unknown or out of range.

    Example:
        Pass a rule to a strategy, as in `anabranch.Allreduce(rule)`, or build an optimizer from it:

        >>> import torch
        >>> from anabranch.optim import Rule
        >>> rule = Rule("sgd", learning_rate=0.5, schedule="linear", epochs=2)
        >>> weights = torch.ones(2)
        >>> optimizer = rule.build(weights)
        >>> optimizer.step(torch.tensor([1.0, -1.0]))
        >>> weights.tolist()
        [0.5, 1.5]
        >>> optimizer.advance(epoch=1)
        >>> optimizer.learning_rate
        0.25
    """

    def build(self, weights: Tensor, shapes: Shapes | None = None, length: NormFunction | None = None) -> FlatOptimizer:
        """Create an optimizer with these settings that updates `weights` in place.

        Args:
            weights: Flat parameter tensor [P].
            shapes: Shapes of the parameters in `weights`, if known.
            length: Function that computes the gradient norm for clipping, if this rank holds only a shard.

        Raises:
            UsageError: If `decay` is "weights" and `shapes` is None.
        """
        return FlatOptimizer(self, weights, shapes, length)


DEFAULT_RULE = Rule()
"""Plain SGD at a rate of 0.1."""
