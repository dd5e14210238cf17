"""The frames of a lane on a connection that HTTP has opened.

A WebSocket would mask each frame and copy it several times. Here TLS decrypts into one buffer, which is used again.
"""

import asyncio
import socket
from contextlib import suppress

from anabranch.sites.transport.relay.messages import HEADER_BYTES, measure_frame

_LEAST_BYTES = 16 << 10  # Small frames are read together, and a lane without large ones needs no more memory.
_BUFFERED_FRAMES = 3  # A pause and its end cost two system calls and a turn of the loop, so most frames get none.
_LOCAL_BUFFER_BYTES = 1 << 20  # By default, a local socket takes less than one frame.


class FrameConnection(asyncio.BufferedProtocol):
    """The frames that follow on `transport`, which it takes over from the protocol that has read it so far.

    It reads only a few frames ahead. The methods raise a `ConnectionError` once the connection has ended.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._opener = transport.get_protocol()
        self._memory = memoryview(bytearray(_LEAST_BYTES))
        self._filled = 0
        self._start = 0  # of what `receive` has not returned yet
        self._wanted = HEADER_BYTES
        self._is_paused = True  # The earlier protocol may have left it so.
        self._is_lost = False
        self._has_news = asyncio.Event()
        self._has_room = asyncio.Event()
        self._has_room.set()
        transport.set_protocol(self)
        connection = transport.get_extra_info("socket")
        if connection and connection.family not in (socket.AF_INET, socket.AF_INET6):
            with suppress(OSError):
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _LOCAL_BUFFER_BYTES)

    async def receive(self) -> memoryview:
        """Return the next frame, which is valid until the next call. Raise `Malformed` if it is too large."""
        await self._fill(HEADER_BYTES)
        size = measure_frame(self._memory[self._start :])
        await self._fill(size)
        self._start += size
        return self._memory[self._start - size : self._start]

    async def send(self, frame: bytes | memoryview) -> None:
        """Send `frame`, and wait until the connection can take more."""
        self._check_open()
        self._transport.write(bytes(frame))  # A transport may keep what it gets, and a received frame does not last.
        await self._has_room.wait()

    async def _fill(self, size: int) -> None:
        """Wait until at least `size` bytes have arrived that `receive` has not returned."""
        if self._filled - self._start >= size:
            return
        if self._start + size > len(self._memory) or self._start == self._filled:
            length = _BUFFERED_FRAMES * size
            self._move_to(self._memory if length <= len(self._memory) else memoryview(bytearray(length)))
        self._wanted = self._start + size
        while self._filled < self._wanted:
            self._check_open()
            self._has_news.clear()
            if self._is_paused:
                self._is_paused = False
                self._transport.resume_reading()
            await self._has_news.wait()

    def _move_to(self, memory: memoryview) -> None:
        """Move what `receive` has not returned to the start of `memory`, and continue there."""
        rest = self._memory[self._start : self._filled]
        memory[: len(rest)] = rest
        self._memory = memory
        self._wanted -= self._start
        self._start = 0
        self._filled = len(rest)

    def _check_open(self) -> None:
        if self._is_lost or self._transport.is_closing():
            raise ConnectionResetError

    # The calls of the transport.

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002
        if self._filled == len(self._memory):  # Windows delivers what it has read, even after a pause.
            self._move_to(memoryview(bytearray(self._filled - self._start + _LEAST_BYTES)))
        return self._memory[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self._filled += nbytes
        if self._filled == len(self._memory):
            self._is_paused = True
            self._transport.pause_reading()
        if self._filled >= self._wanted:
            self._has_news.set()

    def pause_writing(self) -> None:
        self._has_room.clear()

    def resume_writing(self) -> None:
        self._has_room.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self._has_news.set()
        self._has_room.set()
        self._opener.connection_lost(exc)  # aiohttp still has the connection in its records.
