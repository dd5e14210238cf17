"""The process of one end of a tunnel.

It reads its `TunnelSettings` from a line of its input, and ends with that input.
It prints its `State` after each change.
"""

import asyncio
import ctypes
import json
import os
import signal
import sys
import time
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import iroh

from anabranch.sites.transport.tunnel.messages import DIRECT, RELAYED, State, TunnelSettings

_ALPN = b"anabranch/1"
_LOOPBACK = "127.0.0.1"
_BLOCK_BYTES = 1 << 18
_MAX_CLIENTS = 512
_MAX_STREAMS = 512  # A large site has several for each process.
_DIAL_SECONDS = 10.0
_IDLE_SECONDS = 60.0
_PUNCHING_SECONDS = 5.0  # Each connection begins at the relay.
_TICK_SECONDS = 0.5
_CLOSING_SECONDS = 2.0
_ADDRESS_FILE = "ANABRANCH_TEST_PUBLIC_ADDRESS"


def replace_slow_copy() -> None:
    """Let the binding copy bytes with `memmove`, if it still has its loop in Python, which takes 160 s for a GB."""
    builder = getattr(iroh.iroh_ffi, "_UniffiRustBufferBuilder", None)

    def write(self: Any, value: bytes) -> None:
        with self._reserve(len(value)):
            ctypes.memmove(ctypes.addressof(self.rbuf.data.contents) + self.rbuf.len, bytes(value), len(value))

    if builder and "enumerate" in builder.write.__code__.co_names:
        builder.write = write


class _Peer:
    """A `connection` to the other end, and the number of its open `streams`."""

    def __init__(self, connection: iroh.Connection) -> None:
        self.connection = connection
        self.key = connection.remote_id().to_bytes()
        self.streams = 0
        self.used_at = time.monotonic()
        self._direct_at = time.monotonic()
        self._path = ""

    def find_path(self) -> str:
        """Return `DIRECT` or `RELAYED`, or "" while a new connection may still become direct."""
        if any(each.is_selected and each.is_ip for each in self.connection.paths()):
            self._direct_at = time.monotonic()
            self._path = DIRECT
        elif time.monotonic() - self._direct_at > _PUNCHING_SECONDS:
            self._path = RELAYED
        return self._path

    async def splice(self, stream: iroh.BiStream, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy between `stream` and a TCP connection until either ends."""
        sending = stream.send()
        receiving = stream.recv()

        async def send() -> None:
            while block := await reader.read(_BLOCK_BYTES):
                await sending.write_all(block)

        async def receive() -> None:
            while block := await receiving.read(_BLOCK_BYTES):
                writer.write(block)
                await writer.drain()

        self.streams += 1
        tasks = [asyncio.create_task(work()) for work in (send, receive)]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self.streams -= 1
            self.used_at = time.monotonic()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            writer.close()
        await sending.finish()
        await receiving.stop(0)


class _End:
    """The host's end of the tunnel if the `settings` have a secret, and else a site's."""

    def __init__(self, settings: TunnelSettings, endpoint: iroh.Endpoint, relay: str) -> None:
        self._settings = settings
        self._endpoint = endpoint
        self._state = State(relay)
        self._peers = list[_Peer]()
        self._handshakes = 0
        self._dialing = asyncio.Lock()
        self._tasks = set[asyncio.Task[None]]()

    async def run(self) -> None:
        """Serve, and report the state, until this is cancelled."""
        self._spawn(self._await_relay())
        if self._settings.secret:
            self._spawn(self._accept())
        else:
            server = await asyncio.start_server(self._forward, _LOOPBACK, self._settings.port, limit=_BLOCK_BYTES)
            self._state.port = server.sockets[0].getsockname()[1]
        if path := os.environ.get(_ADDRESS_FILE):
            self._spawn(self._follow_address(Path(path)))
        reported = None
        while True:
            self._forget_peers()
            self._state.paths = {x.key.hex(): path for x in self._peers if (path := x.find_path())}
            if self._state != reported:
                _report(reported := replace(self._state))
            await asyncio.sleep(_TICK_SECONDS)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        async def run() -> None:
            with suppress(iroh.IrohError, OSError):  # The other end has left, and a site connects again.
                await work

        self._tasks.add(task := asyncio.create_task(run()))
        task.add_done_callback(self._tasks.discard)

    async def _await_relay(self) -> None:
        self._state.has_relay = await _comes_online(self._endpoint)
        await self._endpoint.online()
        self._state.has_relay = True

    async def _follow_address(self, path: Path) -> None:
        """Take the public address from a test's file, since the tests' relay cannot discover it."""
        port = self._endpoint.bound_sockets()[0].rpartition(":")[2]
        known = ""
        while True:
            if (address := f"{path.read_text('ascii')}:{port}") != known:
                if known:
                    await self._endpoint.remove_external_addr(known)
                await self._endpoint.add_external_addr(address)
                known = address
            await asyncio.sleep(_TICK_SECONDS)

    def _forget_peers(self) -> None:
        """Close the connections without a stream that are old or too many. The coordinator ends a stranger's stream."""
        self._peers = [peer for peer in self._peers if not peer.connection.close_reason()]
        idle = sorted((peer for peer in self._peers if not peer.streams), key=lambda peer: peer.used_at)
        for number, peer in enumerate(idle):
            if len(self._peers) - number > _MAX_CLIENTS // 2 or time.monotonic() - peer.used_at > _IDLE_SECONDS:
                peer.connection.close(0, b"idle")

    # The host's end.

    async def _accept(self) -> None:
        while incoming := await self._endpoint.accept_next():
            is_full = len(self._peers) + self._handshakes >= _MAX_CLIENTS
            self._spawn(incoming.refuse() if is_full else self._serve(incoming))

    async def _serve(self, incoming: iroh.Incoming) -> None:
        self._handshakes += 1
        try:
            async with asyncio.timeout(_DIAL_SECONDS):
                peer = _Peer(await (await incoming.accept()).connect())
        finally:
            self._handshakes -= 1
        self._peers.append(peer)
        peer.connection.set_max_concurrent_bi_streams(_MAX_STREAMS)
        peer.connection.set_max_concurrent_uni_streams(0)
        while True:
            self._spawn(self._pass_on(peer, await peer.connection.accept_bi()))

    async def _pass_on(self, peer: _Peer, stream: iroh.BiStream) -> None:
        reader, writer = await asyncio.open_connection(_LOOPBACK, self._settings.port, limit=_BLOCK_BYTES)
        writer.write(peer.key)  # The port's limits count by this, since all clients come from loopback.
        await peer.splice(stream, reader, writer)

    # A site's end.

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(iroh.IrohError, OSError):
            async with asyncio.timeout(_DIAL_SECONDS):
                peer = await self._dial()
                stream = await peer.connection.open_bi()
            await peer.splice(stream, reader, writer)
        writer.close()

    async def _dial(self) -> _Peer:
        async with self._dialing:
            self._forget_peers()
            if not self._peers or self._peers[0].connection.close_reason():
                host = iroh.EndpointId.from_bytes(bytes.fromhex(self._settings.host))
                address = iroh.EndpointAddr(host, self._state.relay, [])
                self._peers = [_Peer(await self._endpoint.connect(address, _ALPN))]
            return self._peers[0]


def _report(state: State) -> None:
    with suppress(BrokenPipeError):  # The parent has been killed, so the input ends too.
        sys.stdout.write(f"{json.dumps(asdict(state))}\n")
        sys.stdout.flush()


async def _bind(mode: iroh.RelayMode, secret: str = "") -> iroh.Endpoint:
    # Any other preset would publish the endpoint in the name service of iroh's makers.
    options = iroh.EndpointOptions(
        preset=iroh.preset_minimal(),
        relay_mode=mode,
        secret_key=bytes.fromhex(secret) or None,
        alpns=[_ALPN] if secret else [],
    )
    return await iroh.Endpoint.bind(options)


async def _comes_online(endpoint: iroh.Endpoint) -> bool:
    with suppress(TimeoutError):
        await asyncio.wait_for(endpoint.online(), _DIAL_SECONDS)
        return True
    return False


async def _choose_public_relay() -> str:
    """Return the nearest of iroh's public relays. The host then uses no other, since its tokens name that one."""
    mode = iroh.RelayMode.default_mode()
    endpoint = await _bind(mode)
    nearest = endpoint.addr().relay_url() if await _comes_online(endpoint) else None
    await endpoint.close()
    return nearest or min(mode.relay_map().urls())


async def _run(settings: TunnelSettings) -> None:
    input_ends: asyncio.Task[Any] = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    relay = settings.relay or await _choose_public_relay()
    endpoint = await _bind(iroh.RelayMode.custom_from_urls([relay]), settings.secret)
    serving = asyncio.create_task(_End(settings, endpoint, relay).run())
    await asyncio.wait([input_ends, serving], return_when=asyncio.FIRST_COMPLETED)
    if serving.done():
        serving.result()
    await asyncio.sleep(_TICK_SECONDS)  # The last answers have yet to arrive.
    with suppress(TimeoutError):
        await asyncio.wait_for(endpoint.close(), _CLOSING_SECONDS)


def main() -> None:
    """Run until the input ends."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # After Ctrl-C, a site still needs its host to leave the job.
    replace_slow_copy()
    try:
        asyncio.new_event_loop().run_until_complete(_run(TunnelSettings(**json.loads(sys.stdin.readline()))))
    except Exception as error:
        cause = error.message() if isinstance(error, iroh.IrohError) else str(error)
        _report(State(error=cause or type(error).__name__))
    finally:
        os._exit(0)  # iroh's threads would call into an interpreter that is shutting down.


if __name__ == "__main__":
    main()
