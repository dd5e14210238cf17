"""Data servers: ranks that read, augment and send minibatches in advance, so that workers do not wait for data.

The design follows Chilimbi, Suzue, Apacible & Kalyanaraman 2014 ("Project Adam"). Data servers are the last ranks and
hold no training state. They build each batch on request, with the same function and seeds that a worker would use.

The messages are:

    request   [batch size, epoch], then the example indices; int64     to the data servers in round-robin order
    reply     x, then y if there are labels                            in the order of the requests
    shutdown  [0, number of the signal that stopped training, or 0]    to all data servers

A batch is built only when it is requested, which bounds the number of batches in flight.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Self

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request, get_virtual_time
from anabranch.data.augmentation.rows import augment_training_set
from anabranch.data.examples import Rows
from anabranch.data.wrapped_rows import WrappedRows, get_epoch_rows
from anabranch.errors import Interrupted, PeerLost
from anabranch.training.inputs.data import pack_sample_weights
from anabranch.training.run import ResolvedRun
from anabranch.types import Batch

PREFETCH_DEPTH = 2
"""Number of batches that a worker keeps in flight per data server."""

REQUEST_TAG, INDEX_TAG, X_TAG, Y_TAG = range(4)  # message tags


@dataclass(frozen=True)
class _PendingBatch:
    """A batch in flight: its example indices, its data server, the receive buffers, and the pending requests."""

    index: Tensor
    server: int
    batch: Batch
    messages: tuple[Request, ...]


class Prefetcher:
    """A worker's client for the data servers, which requests minibatches before they are needed.

    Args:
        comm: Communicator of all workers, followed by the data servers.
        workers: Number of workers.
    """

    def __init__(self, comm: Communicator, workers: int) -> None:
        self._comm = comm
        self._servers = list(range(workers, comm.size))
        self._request_count = comm.rank  # Neighboring workers start with different servers.
        self._pending: deque[_PendingBatch] = deque()

    def batches(self, rows: Rows, epoch: int, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """Yield one minibatch per index tensor in `indices`, fetched from the data servers and augmented for `epoch`.

        If a data server fails, its batches are built locally.
        """
        self._drain()  # An epoch that ended early may have left batches in flight.
        template, remaining = rows.take(indices[0][:1], dtype), deque(indices)
        self._request_ahead(epoch, remaining, template)
        while remaining or self._pending:
            if self._pending:
                index, batch = self._receive_oldest()
            else:  # All data servers have failed.
                index, batch = remaining.popleft(), None
            self._request_ahead(epoch, remaining, template)
            yield rows.take(index, dtype) if batch is None else batch

    def end(self, signal_number: int = 0) -> None:
        """Tell the data servers that this worker needs no more batches.

        `signal_number` passes on the signal that stopped training, if any.
        """
        self._drain()
        for server in self._servers:
            with suppress(PeerLost):
                self._comm.send(torch.tensor([0, signal_number]), server, REQUEST_TAG)

    def _request_ahead(self, epoch: int, remaining: deque[Tensor], template: Batch) -> None:
        """Send requests for the `remaining` batches to the data servers until the prefetch queue is full.

        `template` is a sample batch that gives the shapes and dtypes of the receive buffers.
        """
        while remaining and len(self._pending) < PREFETCH_DEPTH * len(self._servers):
            self._request_count += 1
            server = self._servers[self._request_count % len(self._servers)]
            try:
                self._pending.append(self._request(server, epoch, remaining[0], template))
            except PeerLost:
                self._servers.remove(server)
            else:
                remaining.popleft()

    def _request(self, server: int, epoch: int, index: Tensor, template: Batch) -> _PendingBatch:
        comm, size = self._comm, len(index)
        x, y = template.x.new_empty(size, *template.x.shape[1:]), None
        messages = [
            comm.isend(torch.tensor([size, epoch]), server, REQUEST_TAG),
            comm.isend(index, server, INDEX_TAG),
            comm.irecv(x, server, X_TAG),
        ]
        if template.y is not None:
            y = template.y.new_empty(size, *template.y.shape[1:])
            messages.append(comm.irecv(y, server, Y_TAG))
        return _PendingBatch(index, server, Batch(x, y), tuple(messages))

    def _receive_oldest(self) -> tuple[Tensor, Batch | None]:
        """Wait for the oldest requested batch, and return its indices and data. The data is None if its server died."""
        oldest = self._pending.popleft()
        try:
            for message in oldest.messages:
                message.wait()
        except PeerLost:
            if oldest.server in self._servers:
                self._servers.remove(oldest.server)
            return oldest.index, None
        return oldest.index, oldest.batch

    def _drain(self) -> None:
        while self._pending:
            self._receive_oldest()


@dataclass(frozen=True, eq=False)
class PrefetchedRows(WrappedRows):
    """A view of the training examples whose minibatches are prefetched from data servers.

    Only `take_each` uses the data servers. The other methods build their batches locally.

    Attributes:
        prefetcher: This worker's client for the data servers.
        epoch: Epoch whose augmentation is applied.
    """

    prefetcher: Prefetcher
    epoch: int = 0

    def in_epoch(self, epoch: int) -> Self:
        return replace(super().in_epoch(epoch), epoch=epoch)

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        return self.prefetcher.batches(self.rows, self.epoch, indices, dtype)


def make_training_rows(run: ResolvedRun, *, is_pretraining: bool = False) -> Rows:
    """Return the run's training examples, set up to be augmented differently in each epoch.

    Sample weights, if any, are packed into the labels.
    """
    dataset = run.reordered_dataset or run.dataset
    if is_pretraining:
        dataset = dataset.for_pretraining
    if dataset.train.weights is not None:
        train = pack_sample_weights(dataset.train)
        dataset = replace(dataset, train=train, test=train, classes=0)  # Packed labels are not class indices.
    return augment_training_set(dataset, run.config.data.augmentation, run.seed, prefetch=run.has_spare_cores)


def with_prefetching(rows: Rows, prefetcher: Prefetcher | None) -> Rows:
    """Wrap `rows` so that minibatches come from the data servers, or return `rows` if `prefetcher` is None."""
    return PrefetchedRows(rows, prefetcher) if prefetcher else rows


def run_with_data_servers[R](
    comm: Communicator,
    run: ResolvedRun,
    rows: Callable[[Communicator], Rows],
    work: Callable[[Communicator, Prefetcher | None], R | None],
) -> R | None:
    """Serve minibatches on the data server ranks, and call `work` on all other ranks. Collective.

    If a signal interrupts `work`, the data servers raise `Interrupted` too.

    Args:
        comm: Communicator of all ranks.
        run: Run that the ranks execute.
        rows: Function that returns the training examples for a data server, given its communicator.
        work: Function to run on workers and parameter servers. It receives a communicator without the data servers,
            and a `Prefetcher` on workers that have data servers.

    Returns:
        The result of `work`, or None on a data server.
    """
    if not run.data_servers:
        return work(comm, None)
    first_data_server = run.servers + run.workers
    trainers = comm.split(int(comm.rank >= first_data_server))
    data_comm = comm.split(None if comm.rank < run.servers else 0)
    if comm.rank >= first_data_server and data_comm:
        DataServer(data_comm, run.workers, rows(data_comm), run.numerics.weight_dtype).serve()
        return None
    assert trainers is not None
    prefetcher = Prefetcher(data_comm, run.workers) if data_comm else None
    try:
        result = work(trainers, prefetcher)
    except Interrupted as error:
        if prefetcher and get_virtual_time(comm) is None:  # A simulation ends as soon as one rank raises.
            prefetcher.end(error.exit_code - 128)
        raise
    if prefetcher:
        prefetcher.end()
    return result


class DataServer:
    """A server that builds minibatches of `rows` on request for the first `workers` ranks of `comm`."""

    def __init__(self, comm: Communicator, workers: int, rows: Rows, dtype: torch.dtype) -> None:
        self._comm, self._rows, self._dtype = comm, rows, dtype
        self._epoch, self._epoch_rows = -1, rows  # the last requested epoch, and the examples augmented for it
        self._active_workers = set(range(workers))
        self._pending_sends: list[Request] = []  # bounded by the number of open requests

    def serve(self) -> None:
        """Answer requests until every worker has finished or failed. Raise `Interrupted` if a signal stopped one."""
        header, signal_number = torch.empty(2, dtype=torch.int64), 0
        while self._active_workers:
            try:
                worker = self._comm.recv(header, None, REQUEST_TAG)
                size, number = header.tolist()
                if size:
                    self._send_batch(worker, size, epoch=number)
                else:
                    self._active_workers.discard(worker)
                    signal_number = number
            except PeerLost as lost:
                self._active_workers -= lost.ranks
        if signal_number:
            raise Interrupted(signal_number, "Stopped by a signal.")

    def _send_batch(self, worker: int, size: int, epoch: int) -> None:
        index = torch.empty(size, dtype=torch.int64)
        self._comm.recv(index, worker, INDEX_TAG)
        if epoch != self._epoch:
            self._epoch, self._epoch_rows = epoch, get_epoch_rows(epoch, self._rows)
        batch = self._epoch_rows.take(index, self._dtype)
        self._drop_completed_sends()
        self._pending_sends.append(self._comm.isend(batch.x, worker, X_TAG))
        if batch.y is not None:
            self._pending_sends.append(self._comm.isend(batch.y, worker, Y_TAG))

    def _drop_completed_sends(self) -> None:
        sends, self._pending_sends = self._pending_sends, []
        for send in sends:
            try:
                if not send.done():
                    self._pending_sends.append(send)
            except PeerLost as lost:  # The failed worker need not be the one that is being served.
                self._active_workers -= lost.ranks
