"""A parameter server that serves workers as the primary of some shards, and acts as a backup for other shards."""

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace

from torch import Tensor

from anabranch.comm.base import Communicator, check_can_continue
from anabranch.comm.compression import Codec
from anabranch.errors import PeerLost
from anabranch.strategies.parameter_server.messages import EpochAnswer, Outbox, Tag
from anabranch.strategies.parameter_server.partition import Partition
from anabranch.strategies.parameter_server.replicated.messages import (
    LEADER_SHARD,
    AllCopiesLost,
    Holders,
    Payload,
    ReplicatedHeader,
    ServerKind,
)
from anabranch.strategies.parameter_server.replicated.replication import Replication
from anabranch.strategies.parameter_server.shard_server import PushReports, RequestHandler, TaskTracker, Worker
from anabranch.strategies.parameter_server.transport import SIGNALLED, TaskStatus, WorkerTotals
from anabranch.strategies.parameter_server.update import Update


class ReplicatedServer(RequestHandler[ReplicatedHeader]):
    """A parameter server whose shards are replicated on other servers, so that training survives rank failures.

    The primary of the first shard is the leader, which tracks the task's progress for all servers.
    See `RequestHandler` for the arguments that are not listed here.

    Args:
        copies: Replication factor.
        weights: Initial weights, [P].
        update: Specification of how a push changes the weights.
        epoch: Epoch in which the task starts.

    Attributes:
        copies: Shard copies that this server stores.
    """

    def __init__(
        self,
        comm: Communicator,
        shards: Partition,
        copies: int,
        weights: Tensor,
        update: Update,
        workers: dict[int, Worker],
        initial_workers: int,
        tracker: TaskTracker,
        charge: Callable[[int], None],
        buffers: Sequence[Tensor] = (),
        codec: Codec | None = None,
        epoch: int = 0,
    ) -> None:
        super().__init__(
            comm, shards, workers, initial_workers, tracker, charge, buffers, codec, ReplicatedHeader, weights.device
        )
        self._epoch, self._open = epoch, True
        self._dead = frozenset[int]()
        self._counted_dead: set[int] = set()  # failed workers that the tracker knows of
        self._holders, self._outbox = Holders(shards, copies), Outbox(comm)
        self.copies = Replication(
            comm, self._outbox, self._holders, shards, weights, update, codec, charge, self._export_leader_state
        )
        self._committed_status = tracker.status()
        self._pending_statuses = deque[tuple[int, TaskStatus]]()  # with the sequence number that commits each

    @property
    def is_leader(self) -> bool:
        """Whether this server tracks training progress for all servers.

        This server, the leader, is the primary of the first shard.
        """
        return self._holders.primary(LEADER_SHARD) == self._comm.rank

    def count_staleness(self, shards: Iterable[int]) -> Counter[int]:
        """Return the staleness histogram of the pushes to `shards`."""
        return sum((self.copies[shard].staleness for shard in shards), Counter())

    def gather_shards(self, epoch: int, *, with_optimizer: bool) -> Iterator[tuple[int, Payload]]:
        """Collect all parameter shards from their primary servers, and yield (shard index, exported state) pairs.

        It is called on the leader, and first advances all servers to `epoch`.
        """
        self._epoch = max(self._epoch, epoch)
        self._notify_servers(ReplicatedHeader(ServerKind.ADVANCE, epoch=epoch))
        remaining, requested_from = deque(range(len(self._shards.pieces))), dict[int, int]()
        request = ReplicatedHeader(ServerKind.GATHER_STATE if with_optimizer else ServerKind.GATHER)
        while remaining:
            shard = remaining.popleft()
            server = self._holders.primary(shard)
            if server == self._comm.rank:
                yield shard, self.copies[shard].export(with_optimizer=with_optimizer)
            elif requested_from.get(shard) != server:
                self._send(replace(request, piece=shard).to_tensor(), server, Tag.REQUEST)
                requested_from[shard] = server
                remaining.append(shard)
            else:
                try:
                    payload = Payload.receive(self._comm, server, Tag.GATHERED, self._device)
                except PeerLost as error:
                    self.remove_failed(error.ranks)
                    remaining.append(shard)
                else:
                    yield shard, payload

    def remove_failed(self, ranks: frozenset[int]) -> None:
        """Remove the failed `ranks`, and take over the duties of failed servers if this server is next in line.

        It may become the primary of some shards, or the leader.
        """
        newly_dead = ranks - self._dead
        if not newly_dead:
            return
        self._dead |= newly_dead
        was_leader = self.is_leader
        self._holders.remove_failed(newly_dead)
        self._working -= newly_dead
        for rank in newly_dead:
            self._waiting.remove(rank)
        if self.is_leader and not was_leader:
            if state := self.copies.leader_state:  # None if the failed leader had replicated nothing
                self._restore_leader_state(state)
            self._tracker.become_leader()
        if self.is_leader:
            for rank in sorted((self._dead & self._workers.keys()) - self._counted_dead - self.worker_totals.keys()):
                self._counted_dead.add(rank)
                self._tracker.record_failure(self._workers[rank])
        if self._open:  # after the end, the survivors share the weights instead of making new copies
            self.copies.remove_failed(newly_dead)
        if self.is_leader and not was_leader:
            self._queue_status()

    def _prepare_receive(self) -> bool:
        while True:
            if self.is_leader:
                self._release_waiting_workers()
            for rank, tag in self.copies.pop_due_replies():
                self._send_status(rank, tag)
            self._outbox.prune()
            if not self._outbox.lost - self._dead:
                break
            self.remove_failed(self._outbox.lost)
        if self._open and self.is_leader and not self._working and not self.copies.has_deferred_replies(LEADER_SHARD):
            self._close()
        return self._open

    def _release_waiting_workers(self) -> None:
        """End the epoch if enough workers have finished it, and let the waiting workers continue.

        The replies are sent once the backups have recorded the end of the epoch.
        """
        if not self._waiting:
            return
        epoch = self._tracker.status().epoch
        ready = self._waiting.poll()
        if self._tracker.status().epoch != epoch:
            self.copies.replicate(ReplicatedHeader(ServerKind.ENTRY))
            self._queue_status()
        for rank in ready:
            if self._waiting.remove(rank):
                self.copies.defer_reply(LEADER_SHARD, rank, Tag.STATUS)

    def _close(self) -> None:
        """Notify all servers and workers that training has finished.

        Every server repeats the notification, because the leader may fail while sending it.
        """
        self._open = False
        self._notify_servers(ReplicatedHeader(ServerKind.CLOSE))
        for rank in sorted(self._get_live_workers()):  # a worker may still wait for the answer to its FINISH
            self._send_status(rank, Tag.FINAL)

    def _notify_servers(self, header: ReplicatedHeader) -> None:
        for server in range(self._shards.owners):
            if server != self._comm.rank and server not in self._dead:
                self._send(header.to_tensor(), server, Tag.REQUEST)

    def _route_message(self, source: int, header: ReplicatedHeader) -> PushReports:
        if source in self._dead:
            return  # it was in flight when its sender failed: another rank repeats it, or it counts as lost
        if source in self._workers:
            self._accept_primary(header.piece, self._comm.rank)
            yield from self._handle_request(source, header)
        else:
            self._handle_server_message(source, header)

    def _handle_server_message(self, source: int, header: ReplicatedHeader) -> None:
        match header.kind:
            case ServerKind.CLOSE:
                self._close()
            case ServerKind.ACK:
                self.copies.acknowledge(source, header)
            case ServerKind.ADVANCE:
                self._epoch = max(self._epoch, header.epoch)
            case ServerKind.GATHER | ServerKind.GATHER_STATE:
                self._accept_primary(header.piece, self._comm.rank)
                payload = self.copies[header.piece].export(with_optimizer=header.kind == ServerKind.GATHER_STATE)
                payload.send(self._outbox, source, Tag.GATHERED)
            case _:
                self._accept_primary(header.piece, source)
                self.copies.apply_from_primary(source, header)

    def _accept_primary(self, shard: int, server: int) -> None:
        """Record that `server` has taken over as the primary server of `shard`.

        A message that treats `server` as the shard's primary implies these failures.
        All servers ahead of it in the failover order are marked as failed.
        """
        self.remove_failed(self._holders.get_predecessors(shard, server))

    def _handle_push(self, source: int, header: ReplicatedHeader) -> PushReports:
        pushed = self.copies.receive_push(source, header)
        self._receive_buffers(source, header)
        header = replace(header, worker=source, epoch=self._epoch)
        if self.copies.apply_if_new(header, pushed):
            yield from self._record_push(source, header)
            self.copies.replicate(header, pushed)
            if header.piece == LEADER_SHARD:
                self._queue_status()
        self.copies.defer_reply(header.piece, source, Tag.DONE)

    def _handle_finish(self, source: int, header: ReplicatedHeader) -> None:
        self.worker_totals[source] = self._receive_totals(source)
        self.left_out[source] = header.examples
        self._working.discard(source)
        self.copies.replicate(header)
        self.copies.defer_reply(LEADER_SHARD, source, Tag.FINAL)

    def _handle_failure(self, error: PeerLost) -> None:
        if isinstance(error, AllCopiesLost):
            raise error
        check_can_continue(self._comm, error)
        self.remove_failed(error.ranks)

    def _get_live_workers(self) -> Collection[int]:
        return self._workers.keys() - self._dead

    def _read_shard(self, shard: int) -> tuple[Tensor, int]:
        copy = self.copies[shard]
        return copy.weights.clone(), copy.version

    def _queue_status(self) -> None:
        """Queue the current training status, which workers will see once the backup servers have acknowledged it.

        A worker exits when it learns that the task has ended, so a server failure must not undo that status.
        """
        self._pending_statuses.append((self.copies[LEADER_SHARD].sequence, self._tracker.status()))

    def _build_answer(self, version: int) -> EpochAnswer:
        while self._pending_statuses and self._pending_statuses[0][0] <= self.copies.get_committed(LEADER_SHARD):
            self._committed_status = self._pending_statuses.popleft()[1]
        current = self._tracker.status()
        stop = current.stop if current.stop >= SIGNALLED else self._committed_status.stop
        return EpochAnswer.from_status(replace(self._committed_status, stop=stop, deaths=current.deaths), version)

    def _send(self, x: Tensor, to: int, tag: int) -> None:
        self._outbox.send(x, to, tag)

    def _export_leader_state(self) -> Payload:
        """Serialize the training progress and model buffers, so that another server can take over if this one fails."""
        metadata = {  # sent as JSON, so simulated times depend on the lengths of these keys
            "task": self._tracker.state_dict(),
            "epoch": self._epoch,
            "workers": [[rank, *worker.to_list()] for rank, worker in self._workers.items()],
            "summary": [[rank, *totals.to_list()] for rank, totals in self.worker_totals.items()],
            "left_out": list(self.left_out.items()),
            "counted": sorted(self._counted_dead),
        }
        return Payload.pack(metadata, {str(index): buffer for index, buffer in enumerate(self._buffers)}, self._device)

    def _restore_leader_state(self, state: Payload) -> None:
        metadata = state.metadata
        for rank, *numbers in metadata["workers"]:
            worker, saved = self._workers[rank], Worker.from_list(numbers)
            worker.taken, worker.applied = max(worker.taken, saved.taken), saved.applied
            worker.waiting = saved.waiting
        self.worker_totals = {rank: WorkerTotals.from_list(numbers) for rank, *numbers in metadata["summary"]}
        self.left_out = dict(metadata["left_out"])
        self._working -= self.worker_totals.keys()
        self._epoch = max(self._epoch, metadata["epoch"])
        self._counted_dead = set(metadata["counted"])
        for buffer, saved_buffer in zip(self._buffers, state.tensors().values(), strict=True):
            buffer.copy_(saved_buffer)
        self._tracker.load_state_dict(metadata["task"])
