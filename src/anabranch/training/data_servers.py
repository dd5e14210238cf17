"""Data servers: ranks that read, augment and send minibatches ahead, so that workers need not wait for their pictures.

Chilimbi, Suzue, Apacible & Kalyanaraman 2014 ("Project Adam"). They are the last ranks, and know nothing of the
training: each makes what it is asked for, by the function and the seeds by which workers make their
own.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TypeVar

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request, virtual_time
from anabranch.data.augmentation.rows import augmented
from anabranch.data.examples import Rows
from anabranch.errors import Interrupted, PeerLost
from anabranch.strategies.shard import Renewed, rows_in
from anabranch.training.data import packed
from anabranch.training.run import ResolvedRun
from anabranch.types import Batch

# Minibatches from data servers, on the worker's side: rows like any others, of which the next are asked for ahead.
#
#     asked  [examples, epoch], then their numbers; int64        the data servers in turn
#     given  x, then y where there are labels                    each in the order in which it was asked
#     told   [0, signal]                                         all of them, at the end: what stopped the training, or
# 0
#
# A batch is made when it is asked for, and not before. So no more are on the way than a worker has asked for.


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


R = TypeVar("R")


def examples(run: ResolvedRun) -> Rows:
    """The training examples of `run`, as an epoch changes them."""
    dataset = run.dealt or run.dataset
    if dataset.train.weights is not None:
        train = packed(dataset.train)
        dataset = replace(dataset, train=train, test=train, classes=0)  # whose labels are no longer classes
    return augmented(dataset, run.config.data.augmentation, run.seed, ahead=run.spare)


def prefetched(rows: Rows, prefetcher: Prefetcher | None) -> Rows:
    """`rows` as they are read by a worker with this line to the data servers, or with none."""
    return Prefetched(rows, prefetcher) if prefetcher else rows


def with_data_servers(
    comm: Communicator,
    run: ResolvedRun,
    rows: Callable[[Communicator], Rows],
    work: Callable[[Communicator, Prefetcher | None], R | None],
) -> R | None:
    """What `work` returns on ranks that train, or serve parameters; None on data servers. Collective.

    Args:
        comm: of all ranks.
        run: which they carry out.
        rows: its examples, as a rank of this communicator reads them.
        work: is given the communicator of all but the data servers, and a worker's line to these.

    Raises:
        Interrupted: as `work`, on data servers too.
    """
    if not run.data_servers:
        return work(comm, None)
    first = run.servers + run.workers
    trainers = comm.split(int(comm.rank >= first))
    line = comm.split(None if comm.rank < run.servers else 0)
    if comm.rank >= first and line:
        DataServer(line, run.workers, rows(line), run.numerics.weights).serve()
        return None
    assert trainers is not None
    prefetcher = Prefetcher(line, run.workers) if line else None
    try:
        found = work(trainers, prefetcher)
    except Interrupted as error:
        if prefetcher and virtual_time(comm) is None:  # which ends with the first rank that fails
            prefetcher.end(error.exit_code - 128)
        raise
    if prefetcher:
        prefetcher.end()
    return found


class DataServer:
    """Makes minibatches of `rows` for the first `workers` ranks of `comm`, as they ask for them."""

    def __init__(self, comm: Communicator, workers: int, rows: Rows, dtype: torch.dtype) -> None:
        self._comm, self._rows, self._dtype = comm, rows, dtype
        self._epoch, self._changed = -1, rows  # as they are in that epoch
        self._working = set(range(workers))
        self._given: list[Request] = []  # on their way: at most as many as workers have asked for

    def serve(self) -> None:
        """Answer until every worker has ended, or died.

        Raises:
            Interrupted: a signal stopped them.
        """
        asked, signal_number = torch.empty(2, dtype=torch.int64), 0
        while self._working:
            try:
                worker = self._comm.recv(asked, None, ASKED)
                size, number = asked.tolist()
                if size:
                    self._give(worker, size, epoch=number)
                else:
                    self._working.discard(worker)
                    signal_number = number
            except PeerLost as lost:
                self._working -= lost.ranks
        if signal_number:
            raise Interrupted(signal_number, "stopped by a signal.")

    def _give(self, worker: int, size: int, epoch: int) -> None:
        index = torch.empty(size, dtype=torch.int64)
        self._comm.recv(index, worker, NUMBERS)
        if epoch != self._epoch:
            self._epoch, self._changed = epoch, rows_in(epoch, self._rows)
        batch = self._changed.take(index, self._dtype)
        self._forget_the_arrived()
        self._given.append(self._comm.isend(batch.x, worker, X))
        if batch.y is not None:
            self._given.append(self._comm.isend(batch.y, worker, Y))

    def _forget_the_arrived(self) -> None:
        given, self._given = self._given, []
        for one in given:
            try:
                if not one.done():
                    self._given.append(one)
            except PeerLost as lost:  # of another worker than the one that waits now
                self._working -= lost.ranks
