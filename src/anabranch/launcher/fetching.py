"""`join TOKEN` alone: fetch the host's command and files, and let the user decide whether those run."""

import asyncio
import os
import re
import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path, PurePosixPath

from anabranch.errors import CommunicationError, UsageError
from anabranch.launcher.command import PYTHON_NAME, format_command
from anabranch.launcher.download import download
from anabranch.launcher.environment import Environment
from anabranch.launcher.failures import KnownRefusal
from anabranch.launcher.folder import SiteFolder
from anabranch.launcher.lines import say
from anabranch.launcher.paths import list_outside
from anabranch.launcher.questions import confirm
from anabranch.launcher.sending import format_files
from anabranch.sites import DialError, Offer, Relay, Token, fetch_offer, find_name_problem, parse_relay_address
from anabranch.utils.files import write_bytes
from anabranch.utils.formatting import escape_unprintable, format_bytes, format_name_list, shell_quote
from anabranch.utils.platforms import IS_WINDOWS

_PATH_OPTIONS = ("data", "test-data")
DATA_OPTIONS = (
    *_PATH_OPTIONS,
    *("labels", "target", "header", "ignore", "categorical", "numeric", "token-dtype"),
    *("class-weight", "sample-weight", "subsample", "augment"),
)
"""The options of `anabranch train` that a host may give a site unasked. They only say how its own files are read."""

_LONG_CHARACTERS = 1200  # The start of a longer command may have left the screen.
_SHOWN_CHARACTERS = 200
_NAMED_DATA = ("digits", "mnist", "coursera-digits")
_SHELL_SCRIPTS = (".bat", ".cmd")  # Windows would pass their arguments through its shell.


def read_offer(token: Token) -> tuple[Relay, Offer]:
    """Return the coordinator of `token`, which has one address, and what that offers."""
    relay = Relay(*parse_relay_address(str(token.address)), token)
    try:
        return relay, asyncio.run(fetch_offer(relay))
    except DialError as error:
        kind = UsageError if error.cause in ("token", "certificate") else CommunicationError
        raise kind(f"The job cannot be fetched from {relay}: {error}. Ask its host for the present token.") from None


def is_only_data(offer: Offer) -> bool:
    """Return whether `offer` needs no question, because it has only data for `anabranch train`."""
    if offer.data_arguments is None or offer.variables or any(find_name_problem(x.name) for x in offer.files):
        return False
    options = [word.partition("=") for word in offer.data_arguments]
    if not all(equals and flag.startswith("--") and flag[2:] in DATA_OPTIONS for flag, equals, _ in options):
        return False
    paths = {PurePosixPath(value) for flag, _, value in options if flag[2:] in _PATH_OPTIONS}
    return all(paths & {(name := PurePosixPath(each.name)), *name.parents} for each in offer.files)


def fetch_data(relay: Relay, site: SiteFolder, offer: Offer) -> list[str]:
    """Fetch the files of an `offer` that `is_only_data`, and return the arguments with which a site reads them."""
    offered = {path for each in offer.files for path in (PurePosixPath(each.name), *PurePosixPath(each.name).parents)}
    arguments = []
    for word in offer.data_arguments or ():
        flag, _, value = word.partition("=")
        if flag[2:] in _PATH_OPTIONS and PurePosixPath(value) in offered:
            word = f"{flag}={site.files / value}"
        elif flag[2:] in _PATH_OPTIONS and value not in _NAMED_DATA:  # A job must not make a site read its own files.
            raise UsageError(
                f"The host has not sent its data, {shell_quote(value[:200])}. Name this site's own after the token, or "
                "ask the host to move them into its folder."
            )
        arguments.append(word)
    download(relay, site, offer.files)
    return arguments


def find_command(offer: Offer, folder: Path, environment: Environment | None) -> list[str]:
    """Return the command of `offer` as this machine starts it, in that `folder` and with any `environment`."""
    name, *arguments = offer.command
    python = str(environment.python) if environment else sys.executable
    return [*_find_program(str((folder / name).absolute()) if "/" in name else name, python), *arguments]


def ask_to_run(
    token: Token, site: SiteFolder, offer: Offer, *, is_agreed: bool, is_open: Callable[[], bool] | None
) -> None:
    """Show the command of `offer`, and raise a `KnownRefusal` unless the user agrees while the question `is_open`."""
    record = (site.read_series() or site).path / "agreed"
    earlier = b""
    with suppress(FileNotFoundError):
        earlier = b"" if site.has_other_coordinator(token) else record.read_bytes()
    if earlier == offer.digest.encode():
        return
    if earlier:
        say("The host's command, files or variables have changed.")
    if offer.files:
        say(f"The job runs in {site.files}, with {format_bytes(sum(x.size for x in offer.files))} of the host's files:")
        print(*format_files(offer.files, offer.folders), sep="\n", file=sys.stderr)
    if offer.variables:
        say("The job gets these environment variables:")
        lines = (escape_unprintable(f"{name}={shell_quote(value)}") for name, value in offer.variables.items())
        print(*(f"  {line}" for line in lines), sep="\n", file=sys.stderr)
    if outside := list_outside(offer.command):
        say(
            "The command names paths outside the job's folder, which it takes from this machine: "
            f"{format_name_list([shell_quote(path[:_SHOWN_CHARACTERS]) for path in outside], 10)}"
        )
    if not (is_agreed and site.is_staying()):  # Such a site has said this once.
        say(
            "A command can do whatever you can here, such as read or delete your files. Run it only if you trust the "
            "host."
        )
    command = re.sub(" {9,}", lambda spaces: f"<{len(spaces[0]):,} spaces>", format_command(offer.command))
    say("The host's command is:", command)
    if len(command) > _LONG_CHARACTERS:
        say(f"That command has {len(command):,} characters. Read all of it. It begins:", command[:_SHOWN_CHARACTERS])
    if not (is_agreed or confirm("Run it?", "run that command", is_open)):
        raise KnownRefusal("Nothing was fetched or run. To run a command of your own, add it after two dashes.")
    write_bytes(record, offer.digest.encode())


def _find_program(name: str, python: str) -> list[str]:
    """Return the words that start the program `name` in the environment of the interpreter `python`."""
    if PYTHON_NAME.fullmatch(name):
        return [python]
    if name == "anabranch":
        return [python, "-m", "anabranch"]
    path = shutil.which(name, path=os.pathsep.join([str(Path(python).parent), os.environ.get("PATH", "")]))
    if path is None:
        raise UsageError(
            f"The job runs {shell_quote(name[:200])}, which this machine lacks. Install it, and join again."
        )
    if IS_WINDOWS and Path(path).suffix.lower() in _SHELL_SCRIPTS:
        raise UsageError(
            f"{path} would run in a shell. Type the job's command yourself, after the token and two dashes."
        )
    return [str(Path(path).absolute())]
