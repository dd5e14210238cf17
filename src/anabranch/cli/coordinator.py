"""`anabranch coordinator`: host the place at which the sites of a job meet, and show what they do."""

import dataclasses
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import timedelta
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Any

import tyro

from anabranch.errors import UsageError
from anabranch.sites.monitoring.monitor import OVERLOADED, JobMonitor, Status, format_drop, format_title, is_overloaded
from anabranch.sites.transport.relay.keys import KeyFolder
from anabranch.sites.transport.relay.tokens import format_host
from anabranch.utils.awake import WakeLock
from anabranch.utils.command_line import parse_options
from anabranch.utils.formatting import shell_quote
from anabranch.utils.notices import notice
from anabranch.utils.output import has_timestamps, print_line, print_wrapped, stamping_logs
from anabranch.utils.platforms import IS_WINDOWS, raise_open_file_limit

DESCRIPTION = """\
With --keys, the coordinator relays all traffic over one TLS port, and sites connect only outward, each with a token
from `anabranch invite`. The same port serves a status page. Without --keys, the weights travel directly between the
sites, which needs a private network. The coordinator stores no weights, and can be restarted at any time.
"""
_REFRESH_SECONDS = 0.25
_REPEAT_SECONDS = 30.0
_PORT = 29400


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Options of `anabranch coordinator`."""

    keys: Annotated[str | None, tyro.conf.arg(metavar="DIR")] = None
    """Directory of the certificate and of the record of the tokens, which is created on first use.
    Without it, connections are neither authenticated nor encrypted, so use a private network or a VPN."""
    listen: Annotated[str, tyro.conf.arg(metavar="HOST:PORT")] = f"127.0.0.1:{_PORT}"
    """Address to listen on. HOST alone keeps the default port, and port 0 takes a free one.
    With --keys, the default is 0.0.0.0:29400, which other machines can reach."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch coordinator` with the command-line `arguments` until a signal ends it, and return 0."""
    parse = partial(parse_options, Arguments, arguments, "anabranch coordinator", DESCRIPTION, main_flag="--listen")
    options = parse()
    if options.keys is not None:  # Only a port that asks for tokens is public by default.
        options = parse(Arguments(listen=f"0.0.0.0:{_PORT}"))
    stopped = threading.Event()
    raise_open_file_limit()
    with _listen(options.listen) as listener, stamping_logs():
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: stopped.set())
        hosting = _host_store(listener) if options.keys is None else _host_relay(listener, options.keys)
        with hosting as read_status:
            _watch(read_status, stopped)
            has_sites = read_status()["state"] == "running"
        print_wrapped(
            "Stopped." + (" Running sites wait until a coordinator is back at this address." if has_sites else "")
        )
    return 0


def _listen(text: str) -> socket.socket:
    host, _, port = text.rpartition(":") if text.count(":") == 1 or "]:" in text else (text, "", str(_PORT))
    if not (host and port.isdecimal() and int(port) < 2**16):
        raise UsageError(f"--listen must be HOST:PORT, such as 10.0.0.1:29400, but got {text!r}.")
    try:
        family, *_, address = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)[0]
        return socket.create_server(address[:2], family=family, backlog=4096)
    except (OSError, UnicodeError) as error:
        reason = str(getattr(error, "strerror", None) or error).partition(" (")[0]
        raise UsageError(
            f"Cannot listen on {text}: {reason}. Pass --listen with an address of this machine and a free port."
        ) from None


def _announce(host: str, port: int, scheme: str, site_option: str, advice: str = "") -> None:
    """Print how sites join the coordinator that listens at the IP address `host`."""
    address = ip_address(host)
    shown = f"{scheme}{socket.gethostname() if address.is_unspecified else format_host(host)}:{port}"
    print_line(f"Listening on {shown}.")
    print_wrapped(f"Start each site with: --join {shown} {site_option}")
    for line in advice.splitlines():
        print_wrapped(line)
    if address.is_loopback:
        print_line(f"Only this machine can reach that. For others, pass --listen 0.0.0.0:{port}.")
    elif address.is_unspecified and scheme:
        print_line("A site outside this network needs your public address in place of that name.")


@contextmanager
def _host_relay(listener: socket.socket, folder: str) -> Iterator[Callable[[], Status]]:
    """Serve `listener` as a relay with the keys in `folder`, and yield a function that returns the job's status."""
    from anabranch.sites.transport.relay.server import RelayServer

    keys = KeyFolder(Path(folder))
    if keys.prepare():
        print_wrapped(f"Created new keys in {folder}. Keep them, since all tokens depend on them.")
    host, port = listener.getsockname()[:2]
    with closing(RelayServer(listener, keys)) as server:
        advice = (
            f"If you lack that file, run: anabranch invite NAME --keys {shell_quote(folder)} > FILE\n"
            "If you invite with --address, sites need no --join, and all but the first run: anabranch join FILE DATA"
        )
        _announce(host, port, "https://", "--token-file FILE", advice)
        print_line("The status page is at the same address. Its certificate has the SHA-256 hash")
        print_line(f"  {keys.read_fingerprint().hex()}")

        def read_status() -> Status:
            server.check()
            return server.status

        yield read_status


@contextmanager
def _host_store(listener: socket.socket) -> Iterator[Callable[[], Status]]:
    """Serve `listener` as a torch store, and yield a function that returns the job's status and publishes it."""
    if IS_WINDOWS:
        listener.close()
        raise UsageError("On Windows, a coordinator needs keys. Add --keys keys, and invite each site with those.")
    from torch.distributed import TCPStore

    from anabranch.sites.log.job import Job
    from anabranch.sites.transport.direct.store_client import OLDER_SITES, Coordinator, StoreClient

    host, port = listener.getsockname()[:2]
    address = ip_address(host)
    local = ("::1" if address.version == 6 else "127.0.0.1") if address.is_unspecified else host
    # By itself, torch would listen on all addresses.
    store = TCPStore(
        local,
        port,
        is_master=True,
        wait_for_workers=False,
        timeout=timedelta(seconds=10),
        master_listen_fd=listener.detach(),
    )
    _announce(host, port, "", "--site NAME")
    if not address.is_loopback:
        notice("Connections are neither authenticated nor encrypted. Use a private network or a VPN, or pass --keys.")
    coordinator = Coordinator(local, port, store)
    coordinator.reserve()
    monitor = JobMonitor()
    has_warned = False
    with closing(StoreClient(Coordinator(local, port))) as client:

        def read_status() -> Status:
            nonlocal has_warned
            if client.has_older_sites and not has_warned:
                has_warned = True
                notice(f"{OLDER_SITES} Their job is not shown here.")
            job = client.job or Job()
            status = monitor.observe(job, client.heartbeats, definition=client.get_definition(job.definition))
            coordinator.publish_status(status)
            return status

        yield read_status


def _describe_standing(site: dict[str, Any]) -> str:
    """Return the state of a `site` of the status, unless it is a part of ordinary rounds."""
    state: str = site["state"]
    is_event = not site["is_member"] or site["is_stalled"] or state == "silent" or state.endswith("to join")
    return state if is_event else ""


def _watch(read_status: Callable[[], Status], stopped: threading.Event) -> None:
    """Print the sites whenever their situation changes, and now and then while they make progress."""
    last_situation: object = None
    last_lines = list[str]()
    printed_at = 0.0
    drops: list[object] = []
    has_warned = False
    wake_lock = WakeLock()
    while not stopped.wait(_REFRESH_SECONDS):
        status = read_status()
        if status["sites"] and status["state"] != "finished":
            wake_lock.acquire()
        else:
            wake_lock.release()
        if status["state"] == "not started":
            continue
        if is_overloaded(status) and not has_warned:
            has_warned = True
            notice(OVERLOADED)
        clock = "" if has_timestamps() else time.strftime("%H:%M:%S ")
        for drop in status["drops"]:
            if drop not in drops:
                print_wrapped(clock + format_drop(drop))
        drops = status["drops"]
        steps = ["" if site["step"] is None else f"step {site['step']:,.0f}" for site in status["sites"]]
        lines = [
            f"  {site['name']:<16} {step:<16} {site['state']}"
            for site, step in zip(status["sites"], steps, strict=True)
        ]
        situation = (
            [(site["name"], _describe_standing(site)) for site in status["sites"]],
            status["state"] == "finished",
        )
        if situation != last_situation or (lines != last_lines and time.monotonic() - printed_at > _REPEAT_SECONDS):
            last_situation = situation
            last_lines = lines
            printed_at = time.monotonic()
            print_line(f"{clock}{format_title(status)}")
            for line in lines:
                print_wrapped(line)
