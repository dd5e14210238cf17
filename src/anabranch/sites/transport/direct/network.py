"""The addresses, plain sockets and Gloo groups through which sites reach each other.

The protocol's simulation replaces `Network`.
"""

import os
import platform
import selectors
import socket
import struct
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address

from anabranch.comm.torch.group import INTERFACES, LOOPBACK, ProcessGroup, Rendezvous, find_route_address, make_group
from anabranch.utils.platforms import find_interface_address, keep_connection_alive, list_sockets

Address = tuple[str, int]
Responder = Callable[[bytes], bytes]
"""A function that returns the answer to a line of text. An empty answer is not sent."""

_MAX_LINE_BYTES = 64 << 10
_MAX_CLIENTS = 1024
_IDLE_SECONDS = 60.0
_ANY_DISTANT_HOST = "192.0.2.1"  # reserved for documentation, and only used to look up the default route


def is_loopback(host: str) -> bool:
    """Return whether `host` is an IP address that only its own machine can reach."""
    with suppress(ValueError):
        return ip_address(host).is_loopback
    return False


class Network:
    """The real network of this machine.

    Attributes:
        machine: The name of this machine.
    """

    def __init__(self) -> None:
        self.machine = platform.node()

    def find_address(self, hosts: Sequence[str], *, needs_route: bool = False) -> str:
        """Return the IP address of this machine that leads to the first of `hosts` that is not a loopback address.

        If one of `hosts` is an IPv4 address, so is the result, because Gloo cannot mix families. If all are loopback
        addresses, so is the result, unless `needs_route` asks for the address of the default route. The interface in
        GLOO_SOCKET_IFNAME overrides all this.
        """
        interface = os.environ.get(INTERFACES, "").partition(",")[0]
        if interface and (address := find_interface_address(interface)):
            return address
        address = find_route_address(hosts)
        if ":" in address:
            address = find_route_address([host for host in hosts if host.replace(".", "").isdecimal()]) or address
        if needs_route and not address:
            address = find_route_address([self.machine, _ANY_DISTANT_HOST])
        return address or LOOPBACK

    def listen(self, host: str, respond: Responder) -> "Listener":
        """Open a free TCP port at the IP address `host`, which answers each line of text with `respond`."""
        return Listener(host, respond)

    def dial(self, address: Address, seconds: float) -> socket.socket:
        """Connect to `address` within `seconds`, or raise an `OSError`."""
        connection = socket.create_connection(address, seconds)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection

    def make_group(self, rendezvous: Rendezvous, name: str) -> ProcessGroup:
        """Create the Gloo group `name`, with one connection between any two of its ranks. All of them must call it.

        Firewalls forget idle connections, so the system probes them. Messages over Gloo would do that too, but they
        make TCP's congestion control forget the link's rate, which slowed the next exchange by half.
        """
        earlier = list_sockets()
        group = make_group(rendezvous, name, rendezvous.rank, rendezvous.size, 1)
        if not is_loopback(rendezvous.address):
            seconds = max(1, int((rendezvous.timeout or 0) / 8))
            for descriptor, _ in list_sockets() - earlier:  # Gloo does not expose its sockets.
                keep_connection_alive(descriptor, rendezvous.address, seconds)
        return group


@dataclass
class _Client:
    """A connection that a `Listener` has accepted: its incomplete line, and when it last sent anything."""

    active_at: float
    unread: bytes = b""


class Listener:
    """A TCP port at the IP address `host`, on which one thread answers lines of text with `respond`.

    A connection ends in the regular way only when the port is closed, which tells a client that the process has left.

    Attributes:
        address: The host and the port.
    """

    def __init__(self, host: str, respond: Responder) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._server = socket.create_server((host, 0), family=family, backlog=socket.SOMAXCONN)
        self._server.setblocking(False)
        self.address: Address = self._server.getsockname()[:2]
        self._respond = respond
        self._clients: dict[socket.socket, _Client] = {}
        self._selector = selectors.DefaultSelector()
        self._stop_reader, self._stop_writer = socket.socketpair()
        self._thread = threading.Thread(target=self._serve, daemon=True, name="anabranch listener")
        self._thread.start()

    def close(self) -> None:
        """Close the port and its connections."""
        with suppress(OSError), self._stop_writer:
            self._stop_writer.send(b"stop")  # A forked child may keep the socket open, so closing it is not enough.
        self._thread.join(2)

    def _serve(self) -> None:
        with self._selector, self._server, self._stop_reader:
            self._selector.register(self._server, selectors.EVENT_READ)
            self._selector.register(self._stop_reader, selectors.EVENT_READ)
            while self._stop_reader not in (ready := [key.fileobj for key, _ in self._selector.select(_IDLE_SECONDS)]):
                for connection, client in list(self._clients.items()):
                    is_alive = self._read(connection) if connection in ready else True
                    if not is_alive or time.monotonic() - client.active_at > _IDLE_SECONDS:
                        self._reset(connection)
                if self._server in ready:
                    self._accept()
        for connection in self._clients:
            connection.close()

    def _accept(self) -> None:
        try:
            connection, _ = self._server.accept()
        except OSError:
            time.sleep(0.01)  # Without a free descriptor, the port stays ready.
            return
        if len(self._clients) >= _MAX_CLIENTS:
            self._reset(min(self._clients, key=lambda each: self._clients[each].active_at))
        connection.setblocking(False)
        self._clients[connection] = _Client(time.monotonic())
        self._selector.register(connection, selectors.EVENT_READ)

    def _read(self, connection: socket.socket) -> bool:
        """Answer the complete lines that have arrived on `connection`, and return whether it should stay open."""
        client = self._clients[connection]
        try:
            data = connection.recv(_MAX_LINE_BYTES)
            *lines, client.unread = (client.unread + data).split(b"\n")
            for answer in filter(None, map(self._respond, lines)):
                connection.sendall(answer)
        except OSError:
            return False
        client.active_at = time.monotonic()
        return bool(data) and len(client.unread) < _MAX_LINE_BYTES

    def _reset(self, connection: socket.socket) -> None:
        self._selector.unregister(connection)
        del self._clients[connection]
        with suppress(OSError), connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
