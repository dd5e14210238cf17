"""The results of a job's finished trainings, which a coordinator keeps for the sites that have missed them.

A site sends "get SEED NUMBER". The answer is the size of that training's result or 0, and then its bytes.
Or it sends "put SEED NUMBER SIZE". The answer is 1 if the coordinator wants the bytes, and 0 if it has them.
"""

import asyncio
import re
import secrets
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path

from aiohttp import web

from anabranch.sites.transport.relay import messages
from anabranch.sites.transport.relay.dialer import DialError, open_websocket
from anabranch.sites.transport.relay.messages import Malformed
from anabranch.sites.transport.relay.tokens import Relay
from anabranch.sites.transport.relay.transfer import (
    BLOCK_BYTES,
    DIAL_SECONDS,
    SILENT_SECONDS,
    FileChanged,
    Socket,
    receive,
    receive_bytes,
    receive_text,
    send_blocks,
)
from anabranch.utils.platforms import delete_file, rename

type FindFinal = Callable[[int, int], Path]
"""Function from a job's seed and the number of a training to the file for its result."""

_REQUEST = re.compile(r"(get|put) ([0-9]{1,20}) ([0-9]{1,9})(?: ([0-9]{1,15}))?")
_ASK_SECONDS = 3.0  # Each training asks first, also while the coordinator is away.
_KEPT_JOBS = 2  # A site of the last job may still ask.


@contextmanager
def keeping_finals() -> Iterator[FindFinal]:
    """Yield a place for the results of the latest jobs, which is deleted at the end."""
    with ExitStack() as undo:

        @cache  # A coordinator may have nowhere to write, and most jobs never ask.
        def make_folder() -> str:
            return undo.enter_context(tempfile.TemporaryDirectory(prefix="anabranch-", ignore_cleanup_errors=True))

        def find(seed: int, number: int) -> Path:
            folder = make_folder()
            paths = sorted(Path(folder).glob("[0-9]*"), key=lambda path: path.stat().st_mtime, reverse=True)
            outdated = list(dict.fromkeys(path.stem for path in paths))[_KEPT_JOBS:]
            for path in paths:
                if path.stem in outdated:
                    delete_file(path)
            return Path(folder, f"{seed}.{number}")

        yield find


async def serve_finals(connection: web.WebSocketResponse, find: FindFinal) -> None:
    """Answer one request of a site."""
    request = _REQUEST.fullmatch(await receive_text(connection))
    if not request or (request[1] == "put") != bool(request[4]):
        raise Malformed("an invalid request for a result")
    path = find(int(request[2]), int(request[3]))
    if request[1] == "get":
        await connection.send_str(str(path.stat().st_size if (is_kept := path.is_file()) else 0))
        if is_kept:
            await _send_file(connection, path)
    elif path.is_file():
        await connection.send_str("0")
    else:
        await connection.send_str("1")
        with suppress(DialError, FileChanged, OSError):
            await _receive_file(connection, int(request[4]), path)
        await connection.send_str(f"{path.is_file():d}")
    while True:  # The site closes the connection once it has everything.
        await receive_text(connection)


async def fetch_final(relay: Relay, seed: int, number: int, path: Path) -> bool:
    """Save the result of a training at `path`, and return whether `relay` has had that.

    Raises:
        DialError: The connection has failed in the middle.
        OSError: The file cannot be written.
    """
    size = ""
    try:
        async with open_websocket(relay, messages.FINALS_PATH, {}, _ASK_SECONDS) as connection:
            await connection.send_str(f"get {seed} {number}")
            size = str(await receive(connection, DIAL_SECONDS)).lstrip("0")
            if size.isdecimal():
                await _receive_file(connection, int(size), path)
    except DialError:
        if size:
            raise
    return size.isdecimal()


async def send_final(relay: Relay, seed: int, number: int, path: Path) -> bool:
    """Give `relay` the result of a training at `path`, unless it has that. Return whether it has it in the end."""
    with suppress(DialError, OSError):
        async with open_websocket(relay, messages.FINALS_PATH, {}, _ASK_SECONDS) as connection:
            await connection.send_str(f"put {seed} {number} {path.stat().st_size}")
            if await receive(connection, DIAL_SECONDS) == "0":
                return True
            await _send_file(connection, path)
            while not (answer := await receive(connection, SILENT_SECONDS)):  # Acknowledgements come first.
                pass
            return answer == "1"
    return False


async def _send_file(connection: Socket, path: Path) -> None:
    with path.open("rb") as file:

        async def iter_blocks() -> AsyncIterator[bytes]:
            while block := await asyncio.to_thread(file.read, BLOCK_BYTES):
                yield block

        await send_blocks(connection, iter_blocks())


async def _receive_file(connection: Socket, size: int, path: Path) -> None:
    partial = path.with_name(f".{path.name}.{secrets.token_hex(4)}")  # Several processes may receive it at once.
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with partial.open("wb") as file:
            await receive_bytes(connection, size, file.write)
        rename(partial, path)
    finally:
        with suppress(OSError):
            delete_file(partial)
