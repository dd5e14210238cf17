"""`anabranch status`: print what the sites of a job do, as its coordinator knows it."""

import asyncio
import dataclasses
import json
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Annotated

import tyro

from anabranch.errors import CommunicationError, UsageError
from anabranch.launcher.folder import ROOT, JobFolder, SiteFolder
from anabranch.launcher.jobs import find_meant_job
from anabranch.launcher.succession import format_take_over
from anabranch.sites.log.job import Job
from anabranch.sites.log.pace import describe_batches
from anabranch.sites.monitoring.monitor import (
    JobMonitor,
    Status,
    format_drop,
    format_times,
    format_title,
    list_options,
    tabulate_sites,
)
from anabranch.sites.transport.relay.dialer import DialError, fetch_status
from anabranch.sites.transport.relay.pages import list_failures
from anabranch.sites.transport.relay.reaching import find_token_address
from anabranch.sites.transport.relay.tokens import TOKEN, Relay, find_relay, is_token_file
from anabranch.sites.transport.tunnel.control import describe_path
from anabranch.utils.command_line import parse_options
from anabranch.utils.formatting import COLUMNS, capitalize_first, escape_unprintable, shell_quote, wrap_lines
from anabranch.utils.output import print_lines

DESCRIPTION = """\
It shows each site's state, loss, speed and rate on the link, the loss by round, and why sites were dropped. A
coordinator with keys shows the same in a browser, and serves /status.json and /metrics.
"""
_SECONDS = 10.0
_OBSERVED_SECONDS = 2.5  # A heartbeat must be silent for this long to be shown as such.
_SHOWN_LOSSES = 6
_SHOWN_DROPS = 5


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Options of `anabranch status`."""

    address: Annotated[str | None, tyro.conf.Positional, tyro.conf.arg(metavar="ADDRESS")] = None
    """The coordinator's address: https://HOST:PORT, or HOST:PORT for one without keys. Default: the token's.
    A token's file may stand in its place. Without either, it shows the job of this folder's `host` or `join`."""
    token_file: Annotated[str | None, tyro.conf.arg(metavar="FILE")] = None
    """File with a token from `anabranch invite`, for an https:// address. Default: the variable ANABRANCH_TOKEN."""
    json: bool = False
    """Print the status as JSON."""
    job: Annotated[int | None, tyro.conf.arg(metavar="N")] = None
    """The number of the job of `anabranch host`, if this folder has several. Default: the running one."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch status` with the command-line `arguments`, and return 0."""
    options = parse_options(Arguments, arguments, "anabranch status", DESCRIPTION)
    if options.address and options.token_file is None and is_token_file(options.address):
        options = dataclasses.replace(options, address=None, token_file=options.address)
    is_bare = not (options.address or options.token_file or os.environ.get(TOKEN))
    if options.job is not None and not is_bare:
        raise UsageError("--job is for a job of this folder, so it takes no address or token. Remove one of them.")
    sites = SiteFolder.list_joined() if is_bare and options.job is None else []
    running = [site for site in sites if site.is_running()]
    is_guest = running and not any(job.is_running() for job in JobFolder.list_all())
    if is_bare and not is_guest and (job := find_meant_job(options.job)):
        return _print_status(_fetch_from_host(job), options)
    if not running and any(map(SiteFolder.is_staying, sites)):
        raise CommunicationError("This folder's `anabranch join` waits for the host's next job.")
    if sites:
        site = _choose_site(running or sites)
        if site.read_seeds() or site.files.exists():  # Only a job of `host` has these.
            return _print_status(_fetch_as_guest(site), options)
        options = dataclasses.replace(options, token_file=str(site.token_file))
    address = options.address or find_token_address(token_file=options.token_file)
    if address is None:
        raise UsageError(
            "This folder has no job, so `anabranch status` needs ADDRESS, or a token that has one. Run it where "
            "`host` or `join` was started, once their check has ended, or see `anabranch status -h`."
        )
    relay = find_relay(address, token_file=options.token_file)
    return _print_status(_fetch_from_relay(relay) if relay else _fetch_from_store(address), options)


def _choose_site(sites: Sequence[SiteFolder]) -> SiteFolder:
    sites = [site for site in sites if site.read_run()] or sites
    if len(sites) > 1:
        commands = " or ".join(f"`anabranch status {shell_quote(site.token_file)}`" for site in sites)
        raise UsageError(f"This folder has joined several jobs. Run {commands}.")
    return sites[0]


def _print_status(status: Status, options: Arguments) -> int:
    print_lines(json.dumps(status, indent=2).splitlines() if options.json else format_status(status))
    return 0


def _fetch_from_host(job: JobFolder) -> Status:
    try:
        return _fetch_from_relay(_find_site_relay(job.get_site()))
    except CommunicationError:
        if (record := job.read()).token_file:
            raise
        place = f"has stopped at step {record.step:,}" if record.step else ""
        state = " and ".join(filter(None, ["is not running", place])) + ". Its `anabranch host` resumes it"
        state = "has finished" if record.state == "finished" else state
        raise CommunicationError(f"This folder's job {state}. Its logs are in {job.path}.") from None


def _fetch_as_guest(site: SiteFolder) -> Status:
    relay = _find_site_relay(site)
    try:
        return asyncio.run(fetch_status(relay, _SECONDS))
    except DialError as error:
        advice = "This site has no unfinished job."
        if site.read_run():
            stop = "stop `join` with Ctrl-C, and " if site.is_running() else ""
            advice = f"If it is gone for good, {stop}run `{format_take_over(site)}`."
        if (site.files / ROOT).exists():
            advice = f"If you have taken the job over, run `anabranch status` in {site.files}."
        raise CommunicationError(f"The host at {relay} does not answer: {error}. {advice}") from None


def _find_site_relay(site: SiteFolder) -> Relay:
    token_file = str(site.token_file)
    relay = find_relay(find_token_address(token_file=token_file), token_file=token_file)
    assert relay is not None
    return relay


def _fetch_from_relay(relay: Relay) -> Status:
    try:
        return asyncio.run(fetch_status(relay, _SECONDS))
    except DialError as error:
        raise CommunicationError(f"Cannot read the status at {relay}: {error}. {error.remedy}".strip()) from None


def _fetch_from_store(address: str) -> Status:
    from anabranch.sites.transport.direct.store_client import Coordinator, StoreClient

    coordinator = Coordinator.find(address)
    if status := coordinator.ask(Coordinator.read_status, _SECONDS):
        return status
    # A bare TCPStore keeps no history.
    monitor = JobMonitor()
    with closing(StoreClient(coordinator)) as client:
        monitor.follow(client.wait(None, _SECONDS) or Job())
        time.sleep(_OBSERVED_SECONDS)
        job = client.job or Job()
        return monitor.observe(job, client.heartbeats, definition=client.get_definition(job.definition))


def format_status(status: Status) -> Iterator[str]:
    """Yield the lines that show `status` in a terminal."""
    yield f"{capitalize_first(format_title(status))}."
    if times := format_times(status):
        yield from wrap_lines(times, COLUMNS)
    if status["sites"]:
        yield ""
        names, *others = zip(*tabulate_sites(status), strict=True)
        columns = [names, *(each for each in others if set(each[1:]) != {"-"})]
        yield from _format_table([[*map(escape_unprintable, row)] for row in zip(*columns, strict=True)])
        if advice := describe_batches(status.get("balanced_batches", {})):
            yield from wrap_lines(escape_unprintable(advice), COLUMNS)
    for line in list_failures(status):
        yield from wrap_lines(escape_unprintable(line), COLUMNS)
    for name, path in status.get("relay", {}).get("paths", {}).items():
        yield from wrap_lines(escape_unprintable(describe_path(name, path, status["relay"]["url"])), COLUMNS)
    if losses := status["losses"]:
        indices = sorted({round(step * (len(losses) - 1) / (_SHOWN_LOSSES - 1)) for step in range(_SHOWN_LOSSES)})
        yield ""
        yield "round" + "".join(f"{losses[index]['round']:>12,}" for index in indices)
        yield "loss " + "".join(f"{losses[index]['loss']:>12.4g}" for index in indices)
    if options := list_options(status):
        yield ""
        yield from wrap_lines(escape_unprintable(f"Options: {' '.join(options)}"), COLUMNS)
    if status["drops"]:
        yield ""
    for drop in status["drops"][-_SHOWN_DROPS:]:
        moment = "" if drop["time"] is None else time.strftime("%Y-%m-%d %H:%M:%S ", time.localtime(drop["time"]))
        yield from wrap_lines(moment + format_drop(drop), COLUMNS)


def _format_table(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield `rows` with aligned columns. The last column moves to a line of its own if it does not fit."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for name, *figures, state in rows:
        line = "  ".join([name.ljust(widths[0]), *map(str.rjust, figures, widths[1:])])
        if len(line) + 2 + len(state) <= COLUMNS:
            yield f"{line}  {state}"
        else:
            yield line
            yield from wrap_lines(state, COLUMNS, "  ")
