"""`anabranch coordinator`: host the store at which the sites of a job meet, and show what they do."""

import dataclasses
import signal
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from datetime import timedelta
from ipaddress import ip_address
from typing import Annotated

import tyro
from torch.distributed import TCPStore

from anabranch.comm.membership.job import Job, get_name
from anabranch.comm.membership.store_client import OLDER_SITES, Coordinator, Heartbeat, StoreClient
from anabranch.errors import UsageError
from anabranch.utils.command_line import parse_options
from anabranch.utils.formatting import COLUMNS, escape_unprintable, format_count, format_name_list, wrap_lines
from anabranch.utils.notices import notice

DESCRIPTION = """\
Each site then runs `anabranch train --join HOST:PORT --site NAME`, or calls spread(..., store="HOST:PORT").
The weights travel directly between the sites. The coordinator stores no weights, and can be restarted at any time.
"""
_REFRESH_SECONDS, _REPEAT_SECONDS, _LONG_WAIT_SECONDS = 0.25, 30.0, 2.0


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Options of `anabranch coordinator`."""

    listen: Annotated[str, tyro.conf.arg(metavar="HOST:PORT")] = "127.0.0.1:29400"
    """Address to listen on. HOST alone keeps the default port, and port 0 takes a free one.
    Connections are neither authenticated nor encrypted, so use an address in a private network or a VPN."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch coordinator` with the command-line `arguments` until a signal ends it, and return 0."""
    options = parse_options(Arguments, arguments, "anabranch coordinator", DESCRIPTION, main_flag="--listen")
    server = _listen(options.listen)
    host, port = server.getsockname()[:2]
    address = ip_address(host)
    local = ("::1" if address.version == 6 else "127.0.0.1") if address.is_unspecified else host
    # By itself, torch would listen on all addresses.
    store = TCPStore(
        local,
        port,
        is_master=True,
        wait_for_workers=False,
        timeout=timedelta(seconds=10),
        master_listen_fd=server.detach(),
    )
    stopped = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopped.set())
    shown = socket.gethostname() if address.is_unspecified else f"[{host}]" if address.version == 6 else host
    _print(f"Listening on {shown}:{port}.")
    _print(f"Start each site with: --join {shown}:{port} --site NAME")
    if address.is_loopback:
        _print("Only this machine can reach that address. For others, use --listen.")
    else:
        notice("Connections are neither authenticated nor encrypted. Use a private network or a VPN.")
    client = StoreClient(Coordinator(local, port))
    _watch(client, stopped)
    has_sites = bool(client.job and client.job.members)
    client.close()
    del store
    _print("Stopped." + (" Running sites wait until a coordinator is back at this address." if has_sites else ""))
    return 0


def _listen(text: str) -> socket.socket:
    host, _, port = text.rpartition(":") if text.count(":") == 1 or "]:" in text else (text, "", "29400")
    if not (host and port.isdecimal() and int(port) < 2**16):
        raise UsageError(f"--listen must be HOST:PORT, such as 10.0.0.1:29400, but got {text!r}.")
    try:
        family, *_, address = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)[0]
        return socket.create_server(address[:2], family=family, backlog=1024)
    except (OSError, UnicodeError) as error:
        reason = str(getattr(error, "strerror", None) or error).partition(" (")[0]
        raise UsageError(
            f"Cannot listen on {text}: {reason}. Pass --listen with an address of this machine and a free port."
        ) from None


def _watch(client: StoreClient, stopped: threading.Event) -> None:
    """Print the sites whenever their situation changes, and now and then while they make progress."""
    attempt, waits_since, printed, printed_at = "", 0.0, None, 0.0
    members, lost, dropped = set[str](), set[str](), set[str]()
    has_warned = False
    while not stopped.wait(_REFRESH_SECONDS):
        if client.has_older_sites and not has_warned:
            has_warned = True
            notice(f"{OLDER_SITES} Their job is not shown here.")
        if (job := client.job) is None or not job.attempt:
            continue
        now = time.monotonic()
        if job.attempt != attempt or not job.arrivals:
            attempt, waits_since = job.attempt, now
        rows = describe_sites(job, client.heartbeats, is_held_up=now - waits_since > _LONG_WAIT_SECONDS)
        # The job forgets a lost site after one round, which can pass between two looks. A drop counts only once,
        # because a site that has returned has no row for a moment while it is admitted.
        lost |= members | set(map(get_name, job.dropped.keys() - dropped))
        lost = set() if job.is_finished else lost - {name for name, *_ in rows}
        members, dropped = set(map(get_name, job.members)), set(job.dropped)
        rows += [(name, "", "has left or failed") for name in sorted(lost)]
        title = f"round {job.position.round:,}, {format_count(len(job.ready), 'site')}"
        lines = [f"  {name:<16} {step:<16} {activity}" for name, step, activity in rows]
        situation = [(name, activity) for name, _, activity in rows], job.is_finished
        if printed is None or situation != printed[0] or (lines != printed[1] and now - printed_at > _REPEAT_SECONDS):
            printed, printed_at = (situation, lines), now
            finished = f"finished at step {job.last.step:,}" if job.is_finished and job.last else ""
            for line in (f"{time.strftime('%H:%M:%S')} {finished or title}", *lines):
                _print(line)


def describe_sites(job: Job, heartbeats: Mapping[str, Heartbeat], *, is_held_up: bool) -> list[tuple[str, str, str]]:
    """Return the name, the step and the activity of each site. `is_held_up` tells that a round takes long."""
    absent, rows = job.list_absent(), []
    for site in dict.fromkeys([*job.members, *job.roster]):
        of_site = [heartbeats.get(process, Heartbeat()) for process in job.list_processes(site)]
        step = of_site[0].status.get("step")
        is_silent = max(heartbeat.silence for heartbeat in of_site) > _LONG_WAIT_SECONDS
        if site not in job.members:
            if is_silent or not of_site[0].status.get("waits"):
                continue
            activity = _describe_outsider(job, of_site[0])
        elif is_silent:
            activity = "silent"
        elif site == job.receiver:
            activity = f"receives the state of {get_name(job.sender)}"
        elif missing := of_site[0].status.get("missing"):
            activity = f"waits for {missing} more to join"
        elif is_held_up and site not in absent:
            activity = f"waits for {format_name_list([*map(get_name, absent)])}" if absent else "exchanges"
        else:
            activity = "trains"
        rows.append((get_name(site), f"step {step:,}" if isinstance(step, int) else "", activity))
    return rows


def _describe_outsider(job: Job, heartbeat: Heartbeat) -> str:
    if not job.members:
        return "waits for a site with a checkpoint"
    if missed := [get_name(site) for site in heartbeat.status.get("misses", ()) if site in job.members]:
        return f"cannot reach {format_name_list(missed)}"
    return "waits to be admitted"


def _print(text: str) -> None:
    text = escape_unprintable(text)
    for line in wrap_lines(text, COLUMNS) if len(text) > COLUMNS else [text]:
        print(line, flush=True)
