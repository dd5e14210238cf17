"""The addresses of a coordinator as users type them: where it listens, and where the sites reach it."""

import socket

from anabranch.errors import UsageError
from anabranch.sites.transport.relay.tokens import is_relay_address, normalize_relay_address, parse_relay_address
from anabranch.utils.notices import notice

DEFAULT_PORT = 29400


def listen(text: str, *, is_dual: bool = False) -> socket.socket:
    """Return a socket that listens at the value of --listen, which is HOST:PORT or HOST.

    If it `is_dual`, the address :: stands for those of IPv4 too.
    """
    host, _, port = text.rpartition(":") if text.count(":") == 1 or "]:" in text else (text, "", str(DEFAULT_PORT))
    if not (host and port.isdecimal() and int(port) < 2**16):
        raise UsageError(f"--listen must be HOST:PORT, such as 10.0.0.1:29400, but got {text!r}.")
    try:
        family, *_, address = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)[0]
        is_dual = is_dual and address[0] == "::" and socket.has_dualstack_ipv6()
        return socket.create_server(address[:2], family=family, backlog=4096, dualstack_ipv6=is_dual)
    except (OSError, UnicodeError) as error:
        reason = str(getattr(error, "strerror", None) or error).partition(" (")[0]
        raise UsageError(
            f"Cannot listen on {text}: {reason}. Pass --listen with an address of this machine and a free port."
        ) from None


def check_address(text: str) -> str:
    """Return the value of --address as https://HOST:PORT, if a site could connect to it."""
    address = normalize_relay_address(text)
    host, _ = parse_relay_address(address)
    if host in ("0.0.0.0", "::"):
        raise UsageError(f"No site can connect to {host}. Pass the name or IP address of this machine as --address.")
    if host.isdecimal():
        raise UsageError(
            f"--address {text} has no host. Put the machine's name or IP address first, as in NAME:{host}."
        )
    if not (is_relay_address(text) or text.rstrip("/").rpartition(":")[2].isdecimal()):
        raise UsageError(f"--address {text} has no port. Add the coordinator's, as in {text}:29400.")
    if text.removeprefix("https://").startswith("HOST:"):
        notice(
            "HOST is a placeholder. Invite again with the name or IP address at which the site reaches this machine."
        )
    return address
