"""Minibatches from data servers, on the worker's side: rows like any others, of which the next are asked for ahead.

    asked  [examples, epoch], then their numbers; int64        the data servers in turn
    given  x, then y where there are labels                    each in the order in which it was asked
    told   [0, signal]                                         all of them, at the end: what stopped the training, or 0

A batch is made when it is asked for, and not before. So no more are on the way than a worker has asked for.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request
from anabranch.data.examples import Rows
from anabranch.errors import PeerLost
from anabranch.strategies.shard import Renewed, rows_in
from anabranch.types import Batch

AHEAD = 2
"""Batches that a worker has on the way from each data server."""

ASKED, NUMBERS, X, Y = range(4)  # tags of the messages


@dataclass(frozen=True)
class _Coming:
    """A batch on the way: the numbers of its rows, which data server makes it, and the messages that are under way."""

    index: Tensor
    server: int
    batch: Batch
    messages: tuple[Request, ...]


class Prefetcher:
    """A worker's line to the data servers.

    Args:
        comm: of all workers and, behind them, the data servers.
        workers: how many.
    """

    def __init__(self, comm: Communicator, workers: int) -> None:
        self._comm = comm
        self._servers = list(range(workers, comm.size))
        self._turn = comm.rank  # neighbours begin with different ones
        self._coming: deque[_Coming] = deque()

    def batches(self, rows: Rows, epoch: int, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """What `rows`, as they are in `epoch`, give for each of `indices`.

        A batch of a data server that is lost is made here.
        """
        self._let_come()  # what is left of an epoch that was not taken to its end
        like, remaining = rows.take(indices[0][:1], dtype), deque(indices)
        self._ask_ahead(epoch, remaining, like)
        while remaining or self._coming:
            if self._coming:
                index, batch = self._take()
            else:  # no data server is left
                index, batch = remaining.popleft(), None
            self._ask_ahead(epoch, remaining, like)
            yield rows.take(index, dtype) if batch is None else batch

    def end(self, signal_number: int = 0) -> None:
        """Tell the data servers that this worker needs no more, perhaps for a signal stopped the training."""
        self._let_come()
        for server in self._servers:
            with suppress(PeerLost):
                self._comm.send(torch.tensor([0, signal_number]), server, ASKED)

    def _ask_ahead(self, epoch: int, remaining: deque[Tensor], like: Batch) -> None:
        """Ask for as many of the `remaining` batches as may be on the way; each of their rows is `like` that one."""
        while remaining and len(self._coming) < AHEAD * len(self._servers):
            self._turn += 1
            server = self._servers[self._turn % len(self._servers)]
            try:
                self._coming.append(self._ask(server, epoch, remaining[0], like))
            except PeerLost:
                self._servers.remove(server)
            else:
                remaining.popleft()

    def _ask(self, server: int, epoch: int, index: Tensor, like: Batch) -> _Coming:
        comm, size = self._comm, len(index)
        x, y = like.x.new_empty(size, *like.x.shape[1:]), None
        messages = [
            comm.isend(torch.tensor([size, epoch]), server, ASKED),
            comm.isend(index, server, NUMBERS),
            comm.irecv(x, server, X),
        ]
        if like.y is not None:
            y = like.y.new_empty(size, *like.y.shape[1:])
            messages.append(comm.irecv(y, server, Y))
        return _Coming(index, server, Batch(x, y), tuple(messages))

    def _take(self) -> tuple[Tensor, Batch | None]:
        """The batch that was asked for first, and its rows' numbers; None if its data server is lost."""
        first = self._coming.popleft()
        try:
            for message in first.messages:
                message.wait()
        except PeerLost:
            if first.server in self._servers:
                self._servers.remove(first.server)
            return first.index, None
        return first.index, first.batch

    def _let_come(self) -> None:
        while self._coming:
            self._take()


@dataclass(frozen=True, eq=False)
class Prefetched:
    """`rows`, whose minibatches come from data servers where it is known which come next; all others are made here.

    Attributes:
        rows: as this worker has them.
        prefetcher: its line to the data servers.
        epoch: in which they are read.
    """

    rows: Rows
    prefetcher: Prefetcher
    epoch: int = 0

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def in_turn(self) -> bool:
        """Whether they come one after another, as of a stream."""
        return isinstance(self.rows, Renewed) and self.rows.in_turn

    def in_epoch(self, epoch: int) -> "Prefetched":
        """The same rows as they are in `epoch`."""
        return replace(self, rows=rows_in(epoch, self.rows), epoch=epoch)

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """The examples at `index` [batch]."""
        return self.rows.take(index, dtype)

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """What `take` gives for each of `indices`, made by data servers."""
        return self.prefetcher.batches(self.rows, self.epoch, indices, dtype)

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """All of them in order, at most `size` at a time."""
        return self.rows.chunks(size, dtype)
