"""The ways in which a parameter server applies workers' updates, and the storage of its weight shards."""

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
    """The server update mode in which workers push summed gradients, and the server runs the optimizer on them.

    `rule` holds the optimizer settings.

    The server owns the optimizer state and the learning rate, as in Dean et al. 2012.
    """

    rule: Rule

    def __post_init__(self) -> None:
        _check_schedule(self.rule)
        if self.rule.decay != "all":
            raise UsageError(
                f"{flag('decay')} {self.rule.decay} requires workers that update their own weights, but this strategy "
                f"pushes gradients to a server. Remove {flag('decay')}, or use a strategy whose workers run the "
                f"optimizer, such as {flag('strategy')} easgd."
            )

    @property
    def owner_rule(self) -> Rule:
        """The optimizer settings for the server: `rule` without gradient clipping.

        Workers clip the full gradient before pushing it, and the norm of a single shard is not limited.
        """
        return replace(self.rule, clip_norm=None)


@dataclass(frozen=True)
class Add:
    """The server update mode in which workers push weight deltas, and the server adds them: w ← w + x."""


@dataclass(frozen=True)
class Put:
    """The server update mode in which the pushed weights overwrite the server's weights: w ← x.

    Updates that other workers have pushed in the meantime are lost.
    """


Update = Descend | Add | Put


def _check_schedule(rule: Rule) -> None:
    if rule.is_per_update:
        raise UsageError(
            "A learning rate schedule in steps requires workers that step together, but this strategy uses a "
            "parameter server. Use a schedule in epochs, or a synchronous strategy such as allreduce."
        )


class RateSchedule:
    """The learning-rate schedule of an optimizer, for code that applies the update without an optimizer object."""

    def __init__(self, rule: Rule) -> None:
        _check_schedule(rule)
        self._optimizer = FlatOptimizer(rule, torch.zeros(0))

    def at(self, epoch: int) -> float:
        """Advance the schedule to the zero-based `epoch` and return its learning rate. `epoch` must never decrease."""
        self._optimizer.advance(epoch)
        return self._optimizer.learning_rate

    @property
    def step_scale(self) -> float:
        """The weight change per unit of gradient: the current learning rate for SGD, and 1 for other optimizers."""
        return self._optimizer.step_scale


class ShardStore:
    """The weights, versions and optimizer state of the shards that one server holds.

    Args:
        pieces: Locations of this server's shards.
        weights: Initial weights [P] of the full model. Only this server's shards are copied.
        update: Operation that applies a push to a shard.
        optimizer: Function that builds the optimizer for the weights [n] of one shard.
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
        self._shard_weights = [self.memory[p.offset : p.offset + p.length] for p in pieces]
        self._receive_buffers = [torch.empty_like(part) for part in self._shard_weights]
        self._optimizers = (
            [optimizer(update, part) for part in self._shard_weights] if isinstance(update, Descend) else []
        )

    def read(self, slot: int) -> Tensor:
        """Return a copy of the weights of this server's shard with the local index `slot`."""
        return self._shard_weights[slot].clone()

    def weights(self, slot: int) -> Tensor:
        """Return the weights of this server's shard with the local index `slot`, without copying them."""
        return self._shard_weights[slot]

    def get_receive_buffer(self, slot: int) -> Tensor:
        """Return the buffer that receives pushes to the shard in `slot`. The next push overwrites it."""
        return self._receive_buffers[slot]

    def apply(self, slot: int, x: Tensor, base: int) -> None:
        """Apply a worker's update `x` to this server's shard with index `slot`, and record the update's staleness.

        `base` is the shard version from which the update was computed.
        """
        match self._update:
            case Descend():
                self._optimizers[slot].step(x)
            case Add():
                self._shard_weights[slot].add_(x)
            case Put():
                self._shard_weights[slot].copy_(x)
        self.staleness[self.versions[slot] - base] += 1
        self.versions[slot] += 1
