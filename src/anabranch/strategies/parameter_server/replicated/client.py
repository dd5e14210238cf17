"""Worker-side client of replicated parameter servers, which resends a request to a backup if the primary fails."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request
from anabranch.errors import PeerLost
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.parameter_server.client import BaseClient, Body, CompressedShards, PendingReply
from anabranch.strategies.parameter_server.encoder import Encoder
from anabranch.strategies.parameter_server.messages import EpochAnswer, Kind, Tag
from anabranch.strategies.parameter_server.partition import Partition
from anabranch.strategies.parameter_server.replicated.messages import LEADER_SHARD, Holders, ReplicatedHeader
from anabranch.strategies.parameter_server.transport import PushInfo, WorkerTotals

SendRequest = Callable[[int, int], Iterator[Request]]
"""Function that sends a request for a shard to a server, and yields the pending receives of the reply.

Its arguments are the server's rank and the shard's index. The caller need not wait for the sends, because a reply
implies that the server has received them.
"""


@dataclass
class _ServerCall:
    """The requests in flight to one server, which replies to them in order."""

    server: int
    shards: list[int]
    receives: list[Request] = field(default_factory=list)


class RetryingRequest:
    """A request to the primary servers of some shards, which is resent to the new primary when a server fails.

    Args:
        comm: Communicator that includes the servers.
        holders: This worker's view of which servers store each shard.
        shards: Indices of the shards.
        send: Function that sends the request for one shard.
    """

    def __init__(self, comm: Communicator, holders: Holders, shards: Iterable[int], send: SendRequest) -> None:
        self._comm, self._holders, self._send = comm, holders, send
        self._calls: list[_ServerCall] = []
        self._start(shards)

    def done(self) -> bool:
        """Return whether the primary server of every requested shard has replied."""
        for call in list(self._calls):
            try:
                call.receives = [request for request in call.receives if not request.done()]
            except PeerLost as error:
                self._retry(call, error)
            else:
                if not call.receives:
                    self._calls.remove(call)
        return not self._calls

    def wait(self) -> None:
        """Block until the primary server of every requested shard has replied."""
        while self._calls:
            call = self._calls[0]
            try:
                while call.receives:
                    call.receives[0].wait()
                    del call.receives[0]
                del self._calls[0]
            except PeerLost as error:
                self._retry(call, error)

    def _start(self, shards: Iterable[int]) -> None:
        calls: dict[int, _ServerCall] = {}
        for shard in shards:
            server = self._holders.primary(shard)
            calls.setdefault(server, _ServerCall(server, [])).shards.append(shard)
        for call in calls.values():
            self._calls.append(call)
            try:
                for shard in call.shards:
                    for request in self._send(call.server, shard):
                        call.receives.append(request)
            except PeerLost as error:
                self._retry(call, error)

    def _retry(self, call: _ServerCall, error: PeerLost) -> None:
        """Resend the requests of a failed server to the new primaries of its shards.

        Raise if `error` does not concern that server, or if no server is left.
        """
        self._holders.remove_failed(error.ranks | self._comm.failed())
        if call.server not in self._holders.dead:
            raise error
        for request in call.receives:  # an old receive must not write to the buffer of the new one
            with suppress(PeerLost):
                request.wait()
        self._calls.remove(call)
        self._start(call.shards)


class ReplicatedClient(BaseClient):
    """A worker's connection to parameter servers that replicate each shard `copies` times."""

    def __init__(
        self,
        comm: Communicator,
        shards: Partition,
        copies: int,
        buffers: Sequence[Tensor] = (),
        encoder: Encoder | None = None,
    ) -> None:
        super().__init__(comm, shards, buffers, encoder, EpochAnswer)
        self._holders = Holders(shards, copies)
        self._pushes = 0

    def start_fetch(self, out: Tensor, taken: int) -> PendingReply:
        """Start fetching every shard from its primary server into the flat weight vector `out`.

        `out` has shape [P].
        """
        self._taken = taken
        answers, compressed = [self._answer_type.new_buffer() for _ in self.shards.pieces], CompressedShards()

        def send(server: int, shard: int) -> Iterator[Request]:
            self.send_header(server, ReplicatedHeader(Kind.FETCH, shard, taken=self._taken, stop=self._stop_reason))
            yield from self._receive_shard(shard, server, answers[shard], out, compressed)

        return self._track_reply(self._request_all_shards(send), answers, compressed)

    def start_push(
        self, x: Tensor, versions: Sequence[int], info: PushInfo, factors: Sequence[SufficientFactors] = ()
    ) -> Request:
        """Start sending every shard of the update `x` to its primary server.

        `x` has shape [P].

        The push completes when all backups have it. Until then `x` must not change, because it may be sent again.
        """
        self._pushes += 1
        template = ReplicatedHeader(Kind.PUSH, number=self._pushes, stop=self._stop_reason)
        encoded = list(self._encode_push(template, x, versions, info, factors))
        answers = [self._answer_type.new_buffer() for _ in encoded]

        def send(server: int, shard: int) -> Iterator[Request]:
            self._send_request(server, *encoded[shard])
            yield self._comm.irecv(answers[shard], server, Tag.DONE)

        return self._track_reply(self._request_all_shards(send), answers)

    def await_end(self, epoch: int) -> Request:
        """Return a request that completes when the coordinating server reports that `epoch` has ended."""
        header = ReplicatedHeader(Kind.WAIT, version=epoch, taken=self._taken, stop=self._stop_reason)
        answer = self._answer_type.new_buffer()
        return self._track_reply(self._request_leader(header, answer, Tag.STATUS), [answer])

    def get_failed_workers(self, workers: int) -> frozenset[int]:
        """Ask the coordinating server which workers have failed, and return their indices."""
        dead = torch.zeros(workers, dtype=torch.int64)
        self._request_leader(ReplicatedHeader(Kind.ROSTER, taken=self._taken), dead, Tag.DEAD).wait()
        return frozenset(dead.nonzero().view(-1).tolist())

    def finish(self, totals: WorkerTotals, left_out: int = 0) -> None:
        """Send this worker's final statistics to the coordinating server (the leader).

        `left_out` is the number of examples that the worker skipped because a quorum ended an epoch early.
        """
        header = ReplicatedHeader(Kind.FINISH, examples=left_out, taken=self._taken)
        answer = self._answer_type.new_buffer()
        request = self._request_leader(header, answer, Tag.FINAL, [(totals.to_tensor(), Tag.PAYLOAD)])
        self._track_reply(request, [answer]).wait()

    def _request_all_shards(self, send: SendRequest) -> RetryingRequest:
        return RetryingRequest(self._comm, self._holders, range(len(self.shards.pieces)), send)

    def _request_leader(self, header: ReplicatedHeader, answer: Tensor, tag: Tag, body: Body = ()) -> RetryingRequest:
        """Send a request to the coordinating server (the leader), and start receiving its reply into `answer`.

        The reply has the message tag `tag`.
        """

        def send(server: int, _shard: int) -> Iterator[Request]:
            self._send_request(server, header, body)
            yield self._comm.irecv(answer, server, tag)

        return RetryingRequest(self._comm, self._holders, [LEADER_SHARD], send)
