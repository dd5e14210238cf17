"""The transfer of many bytes over a WebSocket, beside a running job.

The receiver acknowledges each binary message with an empty text. The sender keeps only as many bytes in flight as delay
its link by a little, as in LEDBAT (RFC 6817, without its filters). A full queue would hold up the rounds and the
heartbeats of the sites that already train.
"""

import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import suppress

from aiohttp import ClientWebSocketResponse, WSMsgType, web

from anabranch.sites.transport.relay.dialer import DialError

type Socket = web.WebSocketResponse | ClientWebSocketResponse

BLOCK_BYTES = 1 << 20
DIAL_SECONDS = 20.0
SILENT_SECONDS = 60.0
_PIECE_BYTES = 32 << 10
_MAX_WINDOW_BYTES = 32 << 20
_TARGET_DELAY_SECONDS = 0.04
_GAIN = 0.3


class FileChanged(Exception):
    """The news that the host no longer has the offered content of the file with the hash in its argument."""


class _Window:
    """The limit of the bytes in flight, which follows the time that their acknowledgements take."""

    def __init__(self) -> None:
        self._limit = 4.0 * _PIECE_BYTES
        self._sent = deque[tuple[int, float]]()
        self._bytes = 0
        self._base = math.inf
        self._is_starting = True

    @property
    def is_full(self) -> bool:
        return self._bytes >= self._limit

    def add(self, size: int) -> None:
        self._sent.append((size, time.perf_counter()))
        self._bytes += size

    def acknowledge(self) -> None:
        size, began = self._sent.popleft()
        self._bytes -= size
        seconds = time.perf_counter() - began
        self._base = min(self._base, seconds)
        delay = seconds - self._base
        self._is_starting &= delay < _TARGET_DELAY_SECONDS
        error = (_TARGET_DELAY_SECONDS - delay) / (_TARGET_DELAY_SECONDS + self._base)
        growth = 1.0 if self._is_starting else max(-0.5, _GAIN * error)
        self._limit = min(max(self._limit + growth * size, _PIECE_BYTES), _MAX_WINDOW_BYTES)


async def send_blocks(connection: Socket, blocks: AsyncIterator[bytes]) -> None:
    """Send `blocks` in pieces, as fast as the link takes them. The last acknowledgements stay unread."""
    window = _Window()
    async for block in blocks:
        for first in range(0, len(block), _PIECE_BYTES):
            while window.is_full:
                await receive_text(connection)
                window.acknowledge()
            piece = block[first : first + _PIECE_BYTES]
            window.add(len(piece))
            await connection.send_bytes(piece)


async def receive_text(connection: Socket) -> str:
    """Return the next message, or raise a `ConnectionError` unless that is a text."""
    message = await connection.receive(SILENT_SECONDS)
    if message.type != WSMsgType.TEXT:
        raise ConnectionResetError
    return str(message.data)


async def receive_bytes(connection: Socket, missing: int, write: Callable[[bytes], object]) -> None:
    """Pass the `missing` bytes to `write`, and acknowledge them. Raise a `DialError` if they do not arrive."""
    while missing:
        piece = await receive(connection, SILENT_SECONDS)
        if isinstance(piece, str):
            raise FileChanged(piece)
        if not 0 < len(piece) <= missing:
            raise DialError("busy", "it has sent other bytes than it had offered")
        write(piece)
        missing -= len(piece)
        with suppress(ConnectionError):  # The next read reports it.
            await connection.send_str("")


async def receive(connection: Socket, seconds: float) -> str | bytes:
    """Return the next message, or raise a `DialError` if none arrives within `seconds`."""
    try:
        message = await connection.receive(seconds)
    except TimeoutError:
        raise DialError("port", f"nothing has arrived for {seconds:.0f} s") from None
    if message.type not in (WSMsgType.TEXT, WSMsgType.BINARY):
        raise DialError("port", "the connection has ended")
    return message.data if isinstance(message.data, str) else bytes(message.data)
