"""The plan of a batch minimization, and the messages between its coordinator, shards and workers."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum, unique

import torch
from torch import Tensor

from anabranch.data import sharding
from anabranch.optim import Rule
from anabranch.optim.batch import Direction, Search
from anabranch.strategies.parameter_server.partition import Piece, contiguous
from anabranch.strategies.parameter_server.transport import Numbers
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


# What the coordinator, the shards and the workers of a batch optimizer say to each other.
#
# Reports go to the coordinator and to shards, orders from the coordinator to workers. What follows a header has a tag
# of its own.


@unique
class BatchTag(IntEnum):
    """What is on its way."""

    REPORT = 120  # to whom it concerns: the only message that is awaited from anybody
    GRADIENT = 121
    ORDER = 122
    NUMBERS = 123  # of an order: the terms of a combination, or pairs
    ANSWER = 124
    WEIGHTS = 125
    ENDING = 126


class ReportKind(IntEnum):
    """Of a report, or of an order to a shard."""

    READY = 0  # a worker, to the coordinator: what next?
    FETCH = 1  # a worker, to a shard: its part of the point
    PUSH = 2  # a worker, to a shard: a part of a portion's gradient follows
    LANDED = 3  # a shard, to the coordinator: it has a portion
    BEGIN = 4  # the coordinator, to a shard: a gradient of so many portions begins
    FINISH = 5  # likewise: the gradient is their sum, over so many examples
    DOTS = 6  # likewise: pairs follow
    COMBINE = 7  # likewise: terms follow
    BRING = 8  # likewise: let all servers bring their shards together, where epochs end or the task does


@dataclass(frozen=True)
class WorkReport(Numbers):
    """A report.

    Attributes:
        kind: of it.
        evaluation: of the cost, counted from 1; where one has FINISHed the number of its examples.
        portion: of the batch; or how many there are, where an evaluation BEGINs, or how many numbers follow.
        loss: summed over the portion's examples.
        examples: of the portion; where shards are brought together whether to SAVE, or whether it is the END.
        vector: which one a combination becomes; of a portion, 1 if its loss depends on random draws.
    """

    kind: int
    evaluation: int = 0
    portion: int = 0
    loss: float = 0.0
    examples: int = 0
    vector: int = 0


SAVE, END = 1, 2
"""What comes after shards were brought together."""


class OrderKind(IntEnum):
    """Of an order to a worker."""

    COMPUTE = 0  # the gradient of a portion
    WARM_UP = 1  # train alone, and push the weights as if they were a gradient
    END = 2


@dataclass(frozen=True)
class WorkOrder(Numbers):
    """What a worker is to do.

    Attributes:
        kind: of it.
        evaluation: of the cost, whose point is to be fetched when it is a new one.
        portion: of the batch.
        batch: its number.
    """

    kind: int
    evaluation: int = 0
    portion: int = 0
    batch: int = 0
