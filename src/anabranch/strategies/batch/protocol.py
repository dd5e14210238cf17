"""Configuration of distributed batch optimization, and the messages between its coordinator, servers and workers.

A batch is divided into portions, each of which is one unit of work for a worker. The coordinator and the shard servers
receive `WorkReport` headers, and the workers receive `WorkOrder` headers. Data that follows a header has its own tag.
"""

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
from anabranch.strategies.parameter_server.transport import NumericRecord
from anabranch.strategies.runtime.shard import Shard

_DEFAULT_PORTIONS = 128  # portions per batch if no portion size is set


@dataclass(frozen=True)
class BatchPlan:
    """Configuration of a distributed batch optimizer, such as L-BFGS.

    Attributes:
        servers: Number of server ranks. They are the first ranks, and rank 0 is the coordinator.
        rule: Optimizer settings for the warm start.
        warm_start: Length of the warm start, in epochs.
        sample: Fraction of the training set in each batch.
        portion: Number of examples per portion. None means 1/128 of the batch, but at least one minibatch.
        direction: Factory for the method that computes search directions.
        search: Factory for the line search.
        backups: Maximum number of additional workers that may compute an overdue portion.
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
        """The ranks that store shards of the optimizer's vectors.

        These are all servers except the coordinator, unless it is the only server.
        """
        return range(min(1, self.servers - 1), self.servers)

    def pieces(self, parameters: int) -> list[Piece]:
        """Split a vector of length `parameters` into one contiguous piece per shard server.

        Each piece's `owner` is the rank of its server.
        """
        pieces = contiguous(parameters, len(self.owners)).pieces
        return [Piece(piece.start, piece.stop, self.owners[piece.owner], 0, 0) for piece in pieces]

    def portions(self, shard: Shard, batch: int) -> list[Tensor]:
        """Split a large batch into chunks for the workers, and return the example indices of each chunk.

        The result is the same on every rank.
        `batch` is the index of the batch.
        """
        total = shard.total
        rows = (
            torch.arange(total)
            if self.sample == 1
            else sharding.sample_indices(total, self.sample, batch, 0, shard.seed)
        )
        default_size = max(shard.batch_size, math.ceil(len(rows) / _DEFAULT_PORTIONS))
        return list(torch.split(rows, self.portion or default_size))


@unique
class BatchTag(IntEnum):
    """Message tags used by distributed batch optimization."""

    REPORT = 120  # a `WorkReport` header, the only message that is received from any source
    GRADIENT = 121
    ORDER = 122
    NUMBERS = 123  # the operands of a command: the terms of a linear combination, or pairs of vector IDs
    ANSWER = 124
    WEIGHTS = 125
    ENDING = 126


class ReportKind(IntEnum):
    """Message types of a `WorkReport`, which is sent to the coordinator or to a shard server."""

    READY = 0  # worker to coordinator: request the next order
    FETCH = 1  # worker to server: request the server's slice of the current weights
    PUSH = 2  # worker to server: a slice of a portion's gradient follows
    RECEIVED = 3  # server to coordinator: a slice of a portion's gradient has arrived
    BEGIN = 4  # coordinator to server: start summing a new gradient
    FINISH = 5  # coordinator to server: divide the summed gradient by the number of examples
    DOTS = 6  # coordinator to server: compute dot products of the vector pairs that follow
    COMBINE = 7  # coordinator to server: compute a linear combination of the terms that follow
    GATHER_WEIGHTS = (
        8  # coordinator to server: gather the weights on all servers, at the end of an epoch or of the task
    )


@dataclass(frozen=True)
class WorkReport(NumericRecord):
    """The header of a message to the L-BFGS coordinator or to a shard server.

    The meaning of the fields depends on `kind`.

    Attributes:
        kind: A `ReportKind`.
        evaluation: One-based number of the loss evaluation. For FINISH, the number of examples in the batch.
        portion: Index of the portion in the batch. For BEGIN, the number of portions. For DOTS and COMBINE, the number
            of operands that follow.
        loss: Loss summed over the portion's examples. For READY, the worker's total waiting time in seconds.
        examples: Number of examples in the portion. For READY, the worker's total. For GATHER_WEIGHTS, SAVE, END or 0.
        vector: ID of the vector that receives a linear combination. For a portion, 1 if its loss is stochastic.
    """

    kind: int
    evaluation: int = 0
    portion: int = 0
    loss: float = 0.0
    examples: int = 0
    vector: int = 0


SAVE, END = 1, 2
"""Actions for the servers to take after gathering the weights: save a checkpoint, or end the task."""


class OrderKind(IntEnum):
    """The types of work that the L-BFGS coordinator can request from a worker."""

    COMPUTE = 0  # compute the gradient of a portion
    WARM_UP = 1  # train alone, and push the weights as if they were a gradient
    END = 2


@dataclass(frozen=True)
class WorkOrder(NumericRecord):
    """A message from the coordinator that assigns a worker its next piece of work.

    Attributes:
        kind: An `OrderKind`.
        evaluation: Number of the loss evaluation. When it changes, the worker fetches the weights again.
        portion: Index of the portion in the batch.
        batch: Index of the batch.
    """

    kind: int
    evaluation: int = 0
    portion: int = 0
    batch: int = 0
