"""Primary-backup replication, which keeps the copies of a parameter shard identical on several servers.

The primary of a shard numbers its operations as log entries, and forwards them to the other servers that store the
shard, the backups. An entry is committed when all backups have acknowledged it. Workers get their replies only then.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import Codec
from anabranch.optim import FlatOptimizer
from anabranch.strategies.parameter_server.encoder import ReceivedPush
from anabranch.strategies.parameter_server.messages import Outbox, Tag
from anabranch.strategies.parameter_server.partition import Partition, Piece
from anabranch.strategies.parameter_server.replicated.messages import (
    LEADER_SHARD,
    AllCopiesLost,
    Holders,
    Payload,
    ReplicatedHeader,
    ServerKind,
)
from anabranch.strategies.parameter_server.update import Descend, ShardStore, Update

WEIGHTS = "weights"
_OPTIMIZER_PREFIX = "rule."
_STARTS = "starts"


class ShardCopy:
    """One server's copy of a parameter shard, with its optimizer state.

    Copies that apply the same log entries in the same order are bitwise identical.

    Args:
        piece: Range of the flat weight vector that the shard covers.
        weights: Initial weights of all shards, [P].
        update: Specification of how a push changes the weights.

    Attributes:
        sequence: Sequence number of the last log entry in this copy.
        epoch: Epoch whose learning rate the last push used.
    """

    def __init__(self, piece: Piece, weights: Tensor, update: Update) -> None:
        self.sequence = self.epoch = 0
        self._last_push = dict[int, int]()  # the number of each worker's last push, by rank
        self._optimizer: FlatOptimizer | None = None
        only_piece = Piece(piece.start, piece.stop, piece.owner, 0, 0)
        self._store = ShardStore([only_piece], weights, update, self._build_optimizer)

    @property
    def weights(self) -> Tensor:
        """The weights of this parameter shard, returned without copying.

        They have shape [n].
        """
        return self._store.memory

    @property
    def version(self) -> int:
        """The number of worker updates applied to this shard."""
        return self._store.versions[0]

    @property
    def staleness(self) -> Counter[int]:
        """The staleness histogram of the applied pushes."""
        return self._store.staleness

    def has_applied(self, worker: int, number: int) -> bool:
        """Return whether the push with this `number` from rank `worker` has already been applied."""
        return self._last_push.get(worker, 0) >= number

    def apply(self, x: Tensor, base: int, worker: int, number: int, epoch: int) -> None:
        """Apply a worker's update `x`, computed from version `base` of the weights. `x` may be overwritten.

        `x` has shape [n].
        """
        if self._optimizer is not None and epoch > self.epoch:
            self._optimizer.advance(epoch)
        self._store.apply(0, x, min(base, self.version))  # a failed primary may not have forwarded its last pushes
        self._last_push[worker], self.epoch = number, max(epoch, self.epoch)

    def state(self) -> dict[str, Tensor]:
        """Return the optimizer state."""
        return self._optimizer.state() if self._optimizer is not None else {}

    def resume(self, state: dict[str, Tensor]) -> None:
        """Restore the optimizer state of an earlier run."""
        if self._optimizer is not None:
            self._optimizer.restore(state)

    def export(self, *, with_optimizer: bool = True) -> Payload:
        """Serialize this shard's weights, counters and, optionally, optimizer state for sending to another server."""
        tensors = {WEIGHTS: self.weights}
        if with_optimizer:
            tensors |= {_OPTIMIZER_PREFIX + name: tensor for name, tensor in self.state().items()}
        metadata = {
            "sequence": self.sequence,
            "epoch": self.epoch,
            "version": self.version,
            "last": list(self._last_push.items()),
            "staleness": list(self.staleness.items()),
        }
        return Payload.pack(metadata, tensors, self.weights.device)

    def restore(self, payload: Payload) -> None:
        """Overwrite this shard's weights, counters and optimizer state with another server's exported `payload`."""
        metadata, tensors = payload.metadata, payload.tensors()
        self.sequence, self.epoch = metadata["sequence"], metadata["epoch"]
        self._store.versions[0] = metadata["version"]
        self._last_push = {int(worker): int(number) for worker, number in metadata["last"]}
        self._store.staleness = Counter({int(age): int(pushes) for age, pushes in metadata["staleness"]})
        self.weights.copy_(tensors[WEIGHTS])
        if self._optimizer is not None:
            self._optimizer.restore(extract_optimizer_state(tensors))
            self._optimizer.advance(self.epoch)

    def _build_optimizer(self, update: Descend, weights: Tensor) -> FlatOptimizer:
        self._optimizer = update.owner_rule.build(weights)
        return self._optimizer


def extract_optimizer_state(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the optimizer state contained in the tensors that `ShardCopy.export` produced."""
    prefix = _OPTIMIZER_PREFIX
    return {name.removeprefix(prefix): tensor for name, tensor in tensors.items() if name.startswith(prefix)}


class Snapshot:
    """The optimizer state of all shards in checkpoint format, which lets a run resume with a different sharding.

    Per-weight state is stored as one tensor [P]. A scalar, such as the step count, has one value per shard.

    Args:
        length: Total number of weights, P.
        tensors: The `tensors` attribute of an earlier snapshot.
    """

    def __init__(self, length: int, tensors: dict[str, Tensor] | None = None) -> None:
        self.tensors = dict(tensors or {})
        self._length = length

    def put(self, shards: Partition, shard: int, state: dict[str, Tensor]) -> None:
        """Store the optimizer state of one shard."""
        piece = shards.pieces[shard]
        if state and _STARTS not in self.tensors:
            self.tensors[_STARTS] = torch.tensor([shard_piece.start for shard_piece in shards.pieces])
        for name, tensor in state.items():
            per_weight = tensor.dim() > 0
            size = self._length if per_weight else len(shards.pieces)
            stored = self.tensors.setdefault(name, tensor.new_zeros(size))
            if per_weight:
                stored[piece.start : piece.stop] = tensor
            else:
                stored[shard] = tensor

    def state(self, piece: Piece) -> dict[str, Tensor]:
        """Return the saved optimizer state for the slice `piece` of the flat weights.

        The slice need not match a stored shard.
        """
        if _STARTS not in self.tensors:
            return {}
        shard = int((self.tensors[_STARTS] <= piece.start).sum()) - 1
        return {
            name: stored[piece.start : piece.stop] if len(stored) == self._length else stored[shard].clone()
            for name, stored in self.tensors.items()
            if name != _STARTS
        }


class Backups:
    """A primary server's record of which updates to a shard each backup server has acknowledged.

    Each update is one entry of the replication log.

    It also queues the replies to workers that wait for these acknowledgments. The initial `servers` are up to date.
    """

    def __init__(self, servers: Iterable[int] = ()) -> None:
        self._acknowledged = dict.fromkeys(servers, 0)  # the last entry that each backup has
        self._deferred = deque[tuple[int, int, int]]()  # the entry that a reply waits for, its receiver and its tag

    def __contains__(self, server: int) -> bool:
        return server in self._acknowledged

    @property
    def has_deferred_replies(self) -> bool:
        """Whether any reply to a worker is still queued."""
        return bool(self._deferred)

    def add(self, server: int) -> None:
        """Register `server` as a new backup, which has not yet acknowledged its copy of the shard."""
        self._acknowledged[server] = -1

    def acknowledge(self, server: int, sequence: int) -> None:
        """Record that the backup `server` has all log entries up to `sequence`."""
        if server in self._acknowledged:
            self._acknowledged[server] = max(self._acknowledged[server], sequence)

    def remove_failed(self, ranks: Iterable[int]) -> None:
        """Stop waiting for the failed `ranks`, and drop the replies to them."""
        failed = set(ranks)
        self._acknowledged = {server: last for server, last in self._acknowledged.items() if server not in failed}
        self._deferred = deque(reply for reply in self._deferred if reply[1] not in failed)

    def defer_reply(self, sequence: int, rank: int, tag: int) -> None:
        """Queue a reply to `rank` until all backups have acknowledged the log entry `sequence`."""
        self._deferred.append((sequence, rank, tag))

    def get_committed(self, last: int) -> int:
        """Return the sequence number of the newest replication log entry that all backups have acknowledged.

        Returns `last` if there are no backups.
        """
        return min(self._acknowledged.values(), default=last)

    def pop_due_replies(self) -> Iterator[tuple[int, int]]:
        """Yield and dequeue the (rank, tag) of each deferred reply whose update all backups have acknowledged."""
        while self._deferred and self._deferred[0][0] <= self.get_committed(self._deferred[0][0]):
            _, rank, tag = self._deferred.popleft()
            yield rank, tag


class Replication:
    """The shard copies on one server, which is the primary of some shards and a backup of the others.

    Args:
        comm: Communicator whose first ranks are the servers.
        outbox: This rank's pending sends.
        holders: This rank's view of which servers store each shard.
        shards: Partition of the parameters.
        weights: Initial weights, [P].
        update: Specification of how a push changes the weights.
        codec: Codec with which pushes are compressed, or None.
        charge: Callback that accounts for simulated time, given the number of updated weights.
        export_leader_state: Function that returns the state which the next leader needs. This state accompanies each
            log entry of the first shard.

    Attributes:
        leader_state: Most recent leader state that this server has received.
    """

    def __init__(
        self,
        comm: Communicator,
        outbox: Outbox,
        holders: Holders,
        shards: Partition,
        weights: Tensor,
        update: Update,
        codec: Codec | None,
        charge: Callable[[int], None],
        export_leader_state: Callable[[], Payload],
    ) -> None:
        self.leader_state: Payload | None = None
        self._comm, self._outbox, self._holders, self._shards = comm, outbox, holders, shards
        self._weights, self._update, self._codec, self._charge = weights, update, codec, charge
        self._export_leader_state = export_leader_state
        held = [shard for shard in range(len(shards.pieces)) if comm.rank in holders.get_holders(shard)]
        self._copies = {shard: self._build_copy(shard) for shard in held}
        self._backups = {
            shard: Backups(holders.get_holders(shard)[1:]) for shard in holders.get_primary_shards(comm.rank)
        }
        self._unreplicated: int | None = None  # the shard between `apply_if_new` and `replicate`

    def __getitem__(self, shard: int) -> ShardCopy:
        """Return this server's copy of `shard`.

        A missing copy raises `AllCopiesLost`, because it is requested only if all servers that had one have failed.
        """
        if shard not in self._copies:
            raise AllCopiesLost(self._holders.dead)
        return self._copies[shard]

    def resume(self, snapshot: Snapshot) -> None:
        """Restore the optimizer state of an earlier run."""
        for shard, copy in self._copies.items():
            copy.resume(snapshot.state(self._shards.pieces[shard]))

    def receive_push(self, source: int, header: ReplicatedHeader) -> ReceivedPush:
        """Receive a worker's update from rank `source`, as described by `header`."""
        piece, weights = self._shards.pieces[header.piece], self._copies[header.piece].weights
        return ReceivedPush.receive(
            self._comm, source, header.cuts, piece.start, torch.empty_like(weights), self._codec
        )

    def apply_if_new(self, header: ReplicatedHeader, pushed: ReceivedPush) -> bool:
        """Apply a push on the primary server unless it is a duplicate, and return whether it was applied.

        If it was, the caller must call `replicate` next.
        """
        copy = self._copies[header.piece]
        if copy.has_applied(header.worker, header.number):
            return False
        self._unreplicated = header.piece
        self._apply(copy, header, pushed)
        return True

    def replicate(self, header: ReplicatedHeader, pushed: ReceivedPush | None = None) -> None:
        """Forward an applied update to the shard's backup servers as the next replication log entry.

        If `pushed` is None, the entry has only the leader state.
        """
        shard, copy = header.piece, self._copies[header.piece]
        copy.sequence += 1
        self._unreplicated = None
        leader_state = self._export_leader_state() if shard == LEADER_SHARD else None
        entry = replace(header, kind=ServerKind.ENTRY, sequence=copy.sequence)
        for server in self._holders.get_holders(shard)[1:]:
            if server not in self._backups[shard]:
                continue  # it gets the complete shard below
            self._outbox.send(entry.to_tensor(), server, Tag.REQUEST)
            if pushed:
                pushed.send(self._outbox, server)
            if leader_state:
                leader_state.send(self._outbox, server, Tag.LEADER_STATE)
        self._initialize_backups(shard)

    def defer_reply(self, shard: int, rank: int, tag: int) -> None:
        """Delay the reply to the worker `rank` until all backups have acknowledged the latest update to `shard`."""
        self._backups[shard].defer_reply(self._copies[shard].sequence, rank, tag)

    def pop_due_replies(self) -> list[tuple[int, int]]:
        """Dequeue the deferred replies to workers that are now safe to send, and return their (rank, tag) pairs.

        A reply is safe to send once all backups have acknowledged its log entry.
        """
        return [reply for backups in self._backups.values() for reply in backups.pop_due_replies()]

    def has_deferred_replies(self, shard: int) -> bool:
        """Return whether a reply to a worker about `shard` is still waiting for the backup servers."""
        return self._backups[shard].has_deferred_replies

    def get_committed(self, shard: int) -> int:
        """Return the sequence number of the newest log entry of `shard` that all backup servers have acknowledged.

        That entry would survive a failure of the primary.
        """
        return self._backups[shard].get_committed(self._copies[shard].sequence)

    def apply_from_primary(self, source: int, header: ReplicatedHeader) -> None:
        """Receive a log entry or a full shard copy from the primary server `source`, apply it, and acknowledge it.

        If the primary fails while sending, the local copy is left unchanged.
        """
        shard, device = header.piece, self._weights.device
        full_copy = Payload.receive(self._comm, source, Tag.COPY, device) if header.kind == ServerKind.COPY else None
        pushed = self.receive_push(source, header) if header.number and not full_copy else None
        if shard == LEADER_SHARD:
            self.leader_state = Payload.receive(self._comm, source, Tag.LEADER_STATE, device)
        if full_copy:
            self._copies[shard] = self._build_copy(shard)
            self._copies[shard].restore(full_copy)
        elif pushed:
            self._apply(self._copies[shard], header, pushed)
        self._copies[shard].sequence = header.sequence
        ack = ReplicatedHeader(ServerKind.ACK, shard, sequence=header.sequence)
        self._outbox.send(ack.to_tensor(), source, Tag.REQUEST)

    def acknowledge(self, server: int, header: ReplicatedHeader) -> None:
        """Record an acknowledgment from the backup `server`."""
        self._backups[header.piece].acknowledge(server, header.sequence)

    def remove_failed(self, ranks: frozenset[int]) -> None:
        """Remove the failed `ranks`, and send shard copies to the backup servers that replace them.

        The caller must already have removed `ranks` from `holders`.
        This server sends the shards of which it is the primary, and stops waiting for the failed ranks.
        """
        for backups in self._backups.values():
            backups.remove_failed(ranks)
        for shard in self._holders.get_primary_shards(self._comm.rank):
            self._backups.setdefault(shard, Backups())
            if shard != self._unreplicated:
                self._initialize_backups(shard)

    def _initialize_backups(self, shard: int) -> None:
        """Send a full copy of `shard` to each backup server that this primary has not yet initialized.

        This includes backups that were updated by a previous primary.
        """
        for server in self._holders.get_holders(shard)[1:]:
            if server not in self._backups[shard]:
                copy = self[shard]
                self._backups[shard].add(server)
                header = ReplicatedHeader(ServerKind.COPY, shard, sequence=copy.sequence)
                self._outbox.send(header.to_tensor(), server, Tag.REQUEST)
                copy.export().send(self._outbox, server, Tag.COPY)
                if shard == LEADER_SHARD:
                    self._export_leader_state().send(self._outbox, server, Tag.LEADER_STATE)

    def _apply(self, copy: ShardCopy, header: ReplicatedHeader, pushed: ReceivedPush) -> None:
        x = torch.empty_like(copy.weights)  # the message itself must reach the backups unchanged
        pushed.decode(x, copy.weights, self._codec)
        if pushed.cuts:
            self._charge(pushed.decode_cost)
        copy.apply(x, header.version, header.worker, header.number, header.epoch)
        self._charge(len(x))

    def _build_copy(self, shard: int) -> ShardCopy:
        return ShardCopy(self._shards.pieces[shard], self._weights, self._update)
