"""A minimisation as data: what all its ranks must know alike."""

import math
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from anabranch.data import sharding
from anabranch.optim import Rule
from anabranch.optim.batch import Direction, Search
from anabranch.strategies.parameter_server.partition import Piece, contiguous
from anabranch.strategies.shard import Shard

_PORTIONS = 128  # of a batch, where nobody says how large one is


@dataclass(frozen=True)
class Minimisation:
    """How a cost is minimised.

    Attributes:
        servers: the first ranks, of which the very first coordinates.
        rule: of the warm start.
        warm_start: its length in epochs.
        sample: the part of all examples that is a batch.
        portion: examples of one; None: a 128th of the batch, but no fewer than a minibatch.
        direction: makes what finds directions.
        search: makes what goes along them.
        backups: the most copies of an overdue portion.
    """

    servers: int
    rule: Rule
    warm_start: float
    sample: float
    portion: int | None
    direction: Callable[[], Direction]
    search: Callable[[], Search]
    backups: int

    @property
    def owners(self) -> range:
        """The ranks that hold vectors: all servers but the coordinator, unless that is alone."""
        return range(min(1, self.servers - 1), self.servers)

    def pieces(self, parameters: int) -> list[Piece]:
        """Who holds which part; `owner` is a rank."""
        pieces = contiguous(parameters, len(self.owners)).pieces
        return [Piece(one.start, one.stop, self.owners[one.owner], 0, 0) for one in pieces]

    def portions(self, shard: Shard, batch: int) -> list[Tensor]:
        """The rows of each portion of the batch of this number, the same on every rank."""
        total = shard.total
        rows = torch.arange(total) if self.sample == 1 else sharding.drawn(total, self.sample, batch, 0, shard.seed)
        usual = max(shard.batch_size, math.ceil(len(rows) / _PORTIONS))
        return list(torch.split(rows, self.portion or usual))
