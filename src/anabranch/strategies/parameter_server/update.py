"""What the owner of a shard does with what is pushed to it."""

from dataclasses import dataclass, replace

import torch

from anabranch.errors import UsageError, flag
from anabranch.optim import FlatOptimizer, Rule


@dataclass(frozen=True)
class Descend:
    """Pushes are gradients, raw and summed; the server owns the update rule and its rate (Dean et al. 2012)."""

    rule: Rule

    def __post_init__(self) -> None:
        if self.rule.decay != "all":
            raise UsageError(
                f"{flag('decay')} {self.rule.decay} is for workers that update weights of their own, and here they "
                f"push gradients: leave it out, or use {flag('strategy')} easgd."
            )

    @property
    def owner_rule(self) -> Rule:
        """Of the server: workers have clipped what they push, and to the norm of a shard there is no bound."""
        return replace(self.rule, clip_norm=None)


@dataclass(frozen=True)
class Add:
    """Pushes are differences, which are added: w ← w + x."""


@dataclass(frozen=True)
class Put:
    """Pushes are weights, which overwrite those of the server: w ← x. What others have pushed meanwhile is lost."""


Update = Descend | Add | Put


class RateSchedule:
    """The learning rate of a rule as its schedule has it, for those who apply the rule themselves."""

    def __init__(self, rule: Rule) -> None:
        self._optimizer = FlatOptimizer(rule, torch.zeros(0))

    def at(self, epoch: int) -> float:
        """In `epoch` (counted from 0), which never falls."""
        self._optimizer.advance(epoch)
        return self._optimizer.learning_rate

    @property
    def worth(self) -> float:
        """Of a gradient, where it has come to: see `FlatOptimizer`."""
        return self._optimizer.worth
