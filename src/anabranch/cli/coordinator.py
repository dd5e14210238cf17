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
from typing import Annotated

import tyro

from anabranch.errors import UsageError
from anabranch.sites.monitoring.job_log import JobLog
from anabranch.sites.monitoring.monitor import JobMonitor, Status
from anabranch.sites.transport.addresses import DEFAULT_PORT, listen
from anabranch.sites.transport.relay.keys import DEFAULT_KEYS, KeyFolder
from anabranch.sites.transport.relay.tokens import format_host
from anabranch.utils.command_line import NOT_NEGATABLE, parse_options
from anabranch.utils.formatting import shell_quote
from anabranch.utils.notices import notice
from anabranch.utils.output import has_timestamps, print_line, print_wrapped, stamping_logs
from anabranch.utils.platforms import IS_WINDOWS, raise_open_file_limit

DESCRIPTION = """\
The coordinator relays all traffic over one TLS port, and sites connect only outward, each with a token from
`anabranch invite`. The same port serves a status page. With --no-keys, the weights travel directly between the
sites, which needs a private network. The coordinator stores no weights, and can be restarted at any time.
"""
_REFRESH_SECONDS = 0.25


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Options of `anabranch coordinator`."""

    keys: Annotated[str | None, tyro.conf.arg(metavar="DIR")] = None
    """Directory of the certificate and of the record of the tokens, which is created on first use. Default: keys."""
    no_keys: Annotated[bool, NOT_NEGATABLE] = False
    """Take the direct path, whose connections are neither authenticated nor encrypted. Use a private network."""
    listen: Annotated[str, tyro.conf.arg(metavar="HOST:PORT")] = f"0.0.0.0:{DEFAULT_PORT}"
    """Address to listen on. HOST alone keeps the default port, and port 0 takes a free one.
    With --no-keys, the default is 127.0.0.1:29400, which other machines cannot reach."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch coordinator` with the command-line `arguments` until a signal ends it, and return 0."""
    parse = partial(parse_options, Arguments, arguments, "anabranch coordinator", DESCRIPTION, main_flag="--listen")
    options = parse()
    if options.no_keys and options.keys is not None:
        raise UsageError("--keys cannot be combined with --no-keys. Remove one of them.")
    if options.no_keys:  # Only a port that asks for tokens is public by default.
        options = parse(Arguments(listen=f"127.0.0.1:{DEFAULT_PORT}"))
    stopped = threading.Event()
    raise_open_file_limit()
    with listen(options.listen) as listener, stamping_logs():
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: stopped.set())
        hosting = _host_store(listener) if options.no_keys else _host_relay(listener, options.keys or DEFAULT_KEYS)
        with hosting as read_status:
            _watch(read_status, stopped)
            has_sites = read_status()["state"] == "running"
        print_wrapped(
            "Stopped." + (" Running sites wait until a coordinator is back at this address." if has_sites else "")
        )
    return 0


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
        raise UsageError("On Windows, a coordinator needs keys. Remove --no-keys, and invite each site.")
    from torch.distributed import TCPStore

    from anabranch.sites.log.job import Job
    from anabranch.sites.transport.direct.store_client import Coordinator, StoreClient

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
        notice("Connections are neither authenticated nor encrypted. Use a private network, or remove --no-keys.")
    coordinator = Coordinator(local, port, store)
    coordinator.reserve()
    monitor = JobMonitor()
    with closing(StoreClient(Coordinator(local, port))) as client:

        def read_status() -> Status:
            job = client.job or Job()
            status = monitor.observe(job, client.heartbeats, definition=client.get_definition(job.definition))
            coordinator.publish_status(status)
            return status

        yield read_status


def _watch(read_status: Callable[[], Status], stopped: threading.Event) -> None:
    with closing(JobLog()) as log:
        while not stopped.wait(_REFRESH_SECONDS):
            for line in log.follow(read_status(), "" if has_timestamps() else time.strftime("%H:%M:%S ")):
                print_wrapped(line)
