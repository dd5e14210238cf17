"""`Rule`, the settings of a named optimizer and its learning rate schedule."""

import math
from dataclasses import dataclass
from typing import Literal, get_args

from torch import Tensor

from anabranch.errors import UsageError, flag, unknown_name
from anabranch.optim.clipping import NormFunction, clip, compute_total_norm, length_of_parts
from anabranch.optim.flat import AHEAD, FlatOptimizer, Momentum, Shapes

__all__ = ["DEFAULT_RULE", "WEIGHT_DECAY", "Decay", "Rule", "RuleName", "Schedule"]
__all__ += ["AHEAD", "FlatOptimizer", "Momentum", "NormFunction", "Shapes"]  # deprecated import path
__all__ += ["clip", "compute_total_norm", "length_of_parts"]  # deprecated import path

RuleName = Literal["sgd", "adagrad", "adam", "adamw"]
Schedule = Literal["constant", "linear", "cosine"]
Decay = Literal["all", "weights"]
WEIGHT_DECAY = 0.01
"""The default weight decay of AdamW, the same as in torch."""


@dataclass(frozen=True)
class Rule:
    """The settings of an optimizer and its learning rate schedule.

    Attributes:
        name: Optimizer from torch.optim: "sgd", "adagrad", "adam" or "adamw".
        learning_rate: Base learning rate, which the warm-up and the schedule scale.
        momentum: Momentum of SGD. The other optimizers ignore it.
        early_momentum: Momentum of SGD in the first `early_epochs` epochs. Hinton's practical guide to training RBMs
            uses 0.5 for five epochs, and then 0.9.
        early_epochs: Number of epochs that use `early_momentum`.
        schedule: Learning rate schedule. "linear" and "cosine" decay to zero over `epochs` or `steps`, and then
            stay at zero.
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

    name: RuleName = "sgd"
    learning_rate: float = 0.1
    momentum: float = 0.0
    early_momentum: float = 0.0
    early_epochs: int = 0
    schedule: Schedule = "constant"
    epochs: int | None = None
    nesterov: bool = False
    beta_1: float = 0.9
    beta_2: float = 0.999
    epsilon: float = 1e-8
    clip_norm: float | None = None
    warm_up: int = 0
    decay: Decay = "all"
    weight_decay: float = WEIGHT_DECAY
    steps: int | None = None
    warm_up_steps: int = 0

    def __post_init__(self) -> None:
        if self.name not in get_args(RuleName):
            raise unknown_name("optimizer", self.name, get_args(RuleName))
        if self.schedule not in get_args(Schedule):
            raise unknown_name("schedule", self.schedule, get_args(Schedule))
        if self.decay not in get_args(Decay):
            raise unknown_name("decay", self.decay, get_args(Decay))
        self._check_steps()
        if self.schedule != "constant" and self.epochs is None and self.steps is None:
            raise UsageError(f"The {self.schedule} schedule requires a number of epochs. Pass Rule(..., epochs=N).")
        if not (math.isfinite(self.learning_rate) and self.learning_rate > 0):
            raise UsageError(f"The learning rate must be a positive number, but got {self.learning_rate}.")
        for value in (self.momentum, self.early_momentum):
            if not 0 <= value < 1:
                raise UsageError(f"Momentum must be in [0, 1), but got {value}.")
        if not (0 <= self.beta_1 < 1 and 0 <= self.beta_2 < 1):
            raise UsageError(f"Adam's beta_1 and beta_2 must be in [0, 1), but got {self.beta_1} and {self.beta_2}.")
        if not (math.isfinite(self.epsilon) and self.epsilon > 0):
            raise UsageError(f"Adam's epsilon must be a positive number, but got {self.epsilon}.")
        if self.early_epochs < 0:
            raise UsageError(f"The number of early-momentum epochs must be 0 or more, but got {self.early_epochs}.")
        if not 0 <= self.weight_decay < math.inf:
            raise UsageError(
                f"Weight decay must be finite and 0 or more, but got {self.weight_decay}. Try {WEIGHT_DECAY}."
            )
        if self.clip_norm is not None and not (math.isfinite(self.clip_norm) and self.clip_norm > 0):
            raise UsageError(f"The gradient clipping norm must be a positive number, but got {self.clip_norm}. Try 1.")
        if self.warm_up < 0:
            raise UsageError(f"The number of warm-up epochs must be 0 or more, but got {self.warm_up}.")
        if self.epochs is not None and self.warm_up and self.warm_up >= self.epochs:
            raise UsageError(
                f"The warm-up of {self.warm_up} epochs must be shorter than the total of {self.epochs} epochs. "
                "Use a shorter warm-up."
            )

    def _check_steps(self) -> None:
        if self.steps is not None and self.steps < 1:
            raise UsageError(f"The length of the schedule must be 1 step or more, but got {self.steps}.")
        if self.warm_up_steps < 0:
            raise UsageError(f"The number of warm-up steps must be 0 or more, but got {self.warm_up_steps}.")
        if self.is_per_update and self.warm_up:
            raise UsageError(
                f"A warm-up in epochs ({flag('warm_up')}) cannot be combined with a schedule in steps. "
                f"Use {flag('warm_up_steps')} instead."
            )
        if self.warm_up_steps and self.steps is None and self.schedule != "constant":
            raise UsageError(
                f"The {self.schedule} schedule with a warm-up in steps requires a number of steps. "
                "Pass Rule(..., steps=N)."
            )
        if self.steps is not None and self.warm_up_steps > self.steps:
            raise UsageError(
                f"The warm-up of {self.warm_up_steps} steps is longer than the total of {self.steps} steps. "
                "Use a shorter warm-up."
            )

    @property
    def is_per_update(self) -> bool:
        """Whether the learning rate changes after every update, instead of once per epoch."""
        return bool(self.warm_up_steps) or (self.steps is not None and self.schedule != "constant")

    @property
    def is_plain(self) -> bool:
        """Whether the optimizer is SGD without momentum."""
        return self.name == "sgd" and not (self.momentum or self.early_momentum)

    @property
    def length(self) -> int:
        """The length of the learning rate schedule in epochs, at least 1."""
        return max(1, self.epochs or 1, self.warm_up)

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
