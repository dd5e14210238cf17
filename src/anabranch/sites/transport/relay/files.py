"""The transfer of an `Offer` and its files from a coordinator to a site, over one WebSocket.

The site sends one text: "offer", or a JSON list with the hash and the first missing byte of each file that it wants.
The coordinator answers with the offer, or with those bytes in order. A text from the coordinator
instead names a file that is no longer the offered one.

The site's text may also be "mismatch" and some words on how its program differs. Or it is "visit", the step that the
site has saved, and 1 if it trains. The answer to that is the offer's edition, or "finished" once the job has. With
"absent", a site asks the job to begin without it.
"""

import asyncio
import json
import os
import re
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from aiohttp import web

from anabranch.sites.transport.relay import messages
from anabranch.sites.transport.relay.dialer import open_websocket
from anabranch.sites.transport.relay.messages import Malformed
from anabranch.sites.transport.relay.offer import MAX_FILES, Offer, OfferedFile, hash_file
from anabranch.sites.transport.relay.tokens import Relay
from anabranch.sites.transport.relay.transfer import (
    BLOCK_BYTES,
    DIAL_SECONDS,
    SILENT_SECONDS,
    FileChanged,
    receive,
    receive_bytes,
    receive_text,
    send_blocks,
)

_OFFER = "offer"
_ABSENT = "absent"
FINISHED = "finished"
_VISIT = re.compile(r"visit (\d{1,15}) ([01])")
_MISMATCH = "mismatch "
_MAX_WORDS = 64
_VISIT_SECONDS = 3.0  # A longer attempt to reach a host that is away would notice its return late.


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
        failures: The last line of the error of each that has failed, and has not begun again.
        excused: Those for which the job's start must not wait.
        is_finished: Whether the host's command has finished the job.
    """

    mismatches: dict[str, list[str]] = field(default_factory=dict)
    visits: dict[str, Visit] = field(default_factory=dict)
    failures: dict[str, str] = field(default_factory=dict)
    excused: set[str] = field(default_factory=set)
    is_finished: bool = False


# The coordinator's side.


async def serve_files(connection: web.WebSocketResponse, shared: SharedFiles, reports: Reports, name: str) -> None:
    """Answer one request of the site `name` for the `shared` offer or its files, or add its news to `reports`."""
    request = await receive_text(connection)
    if request == _OFFER:
        reports.failures.pop(name, None)
        await connection.send_str(shared.offer.text)
    elif visit := _VISIT.fullmatch(request):
        is_finished = reports.is_finished
        await connection.send_str(
            FINISHED if is_finished else await asyncio.to_thread(lambda: shared.offer.edition or shared.offer.digest)
        )
        reports.visits[name] = Visit(time.monotonic(), int(visit[1]), visit[2] == "1", is_finished)
    elif request == _ABSENT:
        reports.excused.add(name)
        await connection.send_str("")
    elif request.startswith(_MISMATCH):
        reports.mismatches[name] = request.split()[1:][:_MAX_WORDS]
        await connection.send_str("")
    else:
        try:
            await send_blocks(connection, _iter_blocks(shared, _parse_request(request)))
        except FileChanged as error:
            await connection.send_str(str(error))
    while True:  # The site closes the connection once it has everything.
        await receive_text(connection)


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
        for offset in range(start, files[digest].size, BLOCK_BYTES):
            yield await asyncio.to_thread(_read_block, shared, files[digest], offset)


def _read_block(shared: SharedFiles, offered: OfferedFile, offset: int) -> bytes:
    """Return the next bytes of a file, unless anything else has taken its place since it was offered."""
    kept = shared.find_kept(offered)
    path = kept or shared.folder / offered.name
    with suppress(OSError):
        if path.is_file() and path.resolve().is_relative_to(shared.folder):
            with path.open("rb") as file:
                file.seek(offset)
                block = file.read(BLOCK_BYTES)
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
    return Offer.parse(await _ask(relay, _OFFER, 5 * SILENT_SECONDS))  # A long list is one message.


async def visit_host(relay: Relay, saved: int, *, is_training: bool) -> str:
    """Report the `saved` step to `relay`. Return the edition of its offer or `FINISHED`, or raise a `DialError`."""
    return await _ask(relay, f"visit {saved} {is_training:d}", _VISIT_SECONDS)


async def report_mismatch(relay: Relay, words: Sequence[str]) -> None:
    """Tell the host at `relay` in some `words` how this site's program differs from its own, or raise a `DialError`."""
    await _ask(relay, _MISMATCH + " ".join(words[:_MAX_WORDS]), DIAL_SECONDS)


async def report_absence(relay: Relay) -> None:
    """Ask the host at `relay` not to wait for this site, or raise a `DialError`."""
    await _ask(relay, _ABSENT, DIAL_SECONDS)


async def _ask(relay: Relay, request: str, seconds: float) -> str:
    async with open_websocket(relay, messages.FILES_PATH, {}, min(seconds, DIAL_SECONDS)) as connection:
        await connection.send_str(request)
        answer = await receive(connection, seconds)
    return answer if isinstance(answer, str) else ""


async def fetch_files(relay: Relay, wanted: Sequence[tuple[OfferedFile, int]], write: Callable[[bytes], None]) -> None:
    """Pass the bytes of the `wanted` files to `write`, each from its offset. No piece spans two files.

    Raises:
        DialError: The connection has failed.
        FileChanged: The host no longer has one of them.
    """
    async with open_websocket(relay, messages.FILES_PATH, {}, DIAL_SECONDS) as connection:
        await connection.send_str(json.dumps([(each.digest, start) for each, start in wanted], separators=(",", ":")))
        for each, start in wanted:
            await receive_bytes(connection, each.size - start, write)
