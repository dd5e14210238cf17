"""What every way from a worker to served parameters has in common: what it was told of the task, and hears next."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from torch import Tensor

from anabranch.comm.base import Communicator, Request
from anabranch.strategies.parameter_server.encoder import Encoder, Mirror
from anabranch.strategies.parameter_server.messages import Answer, Tag
from anabranch.strategies.parameter_server.partition import Partition
from anabranch.strategies.parameter_server.transport import PushInfo, TaskStatus

Arriving = dict[int, tuple[Mirror, Tensor, Tensor]]
"""Compressed shards on their way, by number: what they are differences from, the message, and where it leads."""


class Connection:
    """One worker's side of it.

    Args:
        comm: ranks 0, 1, … are the servers.
        shards: how the parameters are cut, over all servers.
        buffers: of this worker's model.
        encoder: of what is pushed.
        answers: as the servers give them.
    """

    def __init__(
        self,
        comm: Communicator,
        shards: Partition,
        buffers: Sequence[Tensor] = (),
        encoder: Encoder | None = None,
        answers: type[Answer] = Answer,
    ) -> None:
        self.status, self.staleness = TaskStatus(), Counter[int]()
        self.fetched_bytes = self.pushed_bytes = 0
        self._comm, self._shards, self._buffers = comm, shards, buffers
        self._encoder, self._answers = encoder or Encoder(), answers
        self._mirrors: dict[int, tuple[int, Mirror]] = {}  # by shard, with the server that has its other half
        self._taken, self._why, self._told = 0, 0, 0

    def wish(self, why: int) -> None:
        """Have the next request tell that all should stop."""
        self._why = why

    def _begin(self, note: PushInfo) -> None:
        """What is pushed has been begun, as servers count."""
        self._taken = max(self._taken, self._told + note.examples)

    def _account(self, note: PushInfo) -> None:
        """It is on its way."""
        self._told += note.examples
        self.status = replace(self.status, examples=self.status.examples + note.examples)

    def _receive(self, shard: int, server: int, header: Tensor, out: Tensor, arriving: Arriving) -> list[Request]:
        """Have a server's answer to a fetch come into its `header` and `out` [P]."""
        piece = self._shards.pieces[shard]
        into = part = out[piece.start : piece.stop]
        if mirror := self._mirror(shard, server):
            into = mirror.room(part)
            arriving[shard] = mirror, into, part
        self.fetched_bytes += into.nbytes
        return [self._comm.irecv(header, server, Tag.ANSWER), self._comm.irecv(into, server, Tag.WEIGHTS)]

    def _mirror(self, shard: int, server: int) -> Mirror | None:
        """What this worker was told of a shard by that server; None where nothing is compressed."""
        codec = self._encoder.codec
        if codec and self._mirrors.get(shard, (None,))[0] != server:
            self._mirrors[shard] = server, Mirror(codec)
        return self._mirrors[shard][1] if codec else None

    def _hearing(self, request: Request, headers: Sequence[Tensor], arriving: Arriving | None = None) -> "Hearing":
        """What was asked just now."""
        return Hearing(request, headers, self._answers, partial(self._hear, self._told), arriving or {})

    def _hear(self, told: int, now: TaskStatus) -> None:
        """Take in how the task stood at the first server; `encode` are the examples of this worker that it knew of.

        Answers may be heard in another order than they were given in.
        """
        before = self.status
        examples = max(before.examples, now.examples + self._told - told)
        deaths, epoch = max(before.deaths, now.deaths), max(before.epoch, now.epoch)
        self.status = TaskStatus(examples, before.stop or now.stop, deaths, epoch)


class Hearing:
    """A request that brings answers, the first of which tells how the task stands.

    Args:
        request: done when all is here.
        headers: of the answers; where they come with shards, one of each.
        answers: as the servers give them.
        hear: takes in how the task stands.
        arriving: shards that are still to be decoded then.

    Attributes:
        versions: that the answers tell of, once they are here.
    """

    def __init__(
        self,
        request: Request,
        headers: Sequence[Tensor],
        answers: type[Answer],
        hear: Callable[[TaskStatus], None],
        arriving: Arriving,
    ) -> None:
        self.versions: Sequence[int] = ()
        self._request, self._headers, self._answers = request, headers, answers
        self._hear, self._arriving = hear, arriving

    def done(self) -> bool:
        """Whether all is here."""
        if self._request.done():
            self._take_in()
            return True
        return False

    def wait(self) -> None:
        """Return when it is."""
        self._request.wait()
        self._take_in()

    def _take_in(self) -> None:
        if self.versions:
            return
        answers = [self._answers.read(header) for header in self._headers]
        self.versions = [answer.version for answer in answers]
        for mirror, message, part in self._arriving.values():
            mirror.decode(message, part)
        self._hear(answers[0].status)
