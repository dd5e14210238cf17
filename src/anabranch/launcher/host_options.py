"""The options of `host`, and their effect on a job's record."""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.launcher.coordinator import (
    LOOPBACK,
    find_everywhere,
    find_listening_address,
    is_loopback,
)
from anabranch.launcher.folder import JobRecord
from anabranch.launcher.join import SiteOptions
from anabranch.launcher.lines import say
from anabranch.launcher.offering import check_variables
from anabranch.launcher.sending import check_sent
from anabranch.sites import (
    check_address,
    check_iroh,
    check_relay_url,
)
from anabranch.utils.command_options import plain_option

_MAX_SITES = 256
_DISTINCT_FLAGS = (
    "--try-sites",
    "--invite",
    "--internet",
    "--send",
    "--send-nothing",
    "--own-data",
    "--no-check",
    "--allow-other-steps",
)


@dataclass(frozen=True)
class HostOptions(SiteOptions):
    """Options of `anabranch host`."""

    try_sites: int | None = plain_option("N")
    """Try the job with N sites on this machine, which share its cores. Other machines cannot join."""
    invite: int | None = plain_option("N")
    """Number of tokens to print, one for each machine that joins. Default: 1, or what --start-sites needs."""
    start_sites: int | None = plain_option("N")
    """Number of sites for which the job waits at its start. Default: 1, so that training begins at once."""
    internet: bool | None = None
    """Let the token work from any network, without a forwarded port. A resumed job keeps it.
    The machines meet at a public relay of iroh's makers, which sees their addresses, but no content."""
    relay: str | None = plain_option("URL")
    """Like --internet, with your own relay of iroh. A resumed job keeps it."""
    address: str | None = plain_option("HOST:PORT")
    """Address at which the other sites reach this machine, which goes into their tokens. A resumed job keeps it.
    Default: this machine's own addresses, with port 29400 or the next free one."""
    listen: str | None = plain_option("[HOST:]PORT")
    """Where to listen, if a router or a tunnel forwards --address to another port. A resumed job keeps it."""
    send: tuple[str, ...] | None = plain_option("PATH")
    """A file or folder to send to the other sites, beside those that the command names or imports. It may be repeated.
    Without COMMAND, it adds to what this folder's job offers, also while that runs."""
    withdraw: tuple[str, ...] | None = plain_option("PATH")
    """A file or folder not to send. It may be repeated, and also works without COMMAND."""
    send_nothing: bool = False
    """Send the other sites only the command, as for private data. A resumed job keeps it."""
    own_data: bool = False
    """Admit sites whose examples are not this one's, although the job splits its batches. A resumed job keeps it."""
    env: tuple[str, ...] | None = plain_option("NAME")
    """An environment variable whose value the other sites get too. It may be repeated. A resumed job keeps it."""
    token_file: str | None = plain_option("FILE")
    """This site's token for a coordinator that runs elsewhere, so that the job outlives this machine."""
    strategy: str | None = plain_option("NAME")
    """Strategy with any options, such as allreduce or diloco. Default: exact steps.
    auto takes local steps on a slow link, with a close result. Without COMMAND, it changes this folder's job."""
    split_batches: bool | None = None
    """Let the sites divide each batch, so that the same steps end sooner. Otherwise each adds its own. Default: on."""
    check: bool | None = None
    """First run a new job's command for a few steps, and begin only if they prove the same result. Default: on."""
    resume: bool = False
    """Resume this folder's unfinished job, although its command or files have changed, or its loop has no `out`."""
    job: int | None = plain_option("N")
    """The number of the job to resume, if this folder has several. Default: the one with this command."""
    take_over: str | None = plain_option("SITE")
    """Continue the job of a host that is gone, from a site that has joined it here. `join` prints this command."""
    publish: bool | None = None
    """After --take-over, let the command upload to a hub and report to trackers, with your logins. Default: ask."""


def check_options(options: HostOptions) -> None:
    """Raise a `UsageError` if one of the `options` is out of range, or two conflict."""
    for name, least in (("try_sites", 1), ("invite", 0), ("start_sites", 1)):
        if (value := getattr(options, name)) is not None and not least <= value <= _MAX_SITES:
            raise UsageError(f"--{name.replace('_', '-')} must be from {least} to {_MAX_SITES}, but is {value}.")
    if options.relay is not None and options.internet is False:
        raise UsageError("--relay cannot be combined with --no-internet. Remove one of them.")
    conflicts = {
        "new": ("resume", "job", "take_over"),
        "take_over": ("job", "token_file", "try_sites"),
        "token_file": ("address", "listen", "invite", "try_sites", "send", "withdraw", "env", "internet", "relay"),
        "try_sites": ("internet", "relay", "invite", "send", "withdraw", "env"),
        "send_nothing": ("send",),
    }
    for name, others in conflicts.items():
        for other in others:
            if getattr(options, name) and getattr(options, other):
                flags = [f"--{each.replace('_', '-')}" for each in (name, other)]
                raise UsageError(f"{flags[0]} cannot be combined with {flags[1]}. Remove one of them.")
    check_sent(options.send or ())
    check_sent(options.withdraw or (), "--withdraw")
    check_variables(options.env or ())
    if options.try_sites and (options.start_sites or 0) > options.try_sites:
        raise UsageError(f"--start-sites waits for more than the {options.try_sites} sites of --try-sites. Lower it.")


def report_misplaced_options(command: Sequence[str]) -> None:
    """Name each option in `command` that is probably meant for `host`."""
    for flag in (word.partition("=")[0] for word in command):
        if flag in _DISTINCT_FLAGS:
            say(f"{flag} comes after the two dashes, so it goes to the command. If it is for `host`, move it forward.")


def add_options(record: JobRecord, options: HostOptions) -> JobRecord:
    """Return `record` with the `options` that were passed. It keeps those of an earlier start for the others."""
    if options.address:
        address = check_address(options.address)
        if address != record.address:
            record = replace(record, address=address, listen=find_listening_address(address))
    if options.listen:
        host = LOOPBACK if options.try_sites else find_everywhere()
        record = replace(record, listen=f"{host}:{options.listen}" if options.listen.isdecimal() else options.listen)
    if options.try_sites and record.listen and not is_loopback(record.listen.rpartition(":")[0] or record.listen):
        if options.listen or options.address:
            raise UsageError(f"--try-sites serves only this machine. Use {LOOPBACK} as the address, or remove that.")
        record = replace(record, address=None, listen=None)
    if options.relay is not None or options.internet:
        record = replace(
            record, relay=(record.relay or "") if options.relay is None else check_relay_url(options.relay)
        )
    elif options.internet is False or options.try_sites or options.token_file:
        record = replace(record, relay=None)
    if record.relay is not None:
        check_iroh()
    needs_coordinator = options.address or options.listen or options.invite or options.try_sites
    if options.token_file:
        record = replace(record, token_file=str(Path(options.token_file).resolve()))
    elif needs_coordinator or record.relay is not None:
        record = replace(record, token_file=None)
    if options.send or options.send_nothing:
        record = replace(record, sends_nothing=options.send_nothing)
    if record.state == "new":
        record = replace(record, salt=secrets.token_hex(8) if record.sends_nothing else "")
    record = replace(record, has_own_data=record.has_own_data or options.own_data)
    record = replace(record, variables=sorted({*record.variables, *(options.env or ())}))
    splits = record.split_batches if options.split_batches is None else options.split_batches
    return replace(record, strategy=options.strategy or record.strategy, split_batches=splits)
