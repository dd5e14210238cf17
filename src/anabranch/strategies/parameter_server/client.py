"""The worker's side of the parameter-server protocol.

`BaseClient` encodes requests and tracks the task's status. `Client` sends them to servers without replication, and
`replicated.client.ReplicatedClient` to servers with replicated shards. Both implement `transport.Transport`.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request, RequestGroup, get_untimed
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.parameter_server.encoder import Encoder, Mirror
from anabranch.strategies.parameter_server.messages import Answer, FinalHeader, Kind, RequestHeader, Tag, pack_buffers
from anabranch.strategies.parameter_server.partition import Partition
from anabranch.strategies.parameter_server.transport import PushInfo, TaskStatus, WorkerTotals

Body = Sequence[tuple[Tensor, Tag]]
"""The messages that follow a request's header, with their tags."""

CompressedShards = dict[int, tuple[Mirror, Tensor, Tensor]]
"""The compressed shards of a fetch in flight, by index: the decoder, the message and the destination."""


class PendingReply:
    """A pending request to the parameter servers, which decodes their replies on completion.

    It also passes the training status in the replies to a callback.

    Args:
        request: Request that completes when all answers have arrived.
        headers: Receive buffers for the answer headers. A fetch has one per shard. The first provides the status.
        answer_type: Layout of the headers.
        on_status: Callback that receives the task's status.
        compressed: Shards to decode on arrival.

    Attributes:
        versions: Shard version in each header. Empty until the request completes.
    """

    def __init__(
        self,
        request: Request,
        headers: Sequence[Tensor],
        answer_type: type[Answer],
        on_status: Callable[[TaskStatus], None],
        compressed: CompressedShards,
    ) -> None:
        self.versions: Sequence[int] = ()
        self._request, self._headers, self._answer_type = request, headers, answer_type
        self._on_status, self._compressed = on_status, compressed

    def done(self) -> bool:
        """Return whether the replies of all servers have arrived."""
        if self._request.done():
            self._read_answers()
            return True
        return False

    def wait(self) -> None:
        """Block until the replies of all servers have arrived."""
        self._request.wait()
        self._read_answers()

    def _read_answers(self) -> None:
        if self.versions:
            return
        answers = [self._answer_type.from_tensor(header) for header in self._headers]
        self.versions = [answer.version for answer in answers]
        for mirror, message, destination in self._compressed.values():
            mirror.decode(message, destination)
        self._on_status(answers[0].status)


class BaseClient(ABC):
    """The base class for a worker's connection to the parameter servers.

    A subclass decides which server gets a request, and when.

    Args:
        comm: Communicator whose first ranks are the servers.
        shards: Partition of the parameters over all servers.
        buffers: This worker's model buffers.
        encoder: Encoder for pushes. Default: no compression.
        answer_type: Layout of answer headers, which must match the servers'.
    """

    def __init__(
        self,
        comm: Communicator,
        shards: Partition,
        buffers: Sequence[Tensor] = (),
        encoder: Encoder | None = None,
        answer_type: type[Answer] = Answer,
    ) -> None:
        self.shards, self.encoder = shards, encoder or Encoder()
        self.status, self.staleness = TaskStatus(), Counter[int]()
        self.fetched_bytes = self.pushed_bytes = 0
        self._comm, self._buffers, self._answer_type = comm, buffers, answer_type
        self._mirrors: dict[int, tuple[int, Mirror]] = {}  # by shard, with the server that has the matching mirror
        self._taken = self._pushed_examples = self._stop_reason = 0

    @abstractmethod
    def start_fetch(self, out: Tensor, taken: int) -> PendingReply:
        """Start fetching the parameters from the servers into `out`.

        `taken` counts the examples that this worker has drawn. `out` has shape [P].
        """

    @abstractmethod
    def start_push(
        self, x: Tensor, versions: Sequence[int], info: PushInfo, factors: Sequence[SufficientFactors] = ()
    ) -> Request:
        """Start pushing the update `x` to the servers.

        `versions` are the versions of the parameter shards from which it was computed. `x` has shape [P].
        """

    @abstractmethod
    def await_end(self, epoch: int) -> Request:
        """Tell the server that this worker has finished its data for `epoch`, and return a request to wait on.

        The returned request completes when a quorum of workers has finished too, or the task stops.
        """

    @abstractmethod
    def get_failed_workers(self, workers: int) -> frozenset[int]:
        """Return the indices of the workers that are known to have failed.

        `workers` is the initial number of workers.
        """

    def request_stop(self, stop_code: int) -> None:
        """Ask all workers to stop, by attaching `stop_code` to the next request to the servers."""
        self._stop_reason = stop_code

    def send_header(self, server: int, header: RequestHeader) -> Request:
        """Start sending the header of a request."""
        return self._comm.isend(header.to_tensor(), server, Tag.REQUEST)

    def _send_request(self, server: int, header: RequestHeader, body: Body) -> list[Request]:
        return [self.send_header(server, header), *(self._comm.isend(x, server, tag) for x, tag in body)]

    def _encode_push(
        self,
        template: RequestHeader,
        x: Tensor,
        versions: Sequence[int],
        info: PushInfo,
        factors: Sequence[SufficientFactors],
    ) -> Iterator[tuple[RequestHeader, Body]]:
        """Encode the update `x`, and yield one request (header and body) per parameter shard.

        The push is counted after the last request. `x` has shape [P].

        Shards are encoded on demand, so the caller can send one while the next is encoded. The first shard's server
        counts the progress, so only that shard carries `info` and the model buffers.
        """
        self._taken = max(self._taken, self._pushed_examples + info.examples)
        self.encoder.set_step_scale(info.step_scale)
        factors = self.encoder.select_factors(factors, self.shards, x.element_size())
        for shard, (piece, version) in enumerate(zip(self.shards.pieces, versions, strict=True)):
            cuts, payload = self.encoder.encode_shard(x, piece, factors)
            self.pushed_bytes += payload.nbytes
            header = replace(template, piece=shard, version=version, taken=self._taken, cuts=len(cuts))
            body = [(torch.cat([cut.to_tensor() for cut in cuts]), Tag.PARALLELISMS)] if cuts else []
            body.append((payload, Tag.PAYLOAD))
            if shard == 0:
                header = replace(header, examples=info.examples, loss=info.loss, waiting=info.waiting)
                if self._buffers:
                    body.append((pack_buffers(self._buffers), Tag.BUFFERS))
            yield header, body
        self._pushed_examples += info.examples
        self.status = replace(self.status, examples=self.status.examples + info.examples)

    def _receive_shard(
        self, shard: int, server: int, header: Tensor, out: Tensor, compressed: CompressedShards
    ) -> list[Request]:
        """Start receiving one fetched parameter shard from `server` into its slice of `out`.

        The header of the reply is received into `header`. `out` has shape [P].
        """
        piece = self.shards.pieces[shard]
        message = destination = out[piece.start : piece.stop]
        if mirror := self._get_mirror(shard, server):
            message = mirror.get_receive_buffer(destination)
            compressed[shard] = mirror, message, destination
        self.fetched_bytes += message.nbytes
        return [self._comm.irecv(header, server, Tag.ANSWER), self._comm.irecv(message, server, Tag.WEIGHTS)]

    def _get_mirror(self, shard: int, server: int) -> Mirror | None:
        """Return the decoder for the compressed weights of `shard` that `server` sends, or None without compression.

        The decoder is replaced when the shard's server changes.
        """
        codec = self.encoder.codec
        if codec and self._mirrors.get(shard, (None,))[0] != server:
            self._mirrors[shard] = server, Mirror(codec)
        return self._mirrors[shard][1] if codec else None

    def _track_reply(
        self, request: Request, headers: Sequence[Tensor], compressed: CompressedShards | None = None
    ) -> PendingReply:
        """Wrap `request` so that the server's reply updates this client's view of the training progress."""
        on_status = partial(self._merge_status, self._pushed_examples)
        return PendingReply(request, headers, self._answer_type, on_status, compressed or {})

    def _merge_status(self, pushed_before_request: int, reported: TaskStatus) -> None:
        """Update this client's view of the training progress with the status that a server has `reported`.

        The examples that this worker has pushed since its request are added.

        Answers may be read out of order, so no counter ever decreases.
        """
        known = self.status
        examples = max(known.examples, reported.examples + self._pushed_examples - pushed_before_request)
        deaths, epoch = max(known.deaths, reported.deaths), max(known.epoch, reported.epoch)
        self.status = TaskStatus(examples, known.stop or reported.stop, deaths, epoch)


class Client(BaseClient):
    """A worker's connection to parameter servers whose shards are not replicated.

    Every fetch brings the task's status. A push that follows another push without a fetch asks for the status
    separately, so that a worker which seldom fetches still learns of the end and can report a signal.
    """

    _fetched_since_push = False

    def start_fetch(self, out: Tensor, taken: int) -> PendingReply:
        """Start fetching every parameter shard from its server into `out`.

        `out` has shape [P].
        """
        self._taken, self._fetched_since_push = taken, True
        pieces = self.shards.pieces
        requests = [
            self.send_header(piece.owner, RequestHeader(Kind.FETCH, shard, taken=taken, stop=self._stop_reason))
            for shard, piece in enumerate(pieces)
        ]
        headers, compressed = [self._answer_type.new_buffer() for _ in pieces], CompressedShards()
        for shard, (header, piece) in enumerate(zip(headers, pieces, strict=True)):
            requests += self._receive_shard(shard, piece.owner, header, out, compressed)
        return self._track_reply(RequestGroup(requests), headers, compressed)

    def start_push(
        self, x: Tensor, versions: Sequence[int], info: PushInfo, factors: Sequence[SufficientFactors] = ()
    ) -> Request:
        """Start sending each shard of the update `x` to its server.

        The servers do not acknowledge pushes. `x` has shape [P].
        """
        requests: list[Request] = []
        for header, body in self._encode_push(RequestHeader(Kind.PUSH), x, versions, info, factors):
            requests += self._send_request(self.shards.pieces[header.piece].owner, header, body)
        fetched, self._fetched_since_push = self._fetched_since_push, False
        return RequestGroup(requests) if fetched else self._request_status(requests)

    def await_end(self, epoch: int) -> Request:
        """Return a request that completes when the first server reports that `epoch` has ended."""
        return self._request_status([], Kind.WAIT, epoch)

    def get_failed_workers(self, workers: int) -> frozenset[int]:
        """Ask the first server which workers have failed."""
        self.send_header(0, RequestHeader(Kind.ROSTER, taken=self._taken)).wait()
        dead = torch.zeros(workers, dtype=torch.int64)
        self._comm.recv(dead, 0, Tag.DEAD)
        return frozenset(dead.nonzero().view(-1).tolist())

    def finish_task(self, totals: WorkerTotals, out: Tensor, left_out: int = 0) -> tuple[FinalHeader, list[float]]:
        """Tell the servers that this worker is done, and receive the final parameters into `out`.

        This waits for all other workers to finish. `out` has shape [P].

        `left_out` counts the examples that the worker skipped because a quorum ended the epoch.
        Returns the final header, which contains the stop code, and the error of each epoch.
        """
        for server in range(self.shards.owners):
            self.send_header(server, RequestHeader(Kind.FINISH, examples=left_out, taken=self._taken)).wait()
        self._comm.send(totals.to_tensor(), 0, Tag.PAYLOAD)
        if self.encoder.codec:
            get_untimed(self._comm).send(self.encoder.unsent, 0, Tag.UNSENT)
        header = FinalHeader.new_buffer()
        self._comm.recv(header, 0, Tag.FINAL)
        final = FinalHeader.from_tensor(header)
        errors = torch.zeros(final.epochs, dtype=torch.float64)
        if final.epochs:
            self._comm.recv(errors, 0, Tag.FINAL)
        for piece in self.shards.pieces:
            self._comm.recv(out[piece.start : piece.stop], piece.owner, Tag.WEIGHTS)
        return final, errors.tolist()

    def _request_status(self, requests: list[Request], kind: Kind = Kind.STATUS, epoch: int = 0) -> PendingReply:
        """Ask the first server for the training status, and return the pending reply.

        The reply also waits for `requests`.
        """
        answer = self._answer_type.new_buffer()
        header = RequestHeader(kind, version=epoch, taken=self._taken, stop=self._stop_reason)
        requests += [self.send_header(0, header), self._comm.irecv(answer, 0, Tag.STATUS)]
        return self._track_reply(RequestGroup(requests), [answer])
