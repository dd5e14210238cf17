"""What workers and servers say to each other where parameters are served.

Every request is one header; a push is followed by its weights, that of the first shard by the model's buffers, too, if
there are any. A server answers a fetch, and a farewell when all workers have ended, with a header and weights; and who
wants news, with a header alone.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum, unique
from typing import Self

import torch
from torch import Tensor

from anabranch.strategies.parameter_server.transport import Numbers, TaskStatus


@unique
class Tag(IntEnum):
    """What is on its way: two receives that are open together differ in it."""

    REQUEST = 100
    PAYLOAD = 101
    ANSWER = 102
    WEIGHTS = 103
    FINAL = 104
    BUFFERS = 105
    NEWS = 106
    DEAD = 107
    CUTS = 108
    DONE = 109
    COPY = 110
    ACCOUNT = 111
    GATHERED = 112
    UNSENT = 113


class Kind(IntEnum):
    """Of a request."""

    FETCH = 0
    PUSH = 1
    ROSTER = 2
    FAREWELL = 3
    REST = 4  # from the first server to the others: bring all shards together; `version` is the epoch
    NEWS = 5  # the header of an answer, without weights
    WAIT = 6  # the same, when the epoch has ended that `version` says: this worker has finished its pass
    SAVE = 7  # as REST, and write a checkpoint
    CLOSE = 8  # from the first server to the others: all workers have ended


@dataclass(frozen=True)
class RequestHeader(Numbers):
    """A request.

    Attributes:
        kind: of it.
        piece: the shard's number.
        version: of the shard that a push was computed from.
        examples: in a push; in a farewell those that the worker has left out.
        loss: summed over them.
        taken: examples that the worker has begun since the task began.
        stop: 128 and the number of a signal that the worker had, or 0.
        waiting: seconds in which it has stood still since its last push.
        cuts: of the factors in a push (`vectors.py`), which come before its weights; 0: it is a plain gradient.
    """

    kind: int
    piece: int = 0
    version: int = 0
    examples: int = 0
    loss: float = 0.0
    taken: int = 0
    stop: int = 0
    waiting: float = 0.0
    cuts: int = 0


@dataclass(frozen=True)
class Answer(Numbers):
    """To a fetch, or to who wants to have news.

    Attributes:
        version: of the shard; of nothing where none was asked for.
        examples: used by all workers since the task began.
        stop: whether to, and why.
        deaths: of workers.
    """

    version: int
    examples: int
    stop: int
    deaths: int

    @classmethod
    def telling(cls, status: TaskStatus, version: int) -> Self:
        """How the task stands."""
        return cls(version, status.examples, status.stop, status.deaths)

    @property
    def status(self) -> TaskStatus:
        """What it tells of the task."""
        return TaskStatus(self.examples, self.stop, self.deaths)


@dataclass(frozen=True)
class EpochAnswer(Answer):
    """Where a quorum ends epochs, of which the examples do not tell.

    Attributes:
        epoch: how many have ended.
    """

    epoch: int

    @classmethod
    def telling(cls, status: TaskStatus, version: int) -> Self:
        """How the task stands."""
        return cls(version, status.examples, status.stop, status.deaths, status.epoch)

    @property
    def status(self) -> TaskStatus:
        """What it tells of the task."""
        return TaskStatus(self.examples, self.stop, self.deaths, self.epoch)


@dataclass(frozen=True)
class Final(Numbers):
    """To a farewell: why the task has ended, and how many errors of epochs follow."""

    stop: int
    epochs: int


def packed(buffers: Sequence[Tensor]) -> Tensor:
    """A copy of them all [bytes], which stays as it is while the worker goes on."""
    return torch.cat([buffer.reshape(-1).view(torch.uint8) for buffer in buffers])


def unpack(memory: Tensor, buffers: Sequence[Tensor]) -> None:
    """Write into `buffers` what `packed` gave."""
    parts = memory.split_with_sizes([buffer.nbytes for buffer in buffers])
    for buffer, part in zip(buffers, parts, strict=True):
        buffer.copy_(part.clone().view(buffer.dtype).view(buffer.shape))  # where a part begins, an int64 need not
