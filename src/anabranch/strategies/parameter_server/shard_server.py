"""The server's side of the parameter-server protocol.

`RequestHandler` receives the workers' requests and answers them in order of arrival. Its subclass `ShardServer` serves
shards without replication, and `replicated.server.ReplicatedServer` serves shards that have copies on other servers.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request, check_can_continue, get_untimed
from anabranch.comm.compression import Codec
from anabranch.errors import PeerLost
from anabranch.strategies.parameter_server.encoder import Mirror, ReceivedPush
from anabranch.strategies.parameter_server.messages import Answer, FinalHeader, Kind, RequestHeader, Tag, unpack_buffers
from anabranch.strategies.parameter_server.partition import Partition
from anabranch.strategies.parameter_server.transport import NumericRecord, TaskStatus, WorkerTotals
from anabranch.strategies.parameter_server.update import ShardStore


@dataclass
class Worker(NumericRecord):
    """A server's record of one worker's progress.

    Attributes:
        number: Zero-based index of the worker.
        taken: Number of examples that the worker has drawn.
        applied: Number of examples in the worker's applied pushes.
        waiting: Seconds for which the worker has been blocked.
    """

    number: int
    taken: int = 0
    applied: int = 0
    waiting: float = 0.0


class TaskTracker:
    """The interface through which a parameter server records and reads global training progress.

    This base class does nothing. Only the first server tracks progress, with the subclass `EpochTracker`.
    """

    def status(self) -> TaskStatus:
        """Return the global training progress and whether workers should stop."""
        return TaskStatus()

    def record_push(self, examples: int, loss: float) -> None:
        """Record an applied push, with its number of `examples` and their summed `loss`."""

    def request_stop(self, stop_code: int) -> None:
        """Record that a worker has received a signal and asks all ranks to stop."""

    def record_failure(self, worker: Worker) -> None:
        """Record that `worker` has failed."""

    def record_pass_end(self, worker: Worker, epoch: int) -> None:
        """Record that `worker` has finished its data for `epoch` and is waiting for the epoch to end."""

    def check_quorum(self) -> None:
        """End the epoch if enough workers have finished it.

        Called after each request and each failure while any worker is waiting.
        """

    def state_dict(self) -> dict[str, Any]:
        """Return the state that another server needs to take over progress tracking."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore training progress from the `state_dict` of another server's tracker."""

    def become_leader(self) -> None:
        """Take over progress tracking from a failed server."""


class WaitingWorkers:
    """The workers that have finished their data and are waiting for the first server to end the epoch.

    Args:
        workers: All workers, by rank.
        tracker: Tracker that ends the epochs.
        clock: Function that returns the time in seconds.
    """

    def __init__(self, workers: Mapping[int, Worker], tracker: TaskTracker, clock: Callable[[], float]) -> None:
        self._workers, self._tracker, self._clock = workers, tracker, clock
        self._since: dict[int, tuple[int, float]] = {}  # by rank: the awaited epoch, and the start of the wait

    def __len__(self) -> int:
        return len(self._since)

    def add(self, rank: int, epoch: int) -> None:
        """Register that the worker `rank` is waiting for `epoch` to end."""
        self._since[rank] = epoch, self._clock()
        self._tracker.record_pass_end(self._workers[rank], epoch)

    def remove(self, rank: int) -> bool:
        """Remove the worker `rank` from the waiting workers, and return whether it was waiting."""
        return self._since.pop(rank, None) is not None

    def poll(self) -> list[int]:
        """Return the ranks of the waiting workers that can continue training.

        The call first updates the waiting times, and ends the epoch if a quorum has finished.
        """
        if not self._since:
            return []
        now = self._clock()
        for rank, (epoch, since) in self._since.items():
            self._workers[rank].waiting += now - since
            self._since[rank] = epoch, now
        self._tracker.check_quorum()
        status = self._tracker.status()
        return [rank for rank, (epoch, _) in self._since.items() if status.stop or status.epoch > epoch]


PushReports = Iterator[tuple[int, float]]
"""The number of examples and the summed loss of each applied push that contains examples."""


class RequestHandler[HeaderT: RequestHeader](ABC):
    """The base class of parameter servers, whose loop receives and answers the workers' requests.

    A subclass stores the shards, talks to the other servers and handles failures.

    Args:
        comm: Communicator whose first ranks are the servers, followed by the workers.
        shards: Partition of the parameters over all servers.
        workers: Workers that are alive at the start of the task, by rank.
        initial_workers: Number of workers at the start of the run.
        tracker: Tracker of the task's progress.
        charge: Callback that receives the number of updated weights, so that a simulation can advance its clock.
        buffers: This rank's model buffers. The first server copies them from the first live worker.
        codec: Codec that compresses pushes and fetches, or None.
        header_type: Layout of request headers.
        device: Device that holds the shards.

    Attributes:
        worker_totals: Statistics of each worker that has finished, by rank. Complete only on the first server.
        left_out: Number of examples that each finished worker skipped because a quorum ended the epoch, by rank.
    """

    def __init__(
        self,
        comm: Communicator,
        shards: Partition,
        workers: dict[int, Worker],
        initial_workers: int,
        tracker: TaskTracker,
        charge: Callable[[int], None],
        buffers: Sequence[Tensor],
        codec: Codec | None,
        header_type: type[HeaderT],
        device: torch.device,
    ) -> None:
        self.worker_totals, self.left_out = dict[int, WorkerTotals](), dict[int, int]()
        self._comm, self._shards, self._tracker = comm, shards, tracker
        self._charge, self._buffers, self._codec = charge, buffers, codec
        self._header_type, self._device = header_type, device
        self._workers, self._working, self._initial_workers = workers, set(workers), initial_workers
        self._waiting = WaitingWorkers(workers, tracker, comm.clock)
        self._mirrors: dict[tuple[int, int], Mirror] = {}  # by worker rank and shard
        self._packed_buffers = torch.empty(sum(buffer.nbytes for buffer in buffers), dtype=torch.uint8, device=device)

    def serve(self) -> PushReports:
        """Answer requests until every worker has finished or failed.

        Yields the example count and summed loss of each applied push, before the tracker counts it.
        """
        header = self._header_type.new_buffer()
        while self._prepare_receive():
            try:
                source = self._comm.recv(header, None, Tag.REQUEST)
                yield from self._route_message(source, self._header_type.from_tensor(header))
            except PeerLost as error:
                self._handle_failure(error)

    def _handle_request(self, source: int, header: HeaderT) -> PushReports:
        """Answer one request of the worker `source`."""
        if header.stop:
            self._tracker.request_stop(header.stop)
        worker = self._workers[source]
        worker.taken = max(worker.taken, header.taken)
        match header.kind:
            case Kind.FETCH:
                self._handle_fetch(source, header.piece)
            case Kind.PUSH:
                yield from self._handle_push(source, header)
            case Kind.STATUS:
                self._send_status(source, Tag.STATUS)
            case Kind.WAIT:
                self._waiting.add(source, header.version)
            case Kind.ROSTER:
                alive = {self._workers[rank].number for rank in self._get_live_workers()}
                dead = [number not in alive for number in range(self._initial_workers)]
                self._send_roster(source, torch.tensor(dead, dtype=torch.int64))
            case Kind.FINISH:
                self._handle_finish(source, header)

    def _handle_fetch(self, source: int, shard: int) -> None:
        weights, version = self._read_shard(shard)
        self._send_status(source, Tag.ANSWER, version)
        message = weights
        if self._codec:
            message = self._mirrors.setdefault((source, shard), Mirror(self._codec)).encode(weights)
            self._charge(round(self._codec.effort * len(weights)))
        self._send(message, source, Tag.WEIGHTS)

    def _send_status(self, to: int, tag: int, version: int = 0) -> None:
        self._send(self._build_answer(version).to_tensor(), to, tag)

    def _receive_buffers(self, source: int, header: HeaderT) -> None:
        """Receive the model buffers (such as batch-norm statistics) that a worker sends with its push to shard 0."""
        if header.piece == 0 and self._buffers:
            self._comm.recv(self._packed_buffers, source, Tag.BUFFERS)

    def _record_push(self, source: int, header: HeaderT) -> PushReports:
        """Record the progress reported with a worker's update, and yield the update's example count and loss.

        If it comes from the first live worker, the model buffers sent with it are copied.
        """
        if header.piece == 0 and self._buffers and source == min(self._get_live_workers()):
            unpack_buffers(self._packed_buffers, self._buffers)
        worker = self._workers[source]
        worker.applied += header.examples
        worker.waiting += header.waiting
        if header.examples:
            yield header.examples, header.loss
            self._tracker.record_push(header.examples, header.loss)

    def _receive_totals(self, source: int) -> WorkerTotals:
        totals = WorkerTotals.new_buffer()
        self._comm.recv(totals, source, Tag.PAYLOAD)
        return WorkerTotals.from_tensor(totals)

    def _send_roster(self, to: int, dead: Tensor) -> None:
        self._send(dead, to, Tag.DEAD)

    @abstractmethod
    def _prepare_receive(self) -> bool:
        """Do any pending work before receiving the next request. Return False if the server should stop."""

    @abstractmethod
    def _route_message(self, source: int, header: HeaderT) -> PushReports:
        """Handle a message from another server, or pass a live worker's request to `_handle_request`."""

    @abstractmethod
    def _handle_push(self, source: int, header: HeaderT) -> PushReports:
        """Receive the contents of a push, apply it, and count it with `_record_push`."""

    @abstractmethod
    def _handle_finish(self, source: int, header: HeaderT) -> None:
        """Record that the worker `source` has finished training."""

    @abstractmethod
    def _handle_failure(self, error: PeerLost) -> None:
        """Handle the rank failures reported in `error`, and raise if training cannot continue without those ranks."""

    @abstractmethod
    def _get_live_workers(self) -> Collection[int]:
        """Return the ranks of the workers that have not failed, including those that have finished."""

    @abstractmethod
    def _read_shard(self, shard: int) -> tuple[Tensor, int]:
        """Return a copy of the weights of `shard`, and its version (the number of updates applied)."""

    @abstractmethod
    def _build_answer(self, version: int) -> Answer:
        """Return the reply header that reports the training status and a shard's `version`."""

    @abstractmethod
    def _send(self, x: Tensor, to: int, tag: int) -> None:
        """Start sending `x`, without waiting for the receiver."""


class ShardServer(RequestHandler[RequestHeader]):
    """A parameter server without shard replication. It survives failed workers, but not a failed server.

    The other servers keep serving until the first one sends CLOSE, so that no rank waits for a server that has left.
    See `RequestHandler` for the arguments that are not listed here.

    Args:
        store: This rank's shards.
        on_gather: Callback that runs on the other servers when the first one sends GATHER or SAVE.
        answer_type: Layout of answer headers, which must match the clients'.

    Attributes:
        unsent: Each finished worker's compression residual [P], by rank. Only on the first server.
    """

    def __init__(
        self,
        comm: Communicator,
        shards: Partition,
        store: ShardStore,
        workers: dict[int, Worker],
        initial_workers: int,
        tracker: TaskTracker,
        charge: Callable[[int], None],
        on_gather: Callable[[RequestHeader], None],
        buffers: Sequence[Tensor] = (),
        codec: Codec | None = None,
        answer_type: type[Answer] = Answer,
    ) -> None:
        device = store.memory.device
        super().__init__(comm, shards, workers, initial_workers, tracker, charge, buffers, codec, RequestHeader, device)
        self.unsent: dict[int, Tensor] = {}
        self._store, self._on_gather, self._answer_type = store, on_gather, answer_type
        self._finished: list[int] = []
        self._awaits_close = comm.rank != 0
        self._pending_sends: list[tuple[int, Request]] = []  # with the receiver's rank

    def send_final_results(self, final: FinalHeader, errors: list[float]) -> None:
        """Send every finished worker the final weights, the per-epoch errors and the reason for stopping.

        All servers go through the workers in rank order. A worker receives its shards one after another from different
        servers, so servers that used different orders could deadlock.
        """
        for rank in sorted(self._finished):
            try:
                if self._comm.rank == 0:
                    self._comm.send(final.to_tensor(), rank, Tag.FINAL)
                    if errors:
                        self._comm.send(torch.tensor(errors, dtype=torch.float64), rank, Tag.FINAL)
                for piece in self._shards.owned_by(self._comm.rank):
                    self._comm.send(self._store.read(piece.slot), rank, Tag.WEIGHTS)
            except PeerLost as error:
                self._handle_failure(error)
        self._prune_sends()

    def notify_servers(self, kind: Kind, epoch: int) -> None:
        """Send a command (gather weights, save or close) from the first server to all other servers.

        `epoch` is the epoch that starts next.
        """
        for server in range(1, self._shards.owners):
            self._comm.send(RequestHeader(kind, version=epoch).to_tensor(), server, Tag.REQUEST)

    def _prepare_receive(self) -> bool:
        while self._working or self._awaits_close:
            try:
                self._release_waiting_workers()
            except PeerLost as error:
                self._handle_failure(error)
            else:
                return True
        return False

    def _release_waiting_workers(self) -> None:
        """End the epoch if a quorum has finished it, and answer the workers that are waiting for it to end."""
        for rank in self._waiting.poll():
            if self._waiting.remove(rank):  # it may have failed in the meantime
                self._send_status(rank, Tag.STATUS)

    def _route_message(self, source: int, header: RequestHeader) -> PushReports:
        if header.kind == Kind.CLOSE:
            self._awaits_close = False
        elif header.kind in (Kind.GATHER, Kind.SAVE):
            self._on_gather(header)
        elif source in self._working:  # a request that was in flight when its sender failed counts as lost
            yield from self._handle_request(source, header)

    def _handle_push(self, source: int, header: RequestHeader) -> PushReports:
        piece = self._shards.pieces[header.piece]
        x = self._store.get_receive_buffer(piece.slot)
        pushed = ReceivedPush.receive(self._comm, source, header.cuts, piece.start, x, self._codec)
        pushed.decode(x, self._store.weights(piece.slot), self._codec)
        if pushed.cuts:
            self._charge(pushed.decode_cost)
        self._receive_buffers(source, header)
        self._store.apply(piece.slot, x, header.version)
        self._charge(piece.length)
        yield from self._record_push(source, header)

    def _handle_finish(self, source: int, header: RequestHeader) -> None:
        self.left_out[source] = header.examples
        if self._comm.rank == 0:
            totals = self._receive_totals(source)
            if self._codec:
                unsent = self._store.memory.new_empty(sum(piece.length for piece in self._shards.pieces))
                get_untimed(self._comm).recv(unsent, source, Tag.UNSENT)
                self.unsent[source] = unsent
            self.worker_totals[source] = totals
        self._working.discard(source)
        self._finished.append(source)

    def _handle_failure(self, error: PeerLost) -> None:
        servers = frozenset(rank for rank in error.ranks if rank < self._shards.owners)
        if servers:
            raise PeerLost(servers) from error
        check_can_continue(self._comm, error)
        for rank in error.ranks & self._working:
            self._working.discard(rank)
            self._waiting.remove(rank)
            self._tracker.record_failure(self._workers[rank])
        self._finished = [rank for rank in self._finished if rank not in error.ranks]
        self._pending_sends = [(to, request) for to, request in self._pending_sends if to not in error.ranks]

    def _get_live_workers(self) -> Collection[int]:
        return self._working.union(self._finished)

    def _read_shard(self, shard: int) -> tuple[Tensor, int]:
        slot = self._shards.pieces[shard].slot
        return self._store.read(slot), self._store.versions[slot]

    def _build_answer(self, version: int) -> Answer:
        return self._answer_type.from_status(self._tracker.status(), version)

    def _send_roster(self, to: int, dead: Tensor) -> None:
        self._comm.send(dead, to, Tag.DEAD)  # blocking, unlike the other answers; simulated times depend on it

    def _send(self, x: Tensor, to: int, tag: int) -> None:
        self._prune_sends()
        self._pending_sends.append((to, self._comm.isend(x, to, tag)))

    def _prune_sends(self) -> None:
        """Forget the non-blocking sends that have completed, and handle any receivers that have failed."""
        pending, failed = [], frozenset[int]()
        for to, request in self._pending_sends:
            try:
                if not request.done():
                    pending.append((to, request))
            except PeerLost as error:
                failed |= error.ranks  # the communicator reports each failure only once
        self._pending_sends = pending
        if failed:
            self._handle_failure(PeerLost(failed))
