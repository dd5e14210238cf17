"""The messages between workers and parameter servers.

Every request starts with a `RequestHeader`. A push continues with its data and, for the first shard, with the model's
buffers if there are any. A server answers FETCH with a header and weights, and STATUS with a header alone. It answers
FINISH with a header and weights once all workers have finished.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum, unique
from typing import Self

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request
from anabranch.errors import PeerLost
from anabranch.strategies.parameter_server.transport import NumericRecord, TaskStatus


@unique
class Tag(IntEnum):
    """The tags that distinguish the kinds of messages between workers and parameter servers.

    Receives that can be pending at the same time have different tags.
    """

    REQUEST = 100
    PAYLOAD = 101
    ANSWER = 102
    WEIGHTS = 103
    FINAL = 104
    BUFFERS = 105
    STATUS = 106
    DEAD = 107
    PARALLELISMS = 108
    DONE = 109
    COPY = 110
    LEADER_STATE = 111
    GATHERED = 112
    UNSENT = 113


class Kind(IntEnum):
    """The type of a request to a parameter server."""

    FETCH = 0
    PUSH = 1
    ROSTER = 2  # ask which workers have failed
    FINISH = 3  # this worker has finished the task
    GATHER = 4  # from the first server to the others: gather all shards; `version` is the next epoch
    STATUS = 5  # ask for an answer header without weights
    WAIT = 6  # this worker has finished its pass: answer like STATUS when the epoch `version` has ended
    SAVE = 7  # like GATHER, and write a checkpoint
    CLOSE = 8  # from the first server to the others: all workers have finished


@dataclass(frozen=True)
class RequestHeader(NumericRecord):
    """The first message of every request to a parameter server.

    Attributes:
        kind: Type of the request, a `Kind`.
        piece: Index of the shard.
        version: Shard version from which a push was computed.
        examples: Number of examples in a push. In FINISH, the number that the worker has skipped.
        loss: Loss summed over the examples of a push.
        taken: Number of examples that the worker has drawn since the start of the task.
        stop: 128 plus the number of a signal that the worker has received, or 0.
        waiting: Seconds for which the worker was blocked since its last push.
        cuts: Number of sufficient-factor slices in a push, whose layout precedes the data. 0 for a dense gradient.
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
class Answer(NumericRecord):
    """The header of a parameter server's reply to a worker.

    Attributes:
        version: Version of the fetched shard. Meaningless in other answers.
        examples: Number of examples that all workers have processed since the start of the task.
        stop: Stop code (see `TaskStatus`), or 0 to continue.
        deaths: Number of failed workers.
    """

    version: int
    examples: int
    stop: int
    deaths: int

    @classmethod
    def from_status(cls, status: TaskStatus, version: int) -> Self:
        """Build a reply header from the training `status` and a shard's `version`."""
        return cls(version, status.examples, status.stop, status.deaths)

    @property
    def status(self) -> TaskStatus:
        """The training progress and stop code that this reply header carries."""
        return TaskStatus(self.examples, self.stop, self.deaths)


@dataclass(frozen=True)
class EpochAnswer(Answer):
    """The header of a parameter server's reply, extended with the number of completed epochs.

    When a quorum of workers ends the epochs, the epoch cannot be derived from the example count.

    Attributes:
        epoch: Number of completed epochs.
    """

    epoch: int

    @classmethod
    def from_status(cls, status: TaskStatus, version: int) -> Self:
        """Build a reply header from the training `status`, including its epoch, and a shard's `version`."""
        return cls(version, status.examples, status.stop, status.deaths, status.epoch)

    @property
    def status(self) -> TaskStatus:
        """The training progress, epoch and stop code that this reply header carries."""
        return TaskStatus(self.examples, self.stop, self.deaths, self.epoch)


@dataclass(frozen=True)
class FinalHeader(NumericRecord):
    """The header of a server's final reply: why training stopped, and how many per-epoch errors follow."""

    stop: int
    epochs: int


class Outbox:
    """A list of one rank's pending non-blocking sends, which tolerates failed receivers.

    A failed receiver is recorded, and no error is raised.

    Attributes:
        lost: Ranks that are known to have failed.
    """

    def __init__(self, comm: Communicator) -> None:
        self.lost = frozenset[int]()
        self._comm = comm
        self._pending: list[Request] = []

    def send(self, x: Tensor, to: int, tag: int) -> None:
        """Start sending `x`, which must not be modified afterwards."""
        try:
            self._pending.append(self._comm.isend(x, to, tag))
        except PeerLost as error:
            self.lost |= error.ranks

    def prune(self) -> None:
        """Drop the sends that have completed or failed."""
        pending = []
        for request in self._pending:
            try:
                if not request.done():
                    pending.append(request)
            except PeerLost as error:
                self.lost |= error.ranks
        self._pending = pending


def pack_buffers(buffers: Sequence[Tensor]) -> Tensor:
    """Copy the model's `buffers` into one byte tensor for sending.

    The copy stays unchanged while the worker continues.
    """
    return torch.cat([buffer.reshape(-1).view(torch.uint8) for buffer in buffers])


def unpack_buffers(memory: Tensor, buffers: Sequence[Tensor]) -> None:
    """Copy the byte tensor `memory`, created by `pack_buffers`, back into `buffers`."""
    parts = memory.split_with_sizes([buffer.nbytes for buffer in buffers])
    for buffer, part in zip(buffers, parts, strict=True):
        buffer.copy_(part.clone().view(buffer.dtype).view(buffer.shape))  # the clone is aligned for the dtype
