"""The owner's side of a tunnel's process, and the sentences on its path."""

import importlib.util
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from urllib.parse import urlsplit

from anabranch.errors import UsageError
from anabranch.sites.transport.relay.tokens import Token, TunnelAddress
from anabranch.sites.transport.tunnel.messages import DIRECT, State, TunnelSettings
from anabranch.utils.launch_info import OWN_COORDINATOR

PATH_REMEDY = "For a direct path, turn on UPnP in either router, or use a network that lets UDP through."

_RESTART_SECONDS = 1.0
_CLOSING_SECONDS = 5.0
_PUBLIC_DOMAINS = (".iroh.link", ".iroh.network")
_site_tunnels = dict[TunnelAddress | None, "Tunnel"]()  # All jobs of a lasting token share one.


def check_iroh() -> None:
    """Raise a `UsageError` if iroh is not installed, without importing it."""
    if importlib.util.find_spec("iroh") is None:
        raise UsageError(
            "A connection across the internet needs the package iroh. Run `pip install iroh`. On a system for which "
            "it has no build, such as a Mac with an Intel processor, forward a port or share a VPN."
        )


class Tunnel:
    """One end of a tunnel with these `settings`, until it is closed or this process ends. It restarts after a crash.

    Attributes:
        state: The latest state.
    """

    def __init__(self, settings: TunnelSettings) -> None:
        check_iroh()
        self._on_path: Callable[[str], None] = lambda _: None
        self._closed = threading.Event()
        self.state = self._start(settings)
        if self.state.error:
            self.close()
            raise UsageError(f"The tunnel of iroh cannot start: {self.state.error}. Forward a port, or share a VPN.")
        self._settings = replace(settings, relay=self.state.relay, port=settings.port or self.state.port)
        threading.Thread(target=self._follow, daemon=True, name="anabranch tunnel").start()

    @property
    def address(self) -> str:
        """The address at which a site's end leads to the coordinator."""
        return f"https://127.0.0.1:{self._settings.port}"

    @property
    def path(self) -> str:
        """The path of a site's end, or "" while that is unknown."""
        return next(iter(self.state.paths.values()), "")

    def follow_path(self, report: Callable[[str], None]) -> None:
        """Call `report` with the path of a site's end once that is known, and from another thread at each change."""
        self._on_path = report
        if self.path:
            report(self.path)

    def close(self) -> None:
        """End the process."""
        self._closed.set()
        assert self._process.stdin is not None
        with suppress(OSError):
            self._process.stdin.close()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_CLOSING_SECONDS)
        self._process.kill()

    def _start(self, settings: TunnelSettings) -> State:
        command = [sys.executable, "-P", "-m", f"{__package__}.endpoint"]
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0, start_new_session=True)
        assert self._process.stdin is not None
        with suppress(OSError):
            self._process.stdin.write(f"{json.dumps(asdict(settings))}\n".encode())
        return self._read()

    def _read(self) -> State:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        return State(**json.loads(line)) if line.endswith(b"\n") else State(error="its process has ended")

    def _follow(self) -> None:
        known = ""
        while not self._closed.is_set():
            state = self._read()
            while state.error and not self._closed.wait(_RESTART_SECONDS):
                with self._process:  # That closes its pipes.
                    self._process.kill()
                state = self._start(self._settings)
            self.state = state
            if self.path not in ("", known):
                known = self.path
                self._on_path(known)


def open_site_tunnel(token: Token) -> Tunnel:
    """Return this process's tunnel to the host of `token`, which opens at the first call."""
    assert token.tunnel is not None
    if token.tunnel not in _site_tunnels:
        _site_tunnels[token.tunnel] = Tunnel(TunnelSettings(token.tunnel.relay, host=token.tunnel.key.hex()))
        os.environ[OWN_COORDINATOR] = _site_tunnels[token.tunnel].address  # No proxy leads there.
    return _site_tunnels[token.tunnel]


def find_site_tunnel(token: Token) -> Tunnel | None:
    """Return the tunnel that this process has opened for `token`, if any."""
    return _site_tunnels.get(token.tunnel)


def describe_relay(url: str) -> str:
    """Return a noun phrase that says whose relay has that `url`."""
    name = (urlsplit(url).hostname or "").rstrip(".")
    return f"the public relay of iroh's makers at {name}" if name.endswith(_PUBLIC_DOMAINS) else f"the relay at {name}"


def describe_path(other: str, path: str, relay: str) -> str:
    """Return sentences on the `path` to the `other` end of a tunnel that has the `relay` with that URL."""
    if path == DIRECT:
        return f"The path to {other} is direct."
    return (
        f"The path to {other} is relayed, which may be slow. The encrypted traffic goes through "
        f"{describe_relay(relay)}. {PATH_REMEDY}"
    )


def describe_lost_relay(url: str) -> str:
    """Return sentences on a relay at `url` that has not answered."""
    return (
        f"There is no answer from {describe_relay(url)}. Check this machine's connection to the internet, and that "
        "its firewall allows that address."
    )
