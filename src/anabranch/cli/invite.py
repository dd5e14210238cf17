"""`anabranch invite`: make the token with which one site joins a coordinator, or with which someone watches it."""

import dataclasses
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import tyro

from anabranch.errors import StorageError, UsageError
from anabranch.launcher.folder import LASTING_KEYS, JobFolder
from anabranch.launcher.jobs import find_meant_job
from anabranch.launcher.lasting import invite_for_all_jobs
from anabranch.sites.transport.addresses import check_address
from anabranch.sites.transport.relay.keys import DEFAULT_KEYS, KeyFolder, check_name
from anabranch.sites.transport.relay.tokens import Token, check_relay_url
from anabranch.utils.command_line import NOT_NEGATABLE, parse_options
from anabranch.utils.formatting import shell_quote
from anabranch.utils.launch_info import HOST
from anabranch.utils.notices import notice
from anabranch.utils.platforms import make_file_private

DESCRIPTION = """\
The token is printed once, and the coordinator keeps only its hash. Send it as you would a password. It works at once,
also while the coordinator runs, and until `anabranch revoke NAME`. With --lasting, it opens all jobs of this folder's
`anabranch host`, and `anabranch join` waits for each.
"""


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Options of `anabranch invite`."""

    name: Annotated[str, tyro.conf.Positional, tyro.conf.arg(metavar="NAME")]
    """Name of the site. A name K/N, such as 0/2, makes it read only part K of N parts of the data."""
    keys: Annotated[str | None, tyro.conf.arg(metavar="DIR")] = None
    """The directory of the keys. Default: that of this folder's `anabranch host` or `anabranch coordinator`."""
    read_only: bool = False
    """Make a token that can only read the status of the job."""
    address: Annotated[str | None, tyro.conf.arg(metavar="HOST:PORT")] = None
    """Address at which this site reaches the coordinator. The token then holds it, and the site needs no --join."""
    job: Annotated[int | None, tyro.conf.arg(metavar="N")] = None
    """The number of the job of `anabranch host`, if this folder has several. Default: the running one."""
    lasting: Annotated[bool, NOT_NEGATABLE] = False
    """Make a token for all jobs of `anabranch host` in this folder, also before the first. They then keep one port."""
    internet: Annotated[bool, NOT_NEGATABLE] = False
    """With --lasting, let the token work from any network, as `anabranch host --internet` does for one job."""
    relay: Annotated[str | None, tyro.conf.arg(metavar="URL")] = None
    """Like --internet, with your own relay of iroh."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch invite` with the command-line `arguments`, and return 0."""
    options = parse_options(Arguments, arguments, "anabranch invite", DESCRIPTION)
    check_name(options.name)
    address = None if options.address is None else check_address(options.address)
    token = _invite_for_all_jobs(options, address) if options.lasting else _invite(options, address)
    make_file_private(sys.stdout)
    try:
        sys.stdout.write(f"{token.reveal()}\n")
        sys.stdout.flush()
    except OSError as error:
        raise StorageError(f"Cannot write the token: {error.strerror}. Make room, and run the command again.") from None
    return 0


def _invite_for_all_jobs(options: Arguments, address: str | None) -> Token:
    others = {"--keys": options.keys is not None, "--job": options.job is not None, "--read-only": options.read_only}
    if flag := next((flag for flag, is_passed in others.items() if is_passed), None):
        raise UsageError(f"--lasting cannot be combined with {flag}. Remove one of them.")
    if options.name == HOST:
        raise UsageError(f"The name {HOST} is that of this folder's own site. Choose another.")
    relay = check_relay_url(options.relay) if options.relay is not None else "" if options.internet else None
    _note_earlier_token(LASTING_KEYS, options.name)
    return invite_for_all_jobs(options.name, address, relay)


def _note_earlier_token(keys: KeyFolder, name: str) -> None:
    if keys.has_name(name):
        notice(f"{name} already has a token, which stays valid. `anabranch revoke` ends all tokens of a name.")


def _invite(options: Arguments, address: str | None) -> Token:
    if options.internet or options.relay is not None:
        raise UsageError("--internet and --relay need --lasting here. For one job, pass them to `anabranch host`.")
    keys, job = find_keys(options.keys, options.job)
    if keys.prepare():
        notice(f"Created new keys in {keys.path}. Start the coordinator with --keys {shell_quote(keys.path)}.")
    _note_earlier_token(keys, options.name)
    token = dataclasses.replace(keys.invite(options.name, is_read_only=options.read_only), address=address)
    if job and (place := address or job.read().invited_address):
        token = dataclasses.replace(token.with_hosts(place), tunnel=keys.find_tunnel(job.read().relay))
    return token


def find_keys(folder: str | None, number: int | None) -> tuple[KeyFolder, JobFolder | None]:
    """Return the keys in the `folder` of --keys, or else the job of `host` that --job `number` means, with its keys."""
    if folder and number is not None:
        raise UsageError("--keys cannot be combined with --job. Remove one of them.")
    if folder:
        return KeyFolder(Path(folder)), None
    job = find_meant_job(number) if folder is None else None
    if folder is None and job is None and (keys := KeyFolder(Path(DEFAULT_KEYS))).certificate.exists():
        return keys, None
    if job is None:
        raise UsageError(
            "--keys is missing. Pass the directory that `anabranch coordinator --keys` uses, or run this in the folder "
            "of `anabranch host` or `anabranch coordinator`. Before a folder's first job, `invite` needs --lasting."
        )
    if job.read().token_file:
        raise UsageError("This folder's job uses a coordinator that runs elsewhere. Run this there, with its --keys.")
    return job.keys, job
