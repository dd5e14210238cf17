"""The check of `anabranch doctor --join`, which finds why a coordinator cannot be used, or measures the link to it."""

import asyncio
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, Any

from anabranch.cli.diagnostics.facts import Finding, format_link_options, note, ok, problem
from anabranch.errors import CommunicationError
from anabranch.sites.transport.relay import messages
from anabranch.sites.transport.relay.tokens import Relay, find_relay
from anabranch.sites.transport.tunnel.control import PATH_REMEDY, describe_relay, find_site_tunnel
from anabranch.sites.transport.tunnel.messages import DIRECT

if TYPE_CHECKING:
    from aiohttp import ClientWebSocketResponse
    from torch.distributed import Store

    from anabranch.sites.transport.direct.store_client import Coordinator

_DIAL_SECONDS = 10.0
_PINGS = 5
_CONNECTIONS = 8  # as many as a site opens on a long link
_PART_BYTES = 64 << 10
_MAX_VALUE_BYTES = 4 << 20  # A `TCPStore` refuses a value above 8 MiB.


def check_coordinator(address: str, token_file: str | None, seconds: float = 3.0) -> list[Finding]:
    """Return the findings on the coordinator at `address`. The bandwidth is measured for about that many `seconds`."""
    relay = find_relay(address, token_file=token_file)
    return _check_relay(relay, seconds) if relay else _check_store(address, seconds)


def _describe_link(round_trip: float, rate: float) -> Finding:
    return ok(
        "link", f"to the coordinator, as options for `anabranch plan`: {format_link_options(round_trip / 2, rate)}"
    )


def _check_relay(relay: Relay, seconds: float) -> list[Finding]:
    from anabranch.sites.transport.relay.dialer import DialError, find_proxy

    passed = [
        ok("port", f"{relay} answers" + (", through the proxy in HTTPS_PROXY" if find_proxy(relay) else "")),
        ok("TLS", "the certificate is the one in the token"),
        ok("token", f"valid for the site {relay.token.name}"),
    ]
    try:
        link = _describe_link(*asyncio.run(_measure_relay(relay, seconds)))
        return [*passed, *_check_path(relay), link]
    except DialError as error:
        count = {"certificate": 1, "token": 2, "busy": 2}.get(error.cause, 0)
        name = {"certificate": "TLS", "busy": "port"}.get(error.cause, error.cause)
        return [*passed[:count], problem(name, f"{relay}: {error}", error.remedy)]
    except (TimeoutError, ConnectionError):
        remedy = "Look for a firewall or proxy that limits WebSockets, and for a tunnel with the wrong MTU."
        return [*passed, problem("link", "the connection opens, but then stops carrying data", remedy)]


def _check_path(relay: Relay) -> list[Finding]:
    tunnel = find_site_tunnel(relay.token)
    if not (tunnel and tunnel.address == str(relay)):
        return []
    deadline = time.monotonic() + _DIAL_SECONDS
    while not tunnel.path and time.monotonic() < deadline:
        time.sleep(0.1)
    if tunnel.path == DIRECT:
        return [ok("path", "direct, through a tunnel of iroh")]
    return [note("path", f"relayed by {describe_relay(tunnel.state.relay)}, which may be slow", PATH_REMEDY)]


async def _measure_relay(relay: Relay, seconds: float) -> tuple[float, float]:
    """Return the round trip, and the bytes per second that the link carries in both directions at once."""
    from anabranch.sites.transport.relay.dialer import open_websocket

    async with AsyncExitStack() as stack:
        connections = [
            await stack.enter_async_context(open_websocket(relay, messages.ECHO_PATH, {}, _DIAL_SECONDS))
            for _ in range(_CONNECTIONS)
        ]
        async with asyncio.timeout(_DIAL_SECONDS):
            round_trip = min([await _time_echo(connections[0]) for _ in range(_PINGS)])
        part = secrets.token_bytes(_PART_BYTES)
        returned = 0

        async def send(connection: "ClientWebSocketResponse") -> None:
            while True:
                await connection.send_bytes(part)
                await asyncio.sleep(0)

        async def receive(connection: "ClientWebSocketResponse") -> None:
            nonlocal returned
            async for _ in connection:
                returned += _PART_BYTES

        tasks = [asyncio.create_task(work(connection)) for connection in connections for work in (send, receive)]
        try:
            await asyncio.sleep(seconds / 3 + 10 * round_trip)  # TCP opens its windows.
            began = time.perf_counter()
            before = returned
            await asyncio.sleep(seconds)
            async with asyncio.timeout(2 * _DIAL_SECONDS):
                while returned - before < _CONNECTIONS * _PART_BYTES:  # On a slow link, the parts arrive together.
                    await asyncio.sleep(0.1)
            return round_trip, (returned - before) / (time.perf_counter() - began)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def _time_echo(connection: "ClientWebSocketResponse") -> float:
    began = time.perf_counter()
    await connection.send_bytes(b"?")
    if (await connection.receive()).data != b"?":
        raise ConnectionResetError
    return time.perf_counter() - began


def _check_store(address: str, seconds: float) -> list[Finding]:
    from anabranch.sites.transport.direct.store_client import Coordinator

    coordinator = Coordinator.find(address)
    try:
        coordinator.ask(lambda _, store: store.check(["probe"]), _DIAL_SECONDS)
        link = coordinator.ask(partial(_measure_store, seconds=seconds), 6 * _DIAL_SECONDS)
    except CommunicationError as error:
        text, _, remedy = str(error).partition(". ")
        return [problem("port", text, remedy)]
    remedy = "Use a private network, in which the sites also reach each other, or remove the coordinator's --no-keys."
    return [
        ok("port", f"{coordinator} answers"),
        note("TLS", "this coordinator has none", remedy),
        _describe_link(*link),
    ]


def _measure_store(coordinator: "Coordinator", store: "Store", seconds: float) -> tuple[float, float]:
    """Return the round trip, and the bytes per second in the slower direction, from ever more writes and reads."""
    keys = [f"probe {secrets.token_hex(6)}" for _ in range(_CONNECTIONS)]
    round_trips = []
    for _ in range(_PINGS):
        began = time.perf_counter()
        store.check(keys[:1])
        round_trips.append(time.perf_counter() - began)
    round_trip = min(round_trips)
    size = _PART_BYTES

    def write(client: Any, key: str) -> None:
        for start in range(0, size, _MAX_VALUE_BYTES):
            client.set(key, bytes(min(size - start, _MAX_VALUE_BYTES)))
        client.check([key])  # A write has no answer.

    def read(client: Any, key: str) -> None:
        client.multi_get([key] * max(1, size // _MAX_VALUE_BYTES))

    with ThreadPoolExecutor(_CONNECTIONS) as threads:
        clients = list(threads.map(coordinator.connect, [_DIAL_SECONDS] * _CONNECTIONS))
        while True:
            transfers = []
            for work, round_trips_beside in ((write, 1), (read, 2)):
                began = time.perf_counter()
                list(threads.map(work, clients, keys))
                elapsed = time.perf_counter() - began
                transfers.append(max(elapsed - round_trips_beside * round_trip, elapsed / 2))
            if max(transfers) > seconds / 2 or size > _MAX_VALUE_BYTES:
                break
            size *= 4
    for key in keys:
        store.delete_key(key)
    return round_trip, _CONNECTIONS * size / max(transfers)
