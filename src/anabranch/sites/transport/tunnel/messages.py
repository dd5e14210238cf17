"""The messages between a tunnel's process and its owner."""

from dataclasses import dataclass, field

DIRECT = "direct"
RELAYED = "relayed"


@dataclass(frozen=True)
class TunnelSettings:
    """The settings of one end of a tunnel. Keys are hexadecimal.

    Attributes:
        relay: The URL of iroh's relay, or "" for the nearest public one.
        port: The port on loopback to which the host's end connects, or on which a site's listens. 0 is any.
        secret: The host's secret key, at its end.
        host: The host's public key, at a site's end.
    """

    relay: str
    port: int = 0
    secret: str = field(default="", repr=False)
    host: str = ""


@dataclass
class State:
    """The state of one end of a tunnel.

    Attributes:
        relay: The URL of its relay.
        port: The port on which a site's end listens.
        has_relay: Whether the relay has answered, or None while it still may.
        paths: `DIRECT` or `RELAYED` for each connected end, by its public key.
        error: Why the process ends, if it does.
    """

    relay: str = ""
    port: int = 0
    has_relay: bool | None = None
    paths: dict[str, str] = field(default_factory=dict)
    error: str = ""
