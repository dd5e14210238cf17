"""The transfer of an `Offer` and its files from a coordinator to a site, over one WebSocket.

The site sends one text: "offer", or a JSON list with the hash and the first missing byte of each file that it wants.
The coordinator answers with the offer, or with those bytes in order. The site acknowledges each binary message with an
empty text. A text from the coordinator instead names a file that is no longer the offered one.

The site's text may also be "mismatch" and some words on how its program differs. Or it is "visit", the step that the
site has saved, and 1 if it trains. The answer to that is the offer's edition, or "finished" once the job has.
For "final" and the number of a training, the answer is the size of its result or 0, and then its bytes.

The coordinator keeps only as many bytes in flight as delay its link by a little, as in LEDBAT (RFC 6817, without its
filters). A full queue there would hold up the rounds and the heartbeats of the sites that already train.
"""

import asyncio
import json
import math
import os
import re
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from aiohttp import ClientWebSocketResponse, WSMsgType, web

from anabranch.sites.transport.relay import messages
from anabranch.sites.transport.relay.dialer import DialError, open_websocket
from anabranch.sites.transport.relay.messages import Malformed
from anabranch.sites.transport.relay.offer import MAX_FILES, Offer, OfferedFile, hash_file
from anabranch.sites.transport.relay.tokens import Relay

_OFFER = "offer"
FINISHED = "finished"
_VISIT = re.compile(r"visit (\d{1,15}) ([01])")
_FINAL = re.compile(r"final (\d{1,9})")
_MISMATCH = "mismatch "
_MAX_WORDS = 64
_PIECE_BYTES = 32 << 10
_BLOCK_BYTES = 1 << 20
_MAX_WINDOW_BYTES = 32 << 20
_TARGET_DELAY_SECONDS = 0.04
_GAIN = 0.3
_DIAL_SECONDS = 20.0
_VISIT_SECONDS = 3.0  # A longer attempt to reach a host that is away would notice its return late.
_SILENT_SECONDS = 60.0


class SharedFiles(NamedTuple):
    """An `offer` whose files are in `folder`. `stamps` has the time of each one's last change, in nanoseconds.

    The host has `withdrawn` some paths, with the `retired` files, whose hashes are given by their names. The folder
    `kept` has copies of the small files, and of those that are `rewritten` by the job itself.
    """

    offer: Offer
    folder: Path
    stamps: Mapping[str, int]
    withdrawn: Sequence[str] = ()
    kept: Path | None = None
    rewritten: Sequence[str] = ()
    retired: Mapping[str, str] = {}

    def find_kept(self, offered: OfferedFile) -> Path | None:
        """Return the copy of an `offered` file, if there is one."""
        return path if self.kept and (path := self.kept / offered.digest).is_file() else None


class Visit(NamedTuple):
    """A call of a site's launcher at a monotonic `time`. The site has `saved` that step, or 0."""

    time: float
    saved: int
    is_training: bool
    knows_end: bool


@dataclass
class Reports:
    """The reports between the host's launcher and those of the other sites, by the names of those sites.

    Attributes:
        mismatches: The words on each program that differs from the host's.
        visits: The last call of each.
        is_finished: Whether the host's command has finished the job.
        find_final: Function that returns the file for the result of the host's training with some number.
    """

    mismatches: dict[str, list[str]] = field(default_factory=dict)
    visits: dict[str, Visit] = field(default_factory=dict)
    is_finished: bool = False
    find_final: Callable[[int], Path] | None = None


class FileChanged(Exception):
    """The news that the host no longer has the offered content of the file with the hash in its argument."""


# The coordinator's side.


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


async def serve_files(connection: web.WebSocketResponse, shared: SharedFiles, reports: Reports, name: str) -> None:
    """Answer one request of the site `name` for the `shared` offer or its files, or add its news to `reports`."""
    request = await _receive_text(connection)
    if request == _OFFER:
        await connection.send_str(shared.offer.text)
    elif visit := _VISIT.fullmatch(request):
        is_finished = reports.is_finished
        await connection.send_str(
            FINISHED if is_finished else await asyncio.to_thread(lambda: shared.offer.edition or shared.offer.digest)
        )
        reports.visits[name] = Visit(time.monotonic(), int(visit[1]), visit[2] == "1", is_finished)
    elif request.startswith(_MISMATCH):
        reports.mismatches[name] = request.split()[1:][:_MAX_WORDS]
        await connection.send_str("")
    elif final := _FINAL.fullmatch(request):
        await _send_final(connection, reports.find_final(int(final[1])) if reports.find_final else None)
    else:
        try:
            await _send_blocks(connection, _iter_blocks(shared, _parse_request(request)))
        except FileChanged as error:
            await connection.send_str(str(error))
    while True:  # The site closes the connection once it has everything.
        await _receive_text(connection)


async def _send_final(connection: web.WebSocketResponse, path: Path | None) -> None:
    if not (path and path.is_file()):
        await connection.send_str("0")
        return
    with path.open("rb") as file:

        async def iter_blocks() -> AsyncIterator[bytes]:
            while block := await asyncio.to_thread(file.read, _BLOCK_BYTES):
                yield block

        await connection.send_str(str(os.fstat(file.fileno()).st_size))
        await _send_blocks(connection, iter_blocks())


async def _send_blocks(connection: web.WebSocketResponse, blocks: AsyncIterator[bytes]) -> None:
    window = _Window()
    async for block in blocks:
        for first in range(0, len(block), _PIECE_BYTES):
            while window.is_full:
                await _receive_text(connection)
                window.acknowledge()
            piece = block[first : first + _PIECE_BYTES]
            window.add(len(piece))
            await connection.send_bytes(piece)


async def _receive_text(connection: web.WebSocketResponse) -> str:
    message = await connection.receive(_SILENT_SECONDS)
    if message.type != WSMsgType.TEXT:
        raise ConnectionResetError
    return str(message.data)


def _parse_request(text: str) -> list[tuple[str, int]]:
    with suppress(ValueError, TypeError, RecursionError):
        wanted = [(digest, start) for digest, start in json.loads(text)]
        if len(wanted) <= MAX_FILES and all(type(x) is str and type(n) is int and n >= 0 for x, n in wanted):
            return wanted
    raise Malformed("an invalid request for files")


async def _iter_blocks(shared: SharedFiles, wanted: Sequence[tuple[str, int]]) -> AsyncIterator[bytes]:
    files = {each.digest: each for each in shared.offer.files}
    for digest, start in wanted:
        if digest not in files:
            raise FileChanged(digest[:64])
        for offset in range(start, files[digest].size, _BLOCK_BYTES):
            yield await asyncio.to_thread(_read_block, shared, files[digest], offset)


def _read_block(shared: SharedFiles, offered: OfferedFile, offset: int) -> bytes:
    """Return the next bytes of a file, unless anything else has taken its place since it was offered."""
    kept = shared.find_kept(offered)
    path = kept or shared.folder / offered.name
    with suppress(OSError):
        if path.is_file() and path.resolve().is_relative_to(shared.folder):
            with path.open("rb") as file:
                file.seek(offset)
                block = file.read(_BLOCK_BYTES)
                state = os.fstat(file.fileno())
            is_untouched = state.st_mtime_ns == shared.stamps[offered.name]
            version = (state.st_mtime_ns, state.st_ino)
            if state.st_size == offered.size and (is_untouched or _hash_version(path, version) == offered.digest):
                return block
    raise FileChanged(offered.digest)


@lru_cache(maxsize=1024)
def _hash_version(path: Path, version: tuple[int, int]) -> str:
    """Return the hash of a file that may have been rewritten, or "" unless it still has that time and inode."""
    digest = hash_file(path, int).hexdigest()
    return digest if (path.stat().st_mtime_ns, path.stat().st_ino) == version else ""


# A site's side.


async def fetch_offer(relay: Relay) -> Offer:
    """Return the offer at `relay`. Raise a `DialError` if it does not arrive, and a `UsageError` if it is invalid."""
    return Offer.parse(await _ask(relay, _OFFER, 5 * _SILENT_SECONDS))  # A long list is one message.


async def visit_host(relay: Relay, saved: int, *, is_training: bool) -> str:
    """Report the `saved` step to `relay`. Return the edition of its offer or `FINISHED`, or raise a `DialError`."""
    return await _ask(relay, f"visit {saved} {is_training:d}", _VISIT_SECONDS)


async def report_mismatch(relay: Relay, words: Sequence[str]) -> None:
    """Tell the host at `relay` in some `words` how this site's program differs from its own, or raise a `DialError`."""
    await _ask(relay, _MISMATCH + " ".join(words[:_MAX_WORDS]), _DIAL_SECONDS)


async def _ask(relay: Relay, request: str, seconds: float) -> str:
    async with open_websocket(relay, messages.FILES_PATH, {}, min(seconds, _DIAL_SECONDS)) as connection:
        await connection.send_str(request)
        answer = await _receive(connection, seconds)
    return answer if isinstance(answer, str) else ""


async def fetch_files(relay: Relay, wanted: Sequence[tuple[OfferedFile, int]], write: Callable[[bytes], None]) -> None:
    """Pass the bytes of the `wanted` files to `write`, each from its offset. No piece spans two files.

    Raises:
        DialError: The connection has failed.
        FileChanged: The host no longer has one of them.
    """
    async with open_websocket(relay, messages.FILES_PATH, {}, _DIAL_SECONDS) as connection:
        await connection.send_str(json.dumps([(each.digest, start) for each, start in wanted], separators=(",", ":")))
        for each, start in wanted:
            await _receive_bytes(connection, each.size - start, write)


async def fetch_final(relay: Relay, number: int, write: Callable[[bytes], object]) -> bool:
    """Pass the result of the training with that `number` to `write`, and return whether `relay` has had that.

    Raises:
        DialError: The connection has failed in the middle.
    """
    size = ""
    try:
        async with open_websocket(relay, messages.FILES_PATH, {}, _VISIT_SECONDS) as connection:
            await connection.send_str(f"final {number}")
            size = str(await _receive(connection, _DIAL_SECONDS)).lstrip("0")
            await _receive_bytes(connection, int(size) if size.isdecimal() else 0, write)
    except DialError:
        if size:
            raise
    return size.isdecimal()


async def _receive_bytes(connection: ClientWebSocketResponse, missing: int, write: Callable[[bytes], object]) -> None:
    while missing:
        piece = await _receive(connection, _SILENT_SECONDS)
        if isinstance(piece, str):
            raise FileChanged(piece)
        if not 0 < len(piece) <= missing:
            raise DialError("busy", "it has sent other bytes than it had offered")
        write(piece)
        missing -= len(piece)
        with suppress(ConnectionError):  # The next read reports it.
            await connection.send_str("")


async def _receive(connection: ClientWebSocketResponse, seconds: float) -> str | bytes:
    try:
        message = await connection.receive(seconds)
    except TimeoutError:
        raise DialError("port", f"nothing has arrived for {seconds:.0f} s") from None
    if message.type not in (WSMsgType.TEXT, WSMsgType.BINARY):
        raise DialError("port", "the connection has ended")
    return message.data if isinstance(message.data, str) else bytes(message.data)
