"""The worker's side of shards that have copies."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.parameter_server.connection import Arriving, Connection, Hearing
from anabranch.strategies.parameter_server.encoder import Encoder
from anabranch.strategies.parameter_server.messages import EpochAnswer, Kind, Tag, packed
from anabranch.strategies.parameter_server.partition import Partition
from anabranch.strategies.parameter_server.replicated.exchange import Ask, Exchange
from anabranch.strategies.parameter_server.replicated.holders import Holders
from anabranch.strategies.parameter_server.replicated.messages import Order
from anabranch.strategies.parameter_server.replicated.replication import FIRST
from anabranch.strategies.parameter_server.transport import PushInfo, WorkerTotals


class CopyClient(Connection):
    """One worker's way to shards with copies: see `anabranch.strategies.parameter_server.transport.Transport`.

    A push is done when all holders have it. Until then its memory is the push's, so that it can be sent again.

    Args:
        comm: see `Connection`, as for the others but the third.
        shards: likewise.
        copies: of each shard.
        buffers: likewise.
        encoder: likewise.
    """

    def __init__(
        self,
        comm: Communicator,
        shards: Partition,
        copies: int,
        buffers: Sequence[Tensor] = (),
        encoder: Encoder | None = None,
    ) -> None:
        super().__init__(comm, shards, buffers, encoder, EpochAnswer)
        self._holders = Holders(shards, copies)
        self._pushes = 0

    def start_fetch(self, out: Tensor, taken: int) -> Hearing:
        """Get the parameters into `out` [P]."""
        self._taken = taken
        headers, arriving = [self._answers.room() for _ in self._shards.pieces], Arriving()

        def ask(server: int, shard: int) -> Iterator[Request]:
            order = Order(Kind.FETCH, shard, taken=self._taken, stop=self._why)
            self._comm.isend(order.tensor(), server, Tag.REQUEST)
            yield from self._receive(shard, server, headers[shard], out, arriving)

        return self._exchange(ask, headers, arriving)

    def start_push(
        self, x: Tensor, versions: Sequence[int], note: PushInfo, factors: Sequence[SufficientFactors] = ()
    ) -> Request:
        """Push `x` [P]; the first shard's primary counts for all, so the note and the buffers go with that shard."""
        self._begin(note)
        self._encoder.price(note.worth)
        self._pushes += 1
        factors = self._encoder.chosen(factors, self._shards, x.element_size())
        contents = [self._encoder.content(x, piece, factors) for piece in self._shards.pieces]
        buffers = packed(self._buffers) if self._buffers else None
        self.pushed_bytes += sum(content.nbytes for _, content in contents)
        order = Order(Kind.PUSH, taken=self._taken, number=self._pushes, stop=self._why)
        headers = [self._answers.room() for _ in contents]

        def ask(server: int, shard: int) -> Iterator[Request]:
            (cuts, content), told = contents[shard], note if shard == FIRST else PushInfo()
            own = replace(order, piece=shard, version=versions[shard], cuts=len(cuts))
            own = replace(own, examples=told.examples, loss=told.loss, waiting=told.waiting)
            self._comm.isend(own.tensor(), server, Tag.REQUEST)
            if cuts:
                self._comm.isend(torch.cat([cut.tensor() for cut in cuts]), server, Tag.CUTS)
            self._comm.isend(content, server, Tag.PAYLOAD)
            if shard == FIRST and buffers is not None:
                self._comm.isend(buffers, server, Tag.BUFFERS)
            yield self._comm.irecv(headers[shard], server, Tag.DONE)

        self._account(note)
        return self._exchange(ask, headers)

    def await_end(self, epoch: int) -> Request:
        """Tell that this worker has finished its pass of `epoch`; done when a quorum has, or all are to stop."""
        order, header = Order(Kind.WAIT, version=epoch, taken=self._taken, stop=self._why), self._answers.room()

        def ask(server: int, _shard: int) -> Iterator[Request]:
            self._comm.isend(order.tensor(), server, Tag.REQUEST)
            yield self._comm.irecv(header, server, Tag.NEWS)

        return self._exchange(ask, [header])

    def roster(self, workers: int) -> frozenset[int]:
        """The workers, counted from 0, that are known to be dead."""
        dead = torch.zeros(workers, dtype=torch.int64)

        def ask(server: int, _shard: int) -> Iterator[Request]:
            self._comm.isend(Order(Kind.ROSTER, taken=self._taken).tensor(), server, Tag.REQUEST)
            yield self._comm.irecv(dead, server, Tag.DEAD)

        Exchange(self._comm, self._holders, [FIRST], ask).wait()
        return frozenset(dead.nonzero().view(-1).tolist())

    def farewell(self, labour: WorkerTotals, left_out: int = 0) -> None:
        """Tell that this worker has ended, what it did, and how many examples of its passes it has left out."""
        header = self._answers.room()

        def ask(server: int, _shard: int) -> Iterator[Request]:
            self._comm.isend(Order(Kind.FAREWELL, examples=left_out, taken=self._taken).tensor(), server, Tag.REQUEST)
            self._comm.isend(labour.tensor(), server, Tag.PAYLOAD)
            yield self._comm.irecv(header, server, Tag.FINAL)

        self._exchange(ask, [header]).wait()

    def _exchange(self, ask: Ask, headers: Sequence[Tensor], arriving: Arriving | None = None) -> Hearing:
        """Ask about the first shards, one for each of `headers`."""
        return self._hearing(Exchange(self._comm, self._holders, range(len(headers)), ask), headers, arriving)
