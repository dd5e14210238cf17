"""The checks that an address leads to a torch store, and that the sites there speak this version of the protocol."""

import socket
import ssl
import struct
from contextlib import suppress

from torch.distributed import Store

from anabranch.sites.log.events import PROTOCOL

_VERSION = "protocol"
_PING = struct.pack("=BIBI", 0, 0x3C85F7CE, 13, 0)  # what a client of a `TCPStore` sends first


class NeedsTls(OSError):
    """The error for a coordinator with keys at an address without https://."""


def check_port(host: str, port: int, timeout: float) -> None:
    """Raise an `OSError` if the port is closed or speaks TLS, for which torch would print stack traces at each try."""
    with socket.create_connection((host, port), timeout) as connection, suppress(ConnectionError):
        connection.sendall(_PING)
        if connection.recv(4).startswith(b"\0"):
            return
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # Nothing is sent after the handshake.
    with socket.create_connection((host, port), timeout) as connection:
        try:
            context.wrap_socket(connection).close()
        except OSError:  # A later torch may greet in another way, so its own client decides.
            return
    raise NeedsTls("it has keys")


def reserve_store(store: Store) -> str:
    """Reserve `store` for this version of the protocol, unless another has. Return the version that holds it."""
    return store.compare_set(_VERSION, "", str(PROTOCOL)).decode(errors="replace")[:20]
