"""The frames of a lane on a connection that HTTP has opened.

A WebSocket would mask each frame and copy it several times. Here TLS decrypts into one buffer, which is used again.
"""

import asyncio

from anabranch.sites.transport.relay.messages import HEADER_BYTES, measure_frame

_LEAST_BYTES = 16 << 10  # Small frames are read together, and a lane without large ones needs no more memory.


class FrameConnection(asyncio.BufferedProtocol):
    """The frames that follow on `transport`, which it takes over from the protocol that has read it so far.

    It reads only while `receive` waits. The methods raise a `ConnectionError` once the connection has ended.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._opener = transport.get_protocol()
        self._memory = memoryview(bytearray(_LEAST_BYTES))
        self._filled = 0
        self._returned = 0  # the bytes at the start that the last `receive` has returned
        self._wanted = HEADER_BYTES
        self._is_lost = False
        self._has_news = asyncio.Event()
        self._has_room = asyncio.Event()
        self._has_room.set()
        transport.set_protocol(self)

    async def receive(self) -> memoryview:
        """Return the next frame, which is valid until the next call. Raise `Malformed` if it is too large."""
        following = self._memory[self._returned : self._filled]
        self._memory[: len(following)] = following
        self._filled = len(following)
        self._returned = 0
        await self._fill(HEADER_BYTES)
        size = measure_frame(self._memory)
        await self._fill(size)
        self._returned = size
        return self._memory[:size]

    async def send(self, frame: bytes | memoryview) -> None:
        """Send `frame`, and wait until the connection can take more."""
        self._check_open()
        self._transport.write(bytes(frame))  # A transport may keep what it gets, and a received frame does not last.
        await self._has_room.wait()

    async def _fill(self, size: int) -> None:
        """Wait until the memory has at least `size` bytes."""
        if size + HEADER_BYTES > len(self._memory):
            larger = memoryview(bytearray(size + HEADER_BYTES))
            larger[: self._filled] = self._memory[: self._filled]
            self._memory = larger
        while self._filled < size:
            self._check_open()
            self._wanted = size
            self._has_news.clear()
            self._transport.resume_reading()
            await self._has_news.wait()

    def _check_open(self) -> None:
        if self._is_lost or self._transport.is_closing():
            raise ConnectionResetError

    # The calls of the transport.

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002
        # The next header saves a turn of the loop. Anything beyond it would have to be moved to the start.
        return self._memory[self._filled : max(self._wanted + HEADER_BYTES, _LEAST_BYTES)]

    def buffer_updated(self, nbytes: int) -> None:
        self._filled += nbytes
        if self._filled >= self._wanted:
            self._transport.pause_reading()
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
