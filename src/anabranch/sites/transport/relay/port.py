"""The coordinator's TLS port, which limits the time and the memory that clients get before they have authenticated."""

import asyncio
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

AUTHENTICATION_SECONDS = 10.0
"""The time from the start of a connection in which its client must show a site's token, or fetch the status."""

MAX_STRANGERS = 128
"""The number of connections that have not authenticated. Each costs the buffers of TLS, about 300 KB."""

_SHUTDOWN_SECONDS = 2.0
_KEY_BYTES = 32


@dataclass
class _Stranger:
    """A connection that has not authenticated. Cancelling its `task` closes it.

    `source` is its client's IP address, or behind a tunnel that client's key.
    """

    source: str
    task: asyncio.Task[None]


class Port:
    """The connections of listening sockets, which get TLS from `context`, and then a protocol from `make_protocol`.

    Attributes:
        refusals: The number of connections that were closed for each of the port's limits.
        expected: The number of further connections that large sites may open at once.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        make_protocol: Callable[[], asyncio.Protocol],
        refusals: Counter[str],
    ) -> None:
        self.refusals = refusals
        self.expected = 0
        self._context = context
        self._make_protocol = make_protocol
        self._strangers: dict[asyncio.Protocol, _Stranger] = {}
        self._answered = set[asyncio.Protocol]()

    async def serve(self, listener: socket.socket, *, is_tunnel: bool = False) -> None:
        """Accept connections until this is cancelled. Those of a tunnel begin with their client's key."""
        loop = asyncio.get_running_loop()
        listener.setblocking(False)
        while True:
            try:
                connection, address = await loop.sock_accept(listener)
            except OSError:  # There is no free descriptor, or the client has already left.
                self._evict()
                await asyncio.sleep(0.01)
                continue
            if len(self._strangers) >= MAX_STRANGERS + self.expected:
                self._evict()
            protocol = self._make_protocol()
            task = asyncio.create_task(self._guard(connection, protocol, is_tunnel=is_tunnel))
            self._strangers[protocol] = _Stranger(address[0], task)
            await asyncio.sleep(0)  # The task takes the connection over, and a flood cannot starve the sites.

    def welcome(self, protocol: asyncio.Protocol) -> str:
        """Lift the limits from the connection with this `protocol`, which has shown a token. Return its source."""
        stranger = self._strangers.pop(protocol, None)
        return stranger.source if stranger else ""

    def note_answer(self, protocol: asyncio.Protocol) -> None:
        """Record that the connection with this `protocol` has had its answer, so that its end is no refusal."""
        if protocol in self._strangers:
            self._answered.add(protocol)

    def _evict(self) -> None:
        """Close the oldest stranger from the address with the most, so that idle ones cannot lock a site out."""
        for source, _ in Counter(each.source for each in self._strangers.values()).most_common(1):
            protocol = next(protocol for protocol, each in self._strangers.items() if each.source == source)
            self._strangers.pop(protocol).task.cancel()
            if protocol not in self._answered:
                self.refusals["crowded"] += 1

    async def _guard(self, connection: socket.socket, protocol: asyncio.Protocol, *, is_tunnel: bool) -> None:
        """Begin TLS on `connection`, and close it when its time is up, unless it has been welcomed by then."""
        loop = asyncio.get_running_loop()
        transport = None
        is_welcome = False
        has_key = False
        try:
            async with asyncio.timeout(AUTHENTICATION_SECONDS):
                if is_tunnel:
                    self._strangers[protocol].source = (await loop.sock_recv(connection, _KEY_BYTES)).hex()
                    has_key = True
                transport, _ = await loop.connect_accepted_socket(
                    lambda: protocol, connection, ssl=self._context, ssl_shutdown_timeout=_SHUTDOWN_SECONDS
                )
                await loop.create_future()
        except TimeoutError:
            is_welcome = protocol not in self._strangers
            if not is_welcome and protocol not in self._answered:
                self.refusals["slow"] += 1
        except OSError as error:
            if isinstance(error, ssl.SSLError):  # A probe that only connects and leaves is no refusal.
                self.refusals["tls"] += 1
        finally:
            self._strangers.pop(protocol, None)
            self._answered.discard(protocol)
            if not is_welcome:
                with suppress(OSError):  # This also ends a connection on which TLS is saying goodbye.
                    connection.shutdown(socket.SHUT_RDWR)
                abort(transport)
                if is_tunnel and not has_key:  # No transport has taken it over.
                    connection.close()


def abort(transport: asyncio.Transport | None) -> None:
    """Close a connection at once, unless it is closed already."""
    if transport:
        with suppress(AttributeError):  # Python 3.11 forgets the protocol of a transport that was closed twice.
            transport.abort()
