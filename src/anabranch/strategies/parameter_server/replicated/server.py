"""The loop in which a server answers workers for the shards of which it is primary, and follows other primaries."""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import Codec
from anabranch.errors import PeerLost
from anabranch.strategies.parameter_server.encoder import Mirror
from anabranch.strategies.parameter_server.messages import EpochAnswer, Kind, Tag, unpack
from anabranch.strategies.parameter_server.outbox import Outbox
from anabranch.strategies.parameter_server.partition import Partition
from anabranch.strategies.parameter_server.replicated.holders import AllCopiesLost, Holders
from anabranch.strategies.parameter_server.replicated.messages import Between, Order, Parcel
from anabranch.strategies.parameter_server.replicated.replication import FIRST, Replication
from anabranch.strategies.parameter_server.tracker import TaskTracker, Waiting, Worker
from anabranch.strategies.parameter_server.transport import SIGNALLED, TaskStatus, WorkerTotals
from anabranch.strategies.parameter_server.update import Update


class CopyServer:
    """Serves until all workers have said farewell or died. The primary of the first shard counts for all.

    Args:
        comm: ranks 0, 1, … are the servers, the others workers.
        shards: how the parameters are cut, over all servers.
        copies: of each shard.
        weights: [P], all weights at the start.
        update: what a push does.
        workers: those that are alive, by their rank.
        initial_workers: how many workers there were at first.
        tracker: of the task.
        charge: told how many weights were updated, for worlds in which that takes virtual time.
        buffers: of the model: at the first server they become those of the first worker that lives.
        codec: of what is pushed and fetched, if it is compressed.
        epoch: in which the task begins.

    Attributes:
        labours: of the workers that have ended, by rank.
        left_out: examples of their passes that they have not used, likewise.
        copies: that this server holds.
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
        self.labours, self.left_out = dict[int, WorkerTotals](), dict[int, int]()
        self._comm, self._shards, self._tracker = comm, shards, tracker
        self._charge, self._buffers, self._codec, self._epoch = charge, buffers, codec, epoch
        self._packed = torch.empty(sum(one.nbytes for one in buffers), dtype=torch.uint8, device=weights.device)
        self._workers, self._working, self._initial_workers = workers, set(workers), initial_workers
        self._dead, self._mourned = frozenset[int](), set[int]()
        self._waiting = Waiting(workers, tracker, comm.clock)
        self._mirrors: dict[tuple[int, int], Mirror] = {}  # by worker and shard
        self._holders, self._outbox = Holders(shards, copies), Outbox(comm)
        self.copies = Replication(
            comm, self._outbox, self._holders, shards, weights, update, codec, charge, self._account
        )
        self._header, self._open = Order.room(), True
        self._status, self._later = tracker.status(), deque[tuple[int, TaskStatus]]()  # what is safe, and what will be

    @property
    def leads(self) -> bool:
        """Whether this server counts for all."""
        return self._holders.primary(FIRST) == self._comm.rank

    def serve(self) -> Iterator[tuple[int, float]]:
        """Serve; yields the examples and the loss of every push that brings some, before the tracker is told of it.

        Raises:
            AllCopiesLost: of a shard.
        """
        while self._attend():
            try:
                source = self._comm.recv(self._header, None, Tag.REQUEST)
                order = Order.read(self._header)
                if source in self._dead:
                    continue  # what was under way when its sender died: others do it again, or it counts as lost
                if source in self._workers:
                    yield from self._obey(source, order)
                else:
                    self._hear(source, order)
            except AllCopiesLost:
                raise
            except PeerLost as lost:
                self.bury(lost.ranks)

    def staleness(self, shards: Iterable[int]) -> Counter[int]:
        """Of the pushes to the shards of these numbers."""
        return sum((self.copies[shard].staleness for shard in shards), Counter())

    def gather(self, epoch: int, *, whole: bool) -> Iterator[tuple[int, Parcel]]:
        """As the first server, get all shards, by number, where `epoch` begins; the rule's state, too, if `whole`."""
        self._epoch = max(self._epoch, epoch)
        self._tell_servers(Order(Between.ADVANCE, epoch=epoch))
        left, asked = deque(range(len(self._shards.pieces))), dict[int, int]()
        question = Order(Between.GATHER_STATE if whole else Between.GATHER)
        while left:
            shard = left.popleft()
            server = self._holders.primary(shard)
            if server == self._comm.rank:
                yield shard, self.copies[shard].parcel(whole=whole)
            elif asked.get(shard) != server:
                self._outbox.send(replace(question, piece=shard).tensor(), server, Tag.REQUEST)
                asked[shard] = server
                left.append(shard)
            else:
                try:
                    parcel = Parcel.receive(self._comm, server, Tag.GATHERED, self._packed.device)
                except PeerLost as lost:
                    self.bury(lost.ranks)
                    left.append(shard)
                else:
                    yield shard, parcel

    def _attend(self) -> bool:
        """Do all that needs no further message; whether to wait for one."""
        while True:
            if self.leads:
                self._settle()
            for rank, tag in self.copies.due():
                self._outbox.send(self._news().tensor(), rank, tag)
            self._outbox.prune()
            if not self._outbox.lost - self._dead:
                break
            self.bury(self._outbox.lost)
        if self._open and self.leads and not self._working and not self.copies.owes(FIRST):
            self._close()
        return self._open

    def _close(self) -> None:
        """Tell everybody that all workers have ended. Each server does, for the first one may die over it."""
        self._open = False
        self._tell_servers(Order(Between.CLOSE))
        for rank in sorted(self._workers.keys() - self._dead):  # one of them may not have heard that its farewell was
            self._outbox.send(self._news().tensor(), rank, Tag.FINAL)

    def _tell_servers(self, order: Order) -> None:
        for server in range(self._shards.owners):
            if server != self._comm.rank and server not in self._dead:
                self._outbox.send(order.tensor(), server, Tag.REQUEST)

    def _hear(self, source: int, order: Order) -> None:
        """Of another server."""
        match order.kind:
            case Between.CLOSE:
                self._close()
            case Between.KEPT:
                self.copies.keeps(source, order)
            case Between.ADVANCE:
                self._epoch = max(self._epoch, order.epoch)
            case Between.GATHER | Between.GATHER_STATE:
                self.bury(self._holders.before(order.piece, self._comm.rank))
                parcel = self.copies[order.piece].parcel(whole=order.kind == Between.GATHER_STATE)
                parcel.send(self._outbox, source, Tag.GATHERED)
            case _:
                self.bury(self._holders.before(order.piece, source))
                self.copies.follow(source, order)

    def _obey(self, source: int, order: Order) -> Iterator[tuple[int, float]]:
        """A worker."""
        self.bury(self._holders.before(order.piece, self._comm.rank))  # it knows of deaths that this server does not
        if order.stop:
            self._tracker.stopped(order.stop)
        worker = self._workers[source]
        worker.taken = max(worker.taken, order.taken)
        match order.kind:
            case Kind.FETCH:
                self._answer(source, order.piece)
            case Kind.PUSH:
                yield from self._take(source, order, worker)
            case Kind.WAIT:
                self._waiting.join(source, order.version)
            case Kind.ROSTER:
                alive = {worker.number for rank, worker in self._workers.items() if rank not in self._dead}
                dead = [number not in alive for number in range(self._initial_workers)]
                self._outbox.send(torch.tensor(dead, dtype=torch.int64), source, Tag.DEAD)
            case Kind.FAREWELL:
                labour = WorkerTotals.room()
                self._comm.recv(labour, source, Tag.PAYLOAD)
                self.labours[source], self.left_out[source] = WorkerTotals.read(labour), order.examples
                self._working.discard(source)
                self.copies.finish(order)
                self.copies.promise(FIRST, source, Tag.FINAL)

    def _take(self, source: int, order: Order, worker: Worker) -> Iterator[tuple[int, float]]:
        pushed = self.copies.receive(source, order)
        if order.piece == FIRST and self._buffers:
            self._comm.recv(self._packed, source, Tag.BUFFERS)
        order = replace(order, worker=source, epoch=self._epoch)
        if self.copies.begin(order, pushed):
            if order.piece == FIRST:
                if self._buffers and source == min(self._workers.keys() - self._dead):
                    unpack(self._packed, self._buffers)
                worker.applied += order.examples
                worker.waiting += order.waiting
            if order.examples:
                yield order.examples, order.loss
                self._tracker.applied(order.examples, order.loss)
            self.copies.finish(order, pushed)
            self._learn(order.piece)
        self.copies.promise(order.piece, source, Tag.DONE)

    def _settle(self) -> None:
        """End the epoch if it is time, and answer those that have waited for that."""
        if not self._waiting:
            return
        epoch = self._tracker.status().epoch
        ready = self._waiting.settle()
        if self._tracker.status().epoch != epoch:
            self.copies.finish(Order(Between.ENTRY))
            self._learn(FIRST)
        for rank in ready:
            if self._waiting.leave(rank):
                self.copies.promise(FIRST, rank, Tag.NEWS)

    def _answer(self, source: int, shard: int) -> None:
        copy = self.copies[shard]
        weights = copy.weights.clone()
        self._outbox.send(self._news(copy.version).tensor(), source, Tag.ANSWER)
        if self._codec:
            weights = self._mirrors.setdefault((source, shard), Mirror(self._codec)).encode(weights)
            self._charge(round(self._codec.effort * len(copy.weights)))
        self._outbox.send(weights, source, Tag.WEIGHTS)

    def _learn(self, shard: int) -> None:
        """Remember how the task stands, to tell it when no death can undo it: who hears of the end goes."""
        if shard == FIRST:
            self._later.append((self.copies[FIRST].sequence, self._tracker.status()))

    def _news(self, version: int = 0) -> EpochAnswer:
        while self._later and self._later[0][0] <= self.copies.safe(FIRST):
            self._status = self._later.popleft()[1]
        now = self._tracker.status()
        stop = now.stop if now.stop >= SIGNALLED else self._status.stop
        return EpochAnswer.telling(replace(self._status, stop=stop, deaths=now.deaths), version)

    def bury(self, ranks: frozenset[int]) -> None:
        """Go on without those that are lost."""
        fresh = ranks - self._dead
        if not fresh:
            return
        self._dead |= fresh
        led = self.leads
        self._holders.bury(fresh)
        self._working -= fresh
        for rank in fresh:
            self._waiting.leave(rank)
        if self.leads and not led:
            self._succeed()
        if self.leads:
            for rank in sorted((self._dead & self._workers.keys()) - self._mourned - self.labours.keys()):
                self._mourned.add(rank)
                self._tracker.died(self._workers[rank])
        if self._open:  # else all is done, and the survivors meet
            self.copies.lose(fresh)
        if self.leads and not led:
            self._learn(FIRST)

    def _account(self) -> Parcel:
        """What the next first server must know, and the model's buffers."""
        about = {
            "task": self._tracker.account(),
            "epoch": self._epoch,
            "workers": [[rank, *one.numbers()] for rank, one in self._workers.items()],
            "labours": [[rank, *one.numbers()] for rank, one in self.labours.items()],
            "left_out": list(self.left_out.items()),
            "mourned": sorted(self._mourned),
        }
        return Parcel.of(about, {str(n): one for n, one in enumerate(self._buffers)}, self._packed.device)

    def _succeed(self) -> None:
        """Count for all from now on, from where the server before had come."""
        if account := self.copies.account:  # else it had done nothing
            self._take_over(account)
        self._tracker.lead()

    def _take_over(self, account: Parcel) -> None:
        for rank, *numbers in account.about["workers"]:
            worker, told = self._workers[rank], Worker.of(numbers)
            worker.taken, worker.applied = max(worker.taken, told.taken), told.applied
            worker.waiting = told.waiting
        self.labours = {rank: WorkerTotals.of(numbers) for rank, *numbers in account.about["labours"]}
        self.left_out = dict(account.about["left_out"])
        self._working -= self.labours.keys()
        self._epoch = max(self._epoch, account.about["epoch"])
        self._mourned = set(account.about["mourned"])
        for own, theirs in zip(self._buffers, account.tensors().values(), strict=True):
            own.copy_(theirs)
        self._tracker.succeed(account.about["task"])
