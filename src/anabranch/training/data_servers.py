"""Data servers: ranks that read, augment and send minibatches ahead, so that workers need not wait for their pictures.

Chilimbi, Suzue, Apacible & Kalyanaraman 2014 ("Project Adam"). They are the last ranks, and know nothing of the
training: each makes what it is asked for (`prefetching.py`), by the function and the seeds by which workers make their
own.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

import torch

from anabranch.comm.abilities import virtual_time
from anabranch.comm.base import Communicator, Request
from anabranch.data.augmentation.rows import augmented
from anabranch.data.examples import Rows
from anabranch.errors import Interrupted, PeerLost
from anabranch.strategies.shard import rows_in
from anabranch.training.prefetching import ASKED, NUMBERS, Prefetched, Prefetcher, X, Y
from anabranch.training.run import ResolvedRun
from anabranch.training.weighting import packed

R = TypeVar("R")


Read = Callable[[Rows, Communicator], Rows]
"""What a world makes of the rows that a rank reads: a simulated one charges it for changing them."""


def as_they_are(rows: Rows, comm: Communicator) -> Rows:  # noqa: ARG001
    """`rows`, for worlds that take their own time."""
    return rows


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
