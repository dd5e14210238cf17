"""The shards that one server holds, and what a push does to them."""

from collections import Counter
from collections.abc import Callable

import torch
from torch import Tensor

from anabranch.optim import FlatOptimizer
from anabranch.strategies.parameter_server.partition import Piece
from anabranch.strategies.parameter_server.update import Add, Descend, Put, Update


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
