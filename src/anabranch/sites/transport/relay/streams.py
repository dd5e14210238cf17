"""Messages between sites as numbered parts in frames, which may travel in any lane and arrive in any order.

The messages from one site to another with one tag form a stream, and are received in the order in which they were sent.
A site must always read from its lanes, or one late receive would block all its peers. So a sender may be only a few
parts ahead of the receives, which the receiver announces in credits. That bounds the memory for parts that are early.
"""

import threading
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field

from anabranch.sites.transport.base import BaseConnections, LinkError
from anabranch.sites.transport.relay.messages import (
    CREDIT,
    DATA,
    HEADER_BYTES,
    MAX_PART_BYTES,
    FrameHeader,
    Malformed,
    parse_frame,
)

MAX_EARLY = 64
"""The number of parts by which a stream may be ahead of its receives: 16 MiB."""


class Transfer:
    """A `Request` for a message, of which `missing` parts have yet to be sent or received."""

    def __init__(self, streams: "Streams", missing: int, *, may_be_shorter: bool = False) -> None:
        self.missing = missing
        self.may_be_shorter = may_be_shorter
        self._streams = streams

    def done(self) -> bool:
        """Return whether the message is complete. Raise a `LinkError` if it never will be."""
        if self.missing and self._streams.failure:
            raise LinkError(self._streams.failure)
        return not self.missing

    def wait(self) -> None:
        """Block until the message is complete."""
        streams = self._streams
        with streams.connections.waiting(), streams.changed:
            streams.changed.wait_for(self.done)


@dataclass
class _Outgoing:
    """A stream to a peer: the parts that await a credit, the number of those before them, and the number allowed."""

    parts: deque[tuple[memoryview, Transfer]] = field(default_factory=deque)
    released: int = 0
    allowed: int = MAX_EARLY


@dataclass
class _Incoming:
    """A stream from a peer.

    Attributes:
        places: The memory for the parts that have been asked for and have not arrived, by number.
        early: The parts that have arrived before they were asked for, by number.
        asked: The number of parts that have been asked for.
        announced: The number of those that have been reported to the sender.
    """

    places: dict[int, tuple[memoryview, Transfer]] = field(default_factory=dict)
    early: dict[int, memoryview] = field(default_factory=dict)
    asked: int = 0
    announced: int = 0


class Streams:
    """All streams of one process over `connections`, for any thread. `on_ready` is called when there are new frames.

    Attributes:
        changed: The lock of all state, which is notified when a transfer ends.
        failure: Why the streams have ended, or "".
    """

    def __init__(self, connections: BaseConnections, on_ready: Callable[[], None]) -> None:
        self.connections = connections
        self.changed = threading.Condition()
        self.failure = ""
        self._on_ready = on_ready
        self._rank = connections.rank()
        self._outgoing = defaultdict[tuple[int, int], _Outgoing](_Outgoing)
        self._incoming = defaultdict[tuple[int, int], _Incoming](_Incoming)
        self._credits = dict[tuple[int, int], int]()
        self._ready = deque[tuple[FrameHeader, memoryview, Transfer]]()

    def send(self, data: memoryview, to: int, tag: int) -> Transfer:
        """Start sending the bytes `data` to the site with the index `to`."""
        parts = _split(data)
        transfer = Transfer(self, len(parts))
        with self.changed:
            if not self.failure:
                self._outgoing[to, tag].parts.extend((part, transfer) for part in parts)
                self._release(to, tag)
        return transfer

    def receive(self, out: memoryview, source: int, tag: int, *, may_be_shorter: bool = False) -> Transfer:
        """Start receiving into the bytes `out` from the site with the index `source`.

        The message must have the same size, unless it `may_be_shorter`.
        """
        parts = _split(out)
        transfer = Transfer(self, len(parts), may_be_shorter=may_be_shorter)
        with self.changed:
            for part in parts if not self.failure else ():
                stream = self._incoming[source, tag]
                if (data := stream.early.pop(stream.asked, None)) is None:
                    stream.places[stream.asked] = (part, transfer)
                else:
                    self._store(data, part, transfer)
                stream.asked += 1
                if stream.asked - stream.announced >= MAX_EARLY // 4:
                    stream.announced = stream.asked
                    self._credits[source, tag] = stream.asked
            if self._credits:
                self._on_ready()
        return transfer

    def take_frame(self) -> bytes | None:
        """Return the next frame to send, or None if there is none."""
        with self.changed:
            if self._credits:
                (peer, tag), asked = self._credits.popitem()
                return FrameHeader(CREDIT, self._rank, peer, tag, asked).pack()
            if not self._ready:
                return None
            header, part, transfer = self._ready.popleft()
            frame = header.pack(part)
            self._count(transfer)
            return frame

    def accept(self, frame: bytes | memoryview) -> None:
        """Copy a `frame` that has arrived to its place, or raise `Malformed`."""
        header = parse_frame(frame, self.connections.size())
        if header.target != self._rank:
            raise Malformed("a frame for another site")
        with self.changed:
            if self.failure:
                return
            if header.kind == CREDIT:
                outgoing = self._outgoing[header.source, header.tag]
                outgoing.allowed = max(outgoing.allowed, header.number + MAX_EARLY)
                self._release(header.source, header.tag)
                return
            stream = self._incoming[header.source, header.tag]
            data = memoryview(frame)[HEADER_BYTES:]
            if place := stream.places.pop(header.number, None):
                self._store(data, *place)
            elif stream.asked <= header.number < stream.asked + MAX_EARLY and header.number not in stream.early:
                stream.early[header.number] = memoryview(bytes(data))
                self.connections.messages += 1
            else:
                raise Malformed("a part that was not asked for")

    def fail(self, reason: str) -> None:
        """End all streams and release their memory. Every wait then raises a `LinkError` with this `reason`."""
        with self.changed:
            self.failure = self.failure or reason
            for pending in (self._outgoing, self._incoming, self._credits, self._ready):
                pending.clear()
            self.changed.notify_all()

    def _release(self, to: int, tag: int) -> None:
        stream = self._outgoing[to, tag]
        while stream.parts and stream.released < stream.allowed:
            self._ready.append((FrameHeader(DATA, self._rank, to, tag, stream.released), *stream.parts.popleft()))
            stream.released += 1
        if self._ready:
            self._on_ready()

    def _store(self, data: memoryview, place: memoryview, transfer: Transfer) -> None:
        if len(data) > len(place) or (len(data) < len(place) and not transfer.may_be_shorter):
            self.fail(f"Another site has sent {len(data):,} bytes, where {len(place):,} were expected.")
            return
        place[: len(data)] = data
        self._count(transfer)

    def _count(self, transfer: Transfer) -> None:
        self.connections.messages += 1
        transfer.missing -= 1
        if not transfer.missing:
            self.changed.notify_all()


def _split(data: memoryview) -> list[memoryview]:
    return [data[start : start + MAX_PART_BYTES] for start in range(0, len(data), MAX_PART_BYTES)]
