"""The coordinator that `host` runs in its own process, with its addresses and tokens."""

import socket
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError
from anabranch.launcher.failures import Failure, advise_host, describe_change
from anabranch.launcher.folder import LASTING_KEYS, JobFolder, JobRecord, SiteFolder, locking, save_token
from anabranch.launcher.lines import append_to_log, say
from anabranch.launcher.matching import describe_mismatch
from anabranch.sites import (
    DEFAULT_PORT,
    JobLog,
    RelayServer,
    Reports,
    Token,
    Tunnel,
    TunnelSettings,
    describe_listener,
    describe_lost_relay,
    describe_path,
    describe_relay,
    format_host,
    listen,
    listening_locally,
    normalize_relay_address,
    parse_relay_address,
    read_token,
)
from anabranch.utils.platforms import is_wsl, list_own_addresses, raise_open_file_limit

LOOPBACK = "127.0.0.1"
_TRIED_PORTS = 20
_MAX_HOSTS = 7  # beside loopback


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach the name or IP address `host`."""
    with suppress(ValueError):
        return ip_address(host.strip("[]")).is_loopback
    return host == "localhost"


def find_listening_address(address: str) -> str:
    """Return where a coordinator must listen whose sites connect to `address`."""
    host, port = parse_relay_address(address)
    if is_loopback(host):
        return f"{format_host(host)}:{port}"
    return f"{'[::]' if ':' in host else '0.0.0.0'}:{port}"


class HostCoordinator:
    """The coordinator of the job in `folder`, whose host has its `own` site.

    An earlier `host` of that job may still run it for the other sites.

    Attributes:
        environment: The variables with which this machine's sites find its private socket, if it has one.
    """

    def __init__(self, folder: JobFolder, own: SiteFolder) -> None:
        self.environment = dict[str, str]()
        self._folder = folder
        self._own = own
        self._undo = ExitStack()
        self._server: RelayServer | None = None
        self._tunnel: Tunnel | None = None
        self._has_relay = True
        self._excused = set[str]()
        self._paths = dict[str, str]()  # the last that has been reported for each site
        self._log = self._undo.enter_context(closing(JobLog()))

    def start(self, record: JobRecord, *, is_private: bool = False) -> JobRecord:
        """Listen unless another process does, and return the `record` with the addresses that result.

        A coordinator that `is_private` serves only this machine, by default at any free port.
        """
        with ExitStack() as undo:
            if not undo.enter_context(locking(self._folder.path / "coordinator.lock")):
                return record
            raise_open_file_limit()
            listener = undo.enter_context(open_port(record.listen or (f"{LOOPBACK}:0" if is_private else None)))
            host, port = listener.getsockname()[:2]
            keys = self._folder.keys
            keys.prepare()
            local_listener = undo.enter_context(listening_locally(keys.read_fingerprint()))
            self.environment = describe_listener(local_listener)
            inlet = None if record.relay is None else undo.enter_context(socket.create_server((LOOPBACK, 0)))
            if inlet:
                settings = TunnelSettings(record.relay or "", inlet.getsockname()[1], keys.read_tunnel_secret().hex())
                self._tunnel = undo.enter_context(closing(Tunnel(settings)))
                record = replace(record, relay=self._tunnel.state.relay)
            lasting = None if is_private else LASTING_KEYS
            read_shared = self._folder.read_shared
            server = RelayServer(listener, keys, read_shared, local_listener, self._find_final, inlet, lasting)
            self._server = undo.enter_context(closing(server))
            if tunnel := self._tunnel:
                server.read_tunnel = lambda: tunnel.state
            self._undo.enter_context(undo.pop_all())
        listening = f"{format_host(host)}:{port}"
        return replace(record, listen=listening, invited_address=record.address or describe_listening(listening))

    def _find_final(self, _seed: int, number: int) -> Path:
        return self._own.describe("").get_final_path(number)

    def take_over(self, record: JobRecord) -> None:
        """Begin to listen if the earlier `host` has ended."""
        if self._server is None:
            with suppress(UsageError):  # Its port may not be free yet.
                self.start(record)

    def follow(self) -> tuple[dict[str, Any] | None, list[str]]:
        """Return the job's status and the new lines of its log, if this process is the coordinator."""
        if self._server is None:
            return None, []
        self._server.check()
        status = self._server.status
        lines = list(self._log.follow(status))
        for line in lines:
            append_to_log(self._folder.path / "coordinator.log", line)
        if self._tunnel:
            self._report_tunnel(self._tunnel, status["relay"].get("paths", {}))
        return status, lines

    def _report_tunnel(self, tunnel: Tunnel, paths: dict[str, str]) -> None:
        state = tunnel.state
        if state.has_relay not in (None, self._has_relay):
            self._has_relay = not self._has_relay
            lost = f"{describe_lost_relay(state.relay)} Until it answers, only the token's own addresses work."
            say("The relay now answers, so the token works from anywhere." if self._has_relay else lost)
        for name, path in paths.items() - self._paths.items():
            say(describe_path(name, path, state.relay))
        self._paths |= paths

    @property
    def reports(self) -> Reports:
        """The reports of the other sites' launchers to this process, if it is the coordinator."""
        return self._server.reports if self._server else Reports()

    def show_reports(self) -> None:
        """Print what the other sites have reported since the last call, and keep their errors for the status."""
        reports = self.reports
        for name in list(reports.mismatches):
            words = reports.mismatches.pop(name)
            if failure := Failure.parse(words):
                reports.failures[name] = failure.line
                append_to_log(self._folder.path / "coordinator.log", f"The site {name} has failed: {failure.line}")
                say(f"The site {name} has failed:", failure.line)
                say(advise_host(failure))
            else:
                say(describe_change(name, words) or describe_mismatch(name, words))
        for name in reports.excused - self._excused:
            self._excused.add(name)
            say(f"The site {name} does not join now, so the job does not wait for it.")

    def issue_token(self, name: str, address: str, path: Path, relay: str | None = None) -> Token | None:
        """Return the token of `name` with that `address`, and keep it at `path`. Return None if it has been revoked.

        The address may have several hosts, as in HOST,HOST:PORT. With the URL of a `relay`, the token has the tunnel.
        """
        keys = self._folder.keys
        token = read_token(token_file=str(path)) if path.is_file() else keys.invite(name)
        assert token is not None
        if keys.was_revoked(token.secret):
            return None
        token = replace(token.with_hosts(address), tunnel=keys.find_tunnel(relay))
        save_token(token, path)
        return token

    def close(self) -> None:
        """Close the port."""
        self._undo.close()


def describe_listening(address: str) -> str:
    """Return the hosts and the port for the tokens of a coordinator that listens at `address`, as HOST,HOST:PORT."""
    host, port = parse_relay_address(f"https://{address}")
    hosts = _list_own_hosts(has_ipv6=":" in host) if host in ("0.0.0.0", "::") else [host]
    return f"{','.join(map(format_host, hosts))}:{port}"


def find_local_address(record: JobRecord) -> str:
    """Return the address at which the sites on this machine reach the coordinator of `record`."""
    host, port = parse_relay_address(f"https://{record.listen}")
    if ip_address(host).is_unspecified:
        host = "::1" if ":" in host and not socket.has_dualstack_ipv6() else LOOPBACK
    return normalize_relay_address(f"{format_host(host)}:{port}")


def describe_reach(record: JobRecord) -> str:
    """Return sentences on the places from which the tokens of the job with that `record` work."""
    if record.relay:
        return f"The token works from any network. The machines meet at {describe_relay(record.relay)}."
    names, _, port = str(record.invited_address).removeprefix("https://").rpartition(":")
    hosts = names.split(",")
    if all(map(is_loopback, hosts)):
        reach = f"Only this machine can reach {names}. For others, pass --internet, or --address HOST:{port}."
    else:
        reach = (
            f"The token works only where port {port} of {' or '.join(hosts)} can be reached. For any other "
            "network, pass --internet."
        )
    return f"{reach} {_describe_wsl_port(str(record.listen).rpartition(':')[2])}" if is_wsl() else reach


def _describe_wsl_port(port: str) -> str:
    """Return how other machines can reach that `port` in WSL, which by default has a network of its own."""
    return (
        "By default, other machines cannot reach WSL. Set networkingMode=mirrored in .wslconfig, or forward the port "
        f"as Windows's administrator: `netsh interface portproxy add v4tov4 listenport={port} connectport={port} "
        "connectaddress=WSL_ADDRESS`, and pass Windows's address as --address. Open the port in its firewall too."
    )


def find_everywhere() -> str:
    """Return the address that stands for all of this machine's, with those of IPv6 if it has any."""
    return "[::]" if socket.has_dualstack_ipv6() else "0.0.0.0"


def check_port(address: str) -> None:
    """Raise a `UsageError` if a coordinator cannot listen at `address`."""
    open_port(address).close()


def open_port(address: str | None) -> socket.socket:
    """Return a socket that listens at `address`, or else everywhere, at the first free port from the default one."""
    if address:
        return listen(address, is_dual=True)
    for port in range(DEFAULT_PORT, DEFAULT_PORT + _TRIED_PORTS):
        with suppress(UsageError):
            return listen(f"{find_everywhere()}:{port}", is_dual=True)
    return listen("0.0.0.0:0")


def _list_own_hosts(*, has_ipv6: bool) -> list[str]:
    """Return the addresses of this machine's interfaces for a token. Loopback is last, and serves a tunnel."""
    addresses = dict.fromkeys(ip_address(each.partition("%")[0]) for each in list_own_addresses())
    usable = [each for each in addresses if not (each.is_loopback or each.is_link_local)]
    of_ipv4 = [each for each in usable if each.version == 4]
    # An interface may have many temporary addresses in one network.
    of_ipv6 = {each.packed[:8]: each for each in usable if each.version == 6 and has_ipv6}
    chosen = [*of_ipv4[: _MAX_HOSTS - min(len(of_ipv6), _MAX_HOSTS // 2)], *of_ipv6.values()][:_MAX_HOSTS]
    return [*map(str, chosen), LOOPBACK]
