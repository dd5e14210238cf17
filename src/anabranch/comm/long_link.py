"""Collectives for links whose round trip is long, which keep the link full and wait for as few round trips as possible.

A tensor travels in pieces, and many pieces are in flight at once. Two ranks send each other whole pieces, so a sum
takes one round trip beside its transfer. With more ranks, each reduces one chunk of every piece and sends it back
while later pieces arrive, which adds half a round trip. If all messages pass one rank's link, that rank reduces all.
The rows are reduced in rank order, as on any other link.
"""

import math
import os
import threading
import time
from abc import ABC, abstractmethod
from collections import deque

import torch
from torch import Tensor

from anabranch.comm.base import ChainedRequest, LinkUsage, Op, Request, RequestGroup, list_servers
from anabranch.comm.chain import Channel
from anabranch.comm.reduce import compute_chunks, reduce_in_order
from anabranch.errors import UsageError

CONNECTIONS = "ANABRANCH_CONNECTIONS"
"""Name of the environment variable that sets the number of connections to each rank on another node."""

MAX_CONNECTIONS = 64
"""The largest value of that variable."""

SMALL_BYTES = 16 << 10
"""The size up to which a tensor is sent to all ranks at once."""

MAX_UNREAD = 3
"""The number of small reductions that a rank may have started without waiting for them."""

_MIN_ROUND_TRIP = 0.005  # Seconds. Within a data center, the library's own collectives fill the link.
_SECONDS_PER_CONNECTION = 0.025  # A TCP window of 4 MB, Linux's default, then carries 1.3 Gbit/s over all of them.
_MAX_CHOSEN = 8
_PIECE_BYTES = 512 << 10
_MIN_IN_FLIGHT = 4  # pieces
_PIECES_PER_CONNECTION = 16  # Twice a TCP window, so that a connection has data while this rank adds.
_ROWS, _RESULT = 2, 3  # Message tags. A chain uses the same channel.


def read_connections() -> int | None:
    """Return the number of connections that the user has set, or None. 0 stands for the library's own collectives."""
    if not (text := os.environ.get(CONNECTIONS, "").strip()):
        return None
    if not (text.isdecimal() and int(text) <= MAX_CONNECTIONS):
        raise UsageError(
            f"The environment variable {CONNECTIONS} must be a number from 0 to {MAX_CONNECTIONS}, but is {text!r}. "
            "Remove it to have the number chosen from the measured round trip."
        )
    return int(text)


def choose_connections(round_trip: float, ranks: int = 2) -> int:
    """Return the number of connections to each peer for a round trip of that many seconds, or 0 for a short link."""
    if round_trip < _MIN_ROUND_TRIP:
        return 0
    total = min(max(2, round_trip / _SECONDS_PER_CONNECTION), _MAX_CHOSEN)
    return max(1, round(total / (ranks - 1)))  # More would only compete for the link, and make it lose packets.


def time_exchange(channel: Channel) -> float:
    """Return the seconds in which this rank exchanges one byte with near and distant peers. Collective."""
    hops = [2**power for power in range((channel.size - 1).bit_length())]  # Few peers keep a large group's cost low.
    times = []
    for _ in range(5):  # The first also waits for the ranks to arrive.
        bytes_ = torch.zeros(2, len(hops), dtype=torch.uint8, device="cpu")
        requests = [channel.irecv(bytes_[0, i], (channel.rank - hop) % channel.size) for i, hop in enumerate(hops)]
        requests += [channel.isend(bytes_[1, i], (channel.rank + hop) % channel.size) for i, hop in enumerate(hops)]
        RequestGroup(requests).wait()
        times.append(time.perf_counter())
    # A rank that is ahead waits longer in one exchange and less in the next.
    return min(times[2] - times[0], times[4] - times[2]) / 2


class LinkMeter:
    """A record of the transfers on all long links of a process, apart from small collectives."""

    def __init__(self) -> None:
        self._sent, self._seconds, self._transfers, self._since = 0, 0.0, 0, 0.0
        self._lock = threading.Lock()  # A process may use several links at once.

    def read(self) -> LinkUsage:
        """Return the totals so far."""
        return LinkUsage(self._sent, self._seconds + (time.perf_counter() - self._since) * bool(self._transfers))

    def discard_seconds(self, since: LinkUsage) -> None:
        """Forget the time after the reading `since`, in which the transfers have only waited for another rank."""
        with self._lock:
            self._seconds, self._since = since.seconds, time.perf_counter()

    def add_seconds(self, seconds: float) -> None:
        """Count time in which bytes were still in flight, although their transfers had ended."""
        with self._lock:
            self._seconds += seconds

    def begin(self, sent: int = 0) -> None:
        """Count the start of a transfer that sends `sent` bytes."""
        with self._lock:
            self._seconds, self._since = self.read().seconds, time.perf_counter()
            self._sent, self._transfers = self._sent + sent, self._transfers + 1

    def end(self) -> None:
        """Count the end of a transfer."""
        with self._lock:
            self._seconds, self._since = self.read().seconds, time.perf_counter()
            self._transfers -= 1


class LongLink(ABC):
    """Collectives on flat CPU tensors, over the messages of a subclass. Both sides know the size of each message.

    They need at most 16 MB of buffers for each connection, however long the tensor is. `connections` is their number
    for each peer, and `round_trip` is in seconds.
    """

    has_long_link = True  # so that a `BucketedMean` can use it in place of a communicator
    can_poll = False  # whether it costs nothing to ask if a request is done
    center: int | None = None  # the rank whose own link all messages cross, and which therefore reduces all chunks

    def __init__(self, rank: int, size: int, connections: int, round_trip: float, meter: LinkMeter) -> None:
        self.rank, self.size, self.connections, self.round_trip = rank, size, connections, round_trip
        self._in_flight = 2 * _MIN_IN_FLIGHT  # pieces
        self._peers = [peer for peer in range(size) if peer != rank]
        self.meter, self._unread = meter, deque[Request]()

    @property
    def _max_in_flight(self) -> int:
        return max(self.connections, min(self.connections * len(self._peers), _MAX_CHOSEN)) * _PIECES_PER_CONNECTION

    def isend(self, x: Tensor, to: int, tag: int = 0) -> Request:
        """Start sending `x` to rank `to`."""
        self.meter.begin(x.nbytes)
        return ChainedRequest(self._start_sending(x, to, tag), self.meter.end)

    @abstractmethod
    def _start_sending(self, x: Tensor, to: int, tag: int) -> Request:
        """Start sending `x` to rank `to`."""

    @abstractmethod
    def irecv(self, out: Tensor, source: int, tag: int = 0) -> Request:
        """Start receiving into `out` from rank `source`."""

    @abstractmethod
    def _start_gathering(self, x: Tensor) -> tuple[Tensor, Request]:
        """Start sending a copy of the small flat `x` to all ranks, and return the rows that the request will fill."""

    def gather_small(self, x: Tensor) -> Tensor:
        """Return every rank's flat `x`, of at most `SMALL_BYTES`, as rows. This takes half a round trip."""
        rows, request = self._start_gathering(x)
        request.wait()
        return rows

    def start_small_gather(self, x: Tensor) -> tuple[Tensor, Request]:
        """Start `gather_small`, and return the rows that the request will fill."""
        return self._start_gathering(x)

    def start_small_allreduce(self, x: Tensor, op: Op) -> Request:
        """Start reducing `x`, of at most `SMALL_BYTES`, over all ranks in place. The caller may drop the request."""
        rows, gathering = self._start_gathering(x)
        self._unread.append(request := ChainedRequest(gathering, lambda: reduce_in_order(rows, op, x)))
        if len(self._unread) > MAX_UNREAD:
            self._unread.popleft().wait()
        return request

    def allreduce(self, x: Tensor, op: Op) -> None:
        """Reduce `x` over all ranks, in place."""
        if x.nbytes <= SMALL_BYTES:
            reduce_in_order(self.gather_small(x), op, x)
            return
        pieces, limit = _split(x), self._max_in_flight
        unsent, sent, replies = deque[_Piece](), deque[_Piece](), list[Request]()
        first_arrival = 0.0
        self.meter.begin()  # A send ends when its bytes are in the socket's buffer, long before they arrive.
        for number in range(len(pieces)):
            # Receives run further ahead than sends, because a request for data queues behind this rank's own data.
            unsent.extend(
                _Piece(self, piece) for piece in pieces[number + len(sent) + len(unsent) : number + 2 * limit]
            )
            while unsent and len(sent) < (limit if self.size == 2 else min(self._in_flight, limit)):
                sent.append(unsent.popleft())
                sent[-1].send()
            replies += sent.popleft().reduce(op)
            first_arrival = first_arrival or time.perf_counter()
            if (elapsed := time.perf_counter() - first_arrival) > 2 * self.round_trip:
                # One round trip's worth fills the link. With more, several senders would overflow a receiver's queue.
                self._in_flight = max(_MIN_IN_FLIGHT, 1 + math.ceil(number * self.round_trip / elapsed))
        RequestGroup(replies).wait()
        self.meter.end()

    def allgather(self, x: Tensor, rows: Tensor) -> None:
        """Store every rank's flat `x` in `rows` [size, n]."""
        if x.nbytes <= SMALL_BYTES:
            rows.copy_(self.gather_small(x))
            return
        receives = [self.irecv(rows[rank], rank, _RESULT) for rank in self._peers]
        rows[self.rank] = x
        sends = [self.isend(x, rank, _RESULT) for rank in self._peers]
        RequestGroup(receives + sends).wait()

    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite `x` with that of rank `root`. Each rank passes the pieces on to the next as they arrive."""
        if x.nbytes <= SMALL_BYTES:
            x.copy_(self.gather_small(x)[root])
            return
        pieces, previous, following = _split(x), (self.rank - 1) % self.size, (self.rank + 1) % self.size
        window, receives, sends = self._max_in_flight, deque[Request](), deque[Request]()
        for step in range(-window, len(pieces)):
            if self.rank != root and step + window < len(pieces):
                receives.append(self.irecv(pieces[step + window], previous, _RESULT))
            if self.rank != root and step >= 0:
                receives.popleft().wait()
            if following != root and step >= 0:
                sends.append(self.isend(pieces[step], following, _RESULT))
            if len(sends) > window:
                sends.popleft().wait()
        RequestGroup(sends).wait()


def _split(x: Tensor) -> tuple[Tensor, ...]:
    return torch.split(x, max(1, _PIECE_BYTES // x.itemsize))


class _Piece:
    """The messages that reduce the flat tensor `x`. Creating it starts all of its receives."""

    def __init__(self, channel: Channel, x: Tensor) -> None:
        self._channel, self._is_pair = channel, channel.size == 2
        # Each rank starts with its neighbor, so that the ranks do not all send to the same peer at once.
        peers = [(channel.rank + step) % channel.size for step in range(1, channel.size)]
        servers = list_servers(channel)
        chunks = [x, x] if self._is_pair else x.split_with_sizes(compute_chunks(len(x), len(servers))[0])
        self._chunks = dict(zip(servers, chunks, strict=True))
        self._servers = [rank for rank in peers if rank in servers]
        self._clients = peers if channel.rank in servers else []
        self._rows = {rank: torch.empty_like(self._chunks[channel.rank]) for rank in self._clients}
        self._requests = [channel.irecv(row, rank, _ROWS) for rank, row in self._rows.items()]
        # A result can arrive only after its chunk has been sent, so it is received in place.
        self._results = [channel.irecv(self._chunks[r], r, _RESULT) for r in self._servers if not self._is_pair]

    def send(self) -> None:
        self._requests += [self._channel.isend(self._chunks[rank], rank, _ROWS) for rank in self._servers]

    def reduce(self, op: Op) -> list[Request]:
        """Reduce any chunk of this rank once its rows have arrived, and return the transfers of the results."""
        channel = self._channel
        RequestGroup(self._requests).wait()
        if (chunk := self._chunks.get(channel.rank)) is None:
            return self._results
        rows = [self._rows.get(rank, chunk) for rank in range(channel.size)]
        reduce_in_order(rows, op, rows[0])
        chunk.copy_(rows[0])
        return self._results + [channel.isend(chunk, rank, _RESULT) for rank in self._clients if not self._is_pair]
