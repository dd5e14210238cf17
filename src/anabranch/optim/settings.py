"""The fields of a `Rule` and their checks, apart from the optimizer that is built from them."""

import math
from dataclasses import dataclass
from typing import Literal, get_args

from anabranch.errors import UsageError, flag, unknown_name

RuleName = Literal["sgd", "adagrad", "adam", "adamw", "muon"]
Schedule = Literal["constant", "linear", "cosine", "wsd"]
Decay = Literal["all", "weights"]
WEIGHT_DECAY = 0.01
"""The default weight decay of AdamW, the same as in torch."""
BETA_2 = 0.999
MUON_MOMENTUM = 0.95
ADAMS = ("adam", "adamw", "muon")
"""The optimizers that keep Adam's two moments. Muon does so for the parameters that it leaves to AdamW."""
DECAYING = ("adamw", "muon")
"""The optimizers with decoupled weight decay."""


@dataclass(frozen=True)
class RuleSettings:
    """The settings that optimizers and schedules read. `Rule` documents them."""

    name: RuleName = "sgd"
    learning_rate: float = 0.1
    momentum: float = 0.0
    early_momentum: float = 0.0
    early_epochs: int = 0
    schedule: Schedule = "constant"
    epochs: int | None = None
    nesterov: bool = False
    beta_1: float = 0.9
    beta_2: float = BETA_2
    epsilon: float = 1e-8
    clip_norm: float | None = None
    warm_up: int = 0
    decay: Decay = "all"
    weight_decay: float = WEIGHT_DECAY
    steps: int | None = None
    warm_up_steps: int = 0
    muon_momentum: float = MUON_MOMENTUM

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
        for value in (self.momentum, self.early_momentum, self.muon_momentum):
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
