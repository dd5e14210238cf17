"""The shards that a server holds, and the updates that it applies to them."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from anabranch.errors import UsageError, flag
from anabranch.optim import FlatOptimizer, Rule
from anabranch.strategies.parameter_server.partition import Piece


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


class ShardStore:
    """The shards of one owner: weights, versions, and what the update rule keeps of them.

    Args:
        pieces: the shards.
        weights: [P], all weights at the start; nothing else of them is kept.
        update: what a push does.
        optimizer: makes a rule's optimizer for the weights [n] of one shard.
    """

    def __init__(
        self,
        pieces: list[Piece],
        weights: Tensor,
        update: Update,
        optimizer: Callable[[Descend, Tensor], FlatOptimizer],
    ) -> None:
        self.memory = torch.cat([weights[p.start : p.stop] for p in pieces]) if pieces else weights[:0].clone()
        self.versions = [0] * len(pieces)
        self.staleness: Counter[int] = Counter()
        self._pieces, self._update = pieces, update
        self._parts = [self.memory[p.offset : p.offset + p.length] for p in pieces]
        self._rooms = [torch.empty_like(part) for part in self._parts]
        self._rules = [optimizer(update, part) for part in self._parts] if isinstance(update, Descend) else []

    def read(self, slot: int) -> Tensor:
        """A copy of a shard's weights."""
        return self._parts[slot].clone()

    def weights(self, slot: int) -> Tensor:
        """A shard's weights [n] themselves."""
        return self._parts[slot]

    def room(self, slot: int) -> Tensor:
        """Memory for what is pushed to a shard, until the next push."""
        return self._rooms[slot]

    def apply(self, slot: int, x: Tensor, base: int) -> None:
        """Do to a shard what a push of `x`, computed from its version `base`, does."""
        match self._update:
            case Descend():
                self._rules[slot].step(x)
            case Add():
                self._parts[slot].add_(x)
            case Put():
                self._parts[slot].copy_(x)
        self.staleness[self.versions[slot] - base] += 1
        self.versions[slot] += 1
