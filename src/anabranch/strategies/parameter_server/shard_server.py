"""The server's side of served parameters: the loop in which a rank serves its shards to whoever comes, in turn."""

from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from anabranch.comm.abilities import offstage
from anabranch.comm.base import Communicator, Request
from anabranch.comm.compression import Codec
from anabranch.errors import PeerLost
from anabranch.strategies.parameter_server.encoder import Mirror, Pushed
from anabranch.strategies.parameter_server.messages import Answer, Final, Kind, RequestHeader, Tag, unpack
from anabranch.strategies.parameter_server.partition import Partition, Piece
from anabranch.strategies.parameter_server.store import ShardStore
from anabranch.strategies.parameter_server.tracker import TaskTracker, Waiting, Worker
from anabranch.strategies.parameter_server.transport import WorkerTotals


class ShardServer:
    """Serves the shards of this rank until every worker has said farewell or died.

    Args:
        comm: ranks 0, 1, … are the servers, the others workers.
        shards: how the parameters are cut, over all servers.
        store: the shards of this rank.
        workers: those that are alive, by their rank.
        initial_workers: how many workers there were at first.
        tracker: of the task.
        charge: told how many weights were updated, for worlds in which that takes virtual time.
        meet: what the other servers do with the first one's REST and SAVE.
        buffers: of the model on this rank: at the first server they become those of the first worker that lives.
        codec: of what is pushed and fetched, if it is compressed.
        answers: as the workers know them.

    Attributes:
        labours: of the workers that have ended, at the first server.
        left_out: examples of their passes that they have not used.
        unsent: by their ranks what their compressed pushes have left out, [P], likewise.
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
        meet: Callable[[RequestHeader], None],
        buffers: Sequence[Tensor] = (),
        codec: Codec | None = None,
        answers: type[Answer] = Answer,
    ) -> None:
        self._codec, self._answers_kind = codec, answers
        self._waiting = Waiting(workers, tracker, comm.clock)
        self._mirrors: dict[tuple[int, int], Mirror] = {}  # by worker and slot
        self.labours, self.left_out, self.unsent = list[WorkerTotals](), 0, dict[int, Tensor]()
        self._comm, self._shards, self._store, self._tracker = comm, shards, store, tracker
        self._charge, self._meet, self._buffers = charge, meet, buffers
        size = sum(buffer.nbytes for buffer in buffers)
        self._packed = torch.empty(size, dtype=torch.uint8, device=store.memory.device)
        self._workers, self._working, self._leaving = workers, set(workers), list[int]()
        self._initial_workers, self._open = initial_workers, comm.rank != 0
        self._answers: list[tuple[int, Request]] = []
        self._header = RequestHeader.room()

    def serve(self) -> Iterator[tuple[int, float]]:
        """Serve; yields the examples and the loss of every push that brings some, before the tracker is told of it.

        The others go on until the first server has closed, so that nobody waits for one that has left.

        Raises:
            PeerLost: another server is dead.
        """
        while self._working or self._open:
            try:
                self._settle()
                source = self._comm.recv(self._header, None, Tag.REQUEST)
                done = self._obey(source, RequestHeader.read(self._header))
                if done is not None:
                    yield done
                    self._tracker.applied(*done)
            except PeerLost as lost:
                self._bury(lost)

    def dismiss(self, final: Final, errors: list[float]) -> None:
        """Answer the farewells: why the task has ended, its errors, and the final weights.

        In one order on all servers. A worker takes shard after shard, from one server and another; so where a server
        waited for a first worker, that one for a second server, and this one for a second worker, all might wait.
        """
        for rank in sorted(self._leaving):
            try:
                if self._comm.rank == 0:
                    self._comm.send(final.tensor(), rank, Tag.FINAL)
                    if errors:
                        self._comm.send(torch.tensor(errors, dtype=torch.float64), rank, Tag.FINAL)
                for piece in self._shards.of(self._comm.rank):
                    self._comm.send(self._store.read(piece.slot), rank, Tag.WEIGHTS)
            except PeerLost as lost:
                self._bury(lost)
        self._prune()

    def call(self, kind: Kind, epoch: int) -> None:
        """As the first server, ask the others to bring their shards together where `epoch` begins or the task ends."""
        for server in range(1, self._shards.owners):
            self._comm.send(RequestHeader(kind, version=epoch).tensor(), server, Tag.REQUEST)

    def _obey(self, source: int, ask: RequestHeader) -> tuple[int, float] | None:
        if ask.kind == Kind.CLOSE:
            self._open = False  # at the end everybody comes by itself
        elif ask.kind in (Kind.REST, Kind.SAVE):
            self._meet(ask)
        if source not in self._working:
            return None  # a server; or what was under way when its sender died, which counts as lost
        if ask.stop:
            self._tracker.stopped(ask.stop)
        worker = self._workers[source]
        worker.taken = max(worker.taken, ask.taken)
        match ask.kind:
            case Kind.FETCH:
                self._answer(source, self._shards.pieces[ask.piece])
            case Kind.NEWS:
                self._send(source, self._news().tensor(), Tag.NEWS)
            case Kind.WAIT:
                self._waiting.join(source, ask.version)
            case Kind.PUSH:
                return self._take(source, ask, worker)
            case Kind.ROSTER:
                alive = {self._workers[rank].number for rank in (*self._working, *self._leaving)}
                dead = [number not in alive for number in range(self._initial_workers)]
                self._comm.send(torch.tensor(dead, dtype=torch.int64), source, Tag.DEAD)
            case Kind.FAREWELL:
                self.left_out += ask.examples
                self._part(source)
        return None

    def _settle(self) -> None:
        """End the epoch if it is time, and answer those that have waited for that."""
        for rank in self._waiting.settle():
            if self._waiting.leave(rank):  # it may have died since
                self._send(rank, self._news().tensor(), Tag.NEWS)

    def _answer(self, source: int, piece: Piece) -> None:
        self._send(source, self._news(self._store.versions[piece.slot]).tensor(), Tag.ANSWER)
        weights = self._store.read(piece.slot)
        if self._codec:
            weights = self._mirrors.setdefault((source, piece.slot), Mirror(self._codec)).encode(weights)
            self._charge(round(self._codec.effort * piece.length))
        self._send(source, weights, Tag.WEIGHTS)

    def _news(self, version: int = 0) -> Answer:
        return self._answers_kind.telling(self._tracker.status(), version)

    def _send(self, to: int, x: Tensor, tag: int) -> None:
        self._prune()
        self._answers.append((to, self._comm.isend(x, to, tag)))

    def _take(self, source: int, ask: RequestHeader, worker: Worker) -> tuple[int, float] | None:
        piece = self._shards.pieces[ask.piece]
        x = self._store.room(piece.slot)
        pushed = Pushed.receive(self._comm, source, ask.cuts, piece.start, x, self._codec)
        pushed.decode(x, self._store.weights(piece.slot), self._codec)
        if pushed.cuts:
            self._charge(pushed.effort)
        if ask.piece == 0 and self._buffers:
            self._comm.recv(self._packed, source, Tag.BUFFERS)
            if source == min(self._working.union(self._leaving)):
                unpack(self._packed, self._buffers)
        self._store.apply(piece.slot, x, ask.version)
        self._charge(piece.length)
        worker.applied += ask.examples
        worker.waiting += ask.waiting
        return (ask.examples, ask.loss) if ask.examples else None

    def _part(self, source: int) -> None:
        if self._comm.rank == 0:
            labour = WorkerTotals.room()
            self._comm.recv(labour, source, Tag.PAYLOAD)
            if self._codec:
                unsent = self._store.memory.new_empty(sum(piece.length for piece in self._shards.pieces))
                offstage(self._comm).recv(unsent, source, Tag.UNSENT)
                self.unsent[source] = unsent
            self.labours.append(WorkerTotals.read(labour))
        self._working.discard(source)
        self._leaving.append(source)

    def _bury(self, lost: PeerLost) -> None:
        """Go on without the workers that are lost."""
        servers = frozenset(rank for rank in lost.ranks if rank < self._shards.owners)
        if servers:
            raise PeerLost(servers) from lost
        for rank in lost.ranks & self._working:
            self._working.discard(rank)
            self._waiting.leave(rank)
            self._tracker.died(self._workers[rank])
        self._leaving = [rank for rank in self._leaving if rank not in lost.ranks]
        self._answers = [(to, request) for to, request in self._answers if to not in lost.ranks]

    def _prune(self) -> None:
        """Forget the answers that have come."""
        kept, lost = [], frozenset[int]()
        for to, request in self._answers:
            try:
                if not request.done():
                    kept.append((to, request))
            except PeerLost as error:
                lost |= error.ranks  # who has heard of a death here does not hear of it again
        self._answers = kept
        if lost:
            self._bury(PeerLost(lost))
