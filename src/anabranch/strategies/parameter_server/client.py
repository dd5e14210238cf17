"""The worker's side of served parameters: each server rank holds shards, and answers whoever asks first."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from anabranch.comm.abilities import offstage
from anabranch.comm.base import Request
from anabranch.comm.requests import Every
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.parameter_server.connection import Arriving, Connection, Hearing
from anabranch.strategies.parameter_server.messages import Final, Kind, RequestHeader, Tag, packed
from anabranch.strategies.parameter_server.transport import PushInfo, WorkerTotals


class Client(Connection):
    """One worker's way to the shards: see `anabranch.strategies.parameter_server.transport.Transport`.

    A fetch brings news of the task. So that who seldom fetches knows of its end, and can tell of a signal, a push that
    follows another one without a fetch asks for the news alone.
    """

    _asked = False  # since the last push

    def start_fetch(self, out: Tensor, taken: int) -> Hearing:
        """Get the parameters into `out` [P]."""
        self._taken, self._asked = taken, True
        pieces = self._shards.pieces
        sent = [
            self.ask(piece.owner, RequestHeader(Kind.FETCH, number, taken=taken, stop=self._why))
            for number, piece in enumerate(pieces)
        ]
        headers, arriving = [self._answers.room() for _ in pieces], Arriving()
        for number, (header, piece) in enumerate(zip(headers, pieces, strict=True)):
            sent += self._receive(number, piece.owner, header, out, arriving)
        return self._hearing(Every(sent), headers, arriving)

    def start_push(
        self, x: Tensor, versions: Sequence[int], note: PushInfo, factors: Sequence[SufficientFactors] = ()
    ) -> Request:
        """Push `x` [P]; the first server counts for all, so the note and the buffers go with the first shard."""
        sent: list[Request] = []
        self._begin(note)
        self._encoder.price(note.worth)
        factors = self._encoder.chosen(factors, self._shards, x.element_size())
        for number, (piece, version) in enumerate(zip(self._shards.pieces, versions, strict=True)):
            told = note if number == 0 else PushInfo()
            cuts, payload = self._encoder.content(x, piece, factors)
            what = RequestHeader(
                Kind.PUSH, number, version, told.examples, told.loss, self._taken, waiting=told.waiting
            )
            sent.append(self.ask(piece.owner, replace(what, cuts=len(cuts))))
            if cuts:
                sent.append(self._comm.isend(torch.cat([cut.tensor() for cut in cuts]), piece.owner, Tag.CUTS))
            self.pushed_bytes += payload.nbytes
            sent.append(self._comm.isend(payload, piece.owner, Tag.PAYLOAD))
            if number == 0 and self._buffers:
                sent.append(self._comm.isend(packed(self._buffers), piece.owner, Tag.BUFFERS))
        self._account(note)
        asked, self._asked = self._asked, False
        return Every(sent) if asked else self._news(sent)

    def await_end(self, epoch: int) -> Request:
        """Tell that this worker has finished its pass of `epoch`; done when a quorum has, or all are to stop."""
        return self._news([], Kind.WAIT, epoch)

    def ask(self, server: int, what: RequestHeader) -> Request:
        """Get a request under way."""
        return self._comm.isend(what.tensor(), server, Tag.REQUEST)

    def roster(self, workers: int) -> frozenset[int]:
        """The workers, counted from 0, that are known to be dead."""
        self.ask(0, RequestHeader(Kind.ROSTER, taken=self._taken)).wait()
        dead = torch.zeros(workers, dtype=torch.int64)
        self._comm.recv(dead, 0, Tag.DEAD)
        return frozenset(dead.nonzero().view(-1).tolist())

    def farewell(self, labour: WorkerTotals, out: Tensor, left_out: int = 0) -> tuple[Final, list[float]]:
        """Tell all servers that this worker has ended; when all have, get the final parameters into `out` [P].

        `left_out` are the examples of its passes that it has not used, for a quorum had ended the epochs.
        Returns why the task has ended, and the errors of its epochs.
        """
        for server in range(self._shards.owners):
            self.ask(server, RequestHeader(Kind.FAREWELL, examples=left_out, taken=self._taken)).wait()
        self._comm.send(labour.tensor(), 0, Tag.PAYLOAD)
        if self._encoder.codec:
            offstage(self._comm).send(self._encoder.unsent, 0, Tag.UNSENT)
        header = Final.room()
        self._comm.recv(header, 0, Tag.FINAL)
        final = Final.read(header)
        errors = torch.zeros(final.epochs, dtype=torch.float64)
        if final.epochs:
            self._comm.recv(errors, 0, Tag.FINAL)
        for piece in self._shards.pieces:
            self._comm.recv(out[piece.start : piece.stop], piece.owner, Tag.WEIGHTS)
        return final, errors.tolist()

    def _news(self, sent: list[Request], kind: Kind = Kind.NEWS, epoch: int = 0) -> Hearing:
        header = self._answers.room()
        sent.append(self.ask(0, RequestHeader(kind, version=epoch, taken=self._taken, stop=self._why)))
        sent.append(self._comm.irecv(header, 0, Tag.NEWS))
        return self._hearing(Every(sent), [header])
