"""The copies that one server holds, and how they stay the same as those of others."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import Codec
from anabranch.strategies.parameter_server.encoder import Pushed
from anabranch.strategies.parameter_server.messages import Tag
from anabranch.strategies.parameter_server.outbox import Outbox
from anabranch.strategies.parameter_server.partition import Partition
from anabranch.strategies.parameter_server.replicated.holders import AllCopiesLost, Holders
from anabranch.strategies.parameter_server.replicated.messages import Between, Order, Parcel
from anabranch.strategies.parameter_server.replicated.shard import ShardCopy, Snapshot
from anabranch.strategies.parameter_server.update import Update

FIRST = 0
"""The number of the shard whose primary counts for all: an account goes with each of its entries."""


class Replication:
    """One server's copies: it is primary of some, and follows the primaries of the others.

    Args:
        comm: ranks 0, 1, … are the servers.
        outbox: of this rank.
        holders: who holds what.
        shards: how the parameters are cut.
        weights: [P], all weights at the start.
        update: what a push does.
        codec: of what is pushed, if it is compressed.
        charge: told how many weights were updated.
        account: tells what the successor of the first shard's primary must know.

    Attributes:
        account: the last one that came from another server.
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
        account: Callable[[], Parcel],
    ) -> None:
        self.account: Parcel | None = None
        self._comm, self._outbox, self._holders, self._shards = comm, outbox, holders, shards
        self._weights, self._update, self._codec, self._charge = weights, update, codec, charge
        self._tell = account
        held = [number for number in range(len(shards.pieces)) if comm.rank in holders.of(number)]
        self._copies = {number: self._new(number) for number in held}
        self._backups = {number: Backups(holders.of(number)[1:]) for number in holders.led_by(comm.rank)}
        self._busy: int | None = None

    def __getitem__(self, shard: int) -> ShardCopy:
        """This server's copy of the shard of that number.

        Raises:
            AllCopiesLost: it has none, though it was asked.
        """
        if shard not in self._copies:
            raise AllCopiesLost(self._holders.dead)
        return self._copies[shard]

    def resume(self, snapshot: Snapshot) -> None:
        """Go on with what the update rule of an earlier run kept."""
        for number, copy in self._copies.items():
            copy.resume(snapshot.state(self._shards.pieces[number]))

    def begin(self, order: Order, pushed: Pushed) -> bool:
        """As the primary, do what a worker has pushed; whether that was new. `finish` must follow."""
        copy = self._copies[order.piece]
        if copy.has(order.worker, order.number):
            return False
        self._busy = order.piece
        self._apply(copy, order, pushed)
        return True

    def finish(self, order: Order, pushed: Pushed | None = None) -> None:
        """Pass on what was done to a shard, or, without a push, what the first one's account tells now."""
        shard, copy = order.piece, self._copies[order.piece]
        copy.sequence += 1
        self._busy = None
        account = self._tell() if shard == FIRST else None
        entry = replace(order, kind=Between.ENTRY, sequence=copy.sequence)
        for server in self._holders.of(shard)[1:]:
            if server not in self._backups[shard]:
                continue  # it is sent the whole below
            self._outbox.send(entry.tensor(), server, Tag.REQUEST)
            if pushed:
                pushed.send(self._outbox, server)
            if account:
                account.send(self._outbox, server, Tag.ACCOUNT)
        self._supply(shard)

    def promise(self, shard: int, rank: int, tag: int) -> None:
        """Answer `rank` when all holders of the shard have what this server has of it."""
        self._backups[shard].promise(self._copies[shard].sequence, rank, tag)

    def due(self) -> list[tuple[int, int]]:
        """Whom to answer now, with which tag."""
        return [found for backups in self._backups.values() for found in backups.due()]

    def safe(self, shard: int) -> int:
        """The last entry of a shard that no death of its primary can undo."""
        return self._backups[shard].safe(self._copies[shard].sequence)

    def owes(self, shard: int) -> bool:
        """Whether somebody was promised an answer, and has none."""
        return self._backups[shard].owes

    def follow(self, source: int, order: Order) -> None:
        """As another holder, take in what the primary `source` tells: all of it, or nothing if it dies over it."""
        shard, device = order.piece, self._weights.device
        whole = Parcel.receive(self._comm, source, Tag.COPY, device) if order.kind == Between.COPY else None
        pushed = self.receive(source, order) if order.number and not whole else None
        if shard == FIRST:
            self.account = Parcel.receive(self._comm, source, Tag.ACCOUNT, device)
        if whole:
            self._copies[shard] = self._new(shard)
            self._copies[shard].restore(whole)
        elif pushed:
            self._apply(self._copies[shard], order, pushed)
        self._copies[shard].sequence = order.sequence
        kept = Order(Between.KEPT, shard, sequence=order.sequence)
        self._outbox.send(kept.tensor(), source, Tag.REQUEST)

    def keeps(self, server: int, order: Order) -> None:
        """As the primary, hear how far another holder is."""
        self._backups[order.piece].keeps(server, order.sequence)

    def lose(self, ranks: frozenset[int]) -> None:
        """Go on without ranks that have died, as `holders` knows."""
        for backups in self._backups.values():
            backups.lose(ranks)
        for shard in self._holders.led_by(self._comm.rank):
            self._backups.setdefault(shard, Backups())
            if shard != self._busy:
                self._supply(shard)

    def receive(self, source: int, order: Order) -> Pushed:
        """The push that comes with `order`."""
        piece, weights = self._shards.pieces[order.piece], self._copies[order.piece].weights
        return Pushed.receive(self._comm, source, order.cuts, piece.start, torch.empty_like(weights), self._codec)

    def _supply(self, shard: int) -> None:
        """Send the whole shard to holders that have nothing of it, or another past."""
        for server in self._holders.of(shard)[1:]:
            if server not in self._backups[shard]:
                copy = self[shard]
                self._backups[shard].add(server)
                self._outbox.send(Order(Between.COPY, shard, sequence=copy.sequence).tensor(), server, Tag.REQUEST)
                copy.parcel().send(self._outbox, server, Tag.COPY)
                if shard == FIRST:
                    self._tell().send(self._outbox, server, Tag.ACCOUNT)

    def _apply(self, copy: ShardCopy, order: Order, pushed: Pushed) -> None:
        x = torch.empty_like(copy.weights)  # not the message itself: others are to get that as it came
        pushed.decode(x, copy.weights, self._codec)
        if pushed.cuts:
            self._charge(pushed.effort)
        copy.apply(x, order.version, order.worker, order.number, order.epoch)
        self._charge(len(x))

    def _new(self, shard: int) -> ShardCopy:
        return ShardCopy(self._shards.pieces[shard], self._weights, self._update)


class Backups:
    """Of one shard. At first each of `servers` has what the primary has."""

    def __init__(self, servers: Iterable[int] = ()) -> None:
        self._kept = dict.fromkeys(servers, 0)  # up to which entry
        self._promised = deque[tuple[int, int, int]]()  # after which entry, to which rank, with which tag

    def __contains__(self, server: int) -> bool:
        """Whether it was given the shard."""
        return server in self._kept

    def add(self, server: int) -> None:
        """It was sent the shard, and has not said that it has it."""
        self._kept[server] = -1

    def keeps(self, server: int, sequence: int) -> None:
        """It has all up to that entry."""
        if server in self._kept:
            self._kept[server] = max(self._kept[server], sequence)

    def lose(self, ranks: Iterable[int]) -> None:
        """They are dead: nobody waits for them, and they for nothing."""
        gone = set(ranks)
        self._kept = {server: kept for server, kept in self._kept.items() if server not in gone}
        self._promised = deque(promise for promise in self._promised if promise[1] not in gone)

    def promise(self, sequence: int, rank: int, tag: int) -> None:
        """Answer `rank` when all holders have that entry."""
        self._promised.append((sequence, rank, tag))

    def safe(self, last: int) -> int:
        """Up to which entry all holders have the shard, if `last` is the latest one."""
        return min(self._kept.values(), default=last)

    @property
    def owes(self) -> bool:
        """Whether somebody waits."""
        return bool(self._promised)

    def due(self) -> Iterator[tuple[int, int]]:
        """Who is to be answered now, with which tag."""
        while self._promised and self._promised[0][0] <= self.safe(self._promised[0][0]):
            _, rank, tag = self._promised.popleft()
            yield rank, tag
