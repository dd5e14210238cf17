"""The checks that an address leads to a torch store, and that the sites there speak this version of the protocol."""

import socket
import ssl
import struct
from contextlib import suppress

from torch.distributed import Store

from anabranch.sites.log.events import PROTOCOL, JobJson, Snapshot, encode

_VERSION = "protocol"
_LOG_OF_VERSION_2 = "log 2"
# Sites of version 2 know no key for the version, and would train a model of their own in that log. So it gets an
# unfinished job with unreadable settings, to which they answer that they need the same version of Anabranch.
_NEWER = "of a newer protocol"
_BARRIER = encode(Snapshot(job=JobJson({"attempt": _NEWER, "settings_hash": _NEWER, "position": [0, 1, 0]})).to_json())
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
    store.set(f"settings {_NEWER}", _NEWER)
    if _NEWER.encode() not in store.compare_set(_LOG_OF_VERSION_2, "", _BARRIER.decode()):
        return "2"
    return store.compare_set(_VERSION, "", str(PROTOCOL)).decode(errors="replace")[:20]
