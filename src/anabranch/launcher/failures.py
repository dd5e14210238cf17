"""The failure of another site: its report to the host, and the advice that both get."""

import asyncio
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote

from anabranch.errors import UsageError
from anabranch.hosted.site import HostedSite
from anabranch.launcher.credentials import classify_file, hide_credentials
from anabranch.sites import DialError, Relay, find_name_problem, report_mismatch
from anabranch.utils.formatting import escape_unprintable, shell_quote
from anabranch.utils.platforms import SIGKILL

_FAILED = "!failed"
_CHANGED = "!changed"
_MAX_CHARACTERS = 400
_NO_MODULE = re.compile(r"ModuleNotFoundError|PackageNotFoundError|No module named")
_NO_FILE = re.compile(r"FileNotFoundError|No such file or directory")
_NO_MEMORY = re.compile(r"MemoryError|(out of|not enough|allocate) memory|killed by the system", re.IGNORECASE)
_OTHER_RELEASE = re.compile(r"ImportError|module '[\w.]+' has no attribute")


class KnownRefusal(UsageError):
    """An end of `join` that needs no report to the host, because that has had one, or because nothing has failed."""


class Failure(NamedTuple):
    """The last `line` of a site's error, and the names of the `missing` files that may have caused it."""

    line: str
    missing: Sequence[str] = ()

    @classmethod
    def of_command(cls, hosted: HostedSite, code: int, last_output: str = "") -> "Failure":
        """Return why the command of `hosted` has ended with that `code`. `last_output` is its last line, if known."""
        reason = hosted.read_reason()
        line = (reason and reason[1]) or hosted.read_error()
        if code == 128 + SIGKILL:
            line = line or "The command was killed by the system."
        return cls(line or last_output or f"The command has ended with the code {code}.", hosted.list_missing())

    @classmethod
    def parse(cls, words: Sequence[str]) -> "Failure | None":
        """Return the failure in the `words` of a site, if they are from `report`. Its line is then safe to print."""
        if len(words) < 2 or words[0] != _FAILED:
            return None
        return cls(_shorten(escape_unprintable(_shorten(unquote(words[1])))), _parse_names(words[2:]))

    def report(self, relay: Relay) -> None:
        """Tell the host at `relay`, without this user's folders, and without what looks like a credential."""
        line = self.line.replace(f"{Path.cwd()}{os.sep}", "")
        if (home := Path.home()).name:
            line = line.replace(f"{home}{os.sep}", f"~{os.sep}")
        _send(relay, [_FAILED, quote(_shorten(hide_credentials(line)) or "?", errors="replace")], self.missing)


def advise_host(failure: Failure) -> str:
    """Return what the host can do about the `failure` of another site."""
    names = failure.missing
    if _NO_MODULE.search(failure.line):  # A folder of data may have the name of a package.
        names = [name for name in names if name.endswith(".py") or any(Path(name).glob("*.py"))]
    if path := _find_present(names):
        return (
            f"It lacks {path}. If the job needs that, run `anabranch host --send {path}` in another terminal here, and "
            "let the site join again."
        )
    if _NO_MODULE.search(failure.line):
        return "It lacks a package. Its user can install that, or let `anabranch join --install` do so after a check."
    if _NO_FILE.search(failure.line):
        return "It lacks a file that cannot travel. Only those inside this folder do, so name it by a relative path."
    return _advise_both(failure) or "Its own terminal has the whole error."


def advise_site(failure: Failure, *, has_files: bool) -> str:
    """Return what a site can do about its own `failure`, or "". It `has_files` if the host sends any."""
    if _NO_MODULE.search(failure.line):
        return (
            "The command lacks a module. If that is a package, install it, or join with --install. If it is one of the "
            "host's own files, the host's terminal says how to add it."
        )
    if not _NO_FILE.search(failure.line):
        return _advise_both(failure)
    if has_files:
        return "The command lacks a file. The host can add it with --send PATH while the job runs."
    return "The host sends no files, so the command needs your own copies of its script and data in this folder."


def _advise_both(failure: Failure) -> str:
    if _NO_MEMORY.search(failure.line):
        return (
            "The site's memory seems too small. Close other programs there, or give the job smaller batches with "
            "gradient accumulation."
        )
    if _OTHER_RELEASE.search(failure.line):
        return "The site may have another release of a package. `anabranch join --install` installs the host's."
    return ""


def report_change(relay: Relay, names: Sequence[str]) -> None:
    """Tell the host at `relay` that the files with these `names` are no longer those that it has offered."""
    _send(relay, [_CHANGED], names)


def describe_change(site: str, words: Sequence[str]) -> str | None:
    """Return the host's message for these `words` of a `site`, if they are from `report_change`."""
    if words[:1] != [_CHANGED]:
        return None
    return (
        f"The site {site} cannot fetch {_find_present(_parse_names(words[1:])) or 'a file'}, which has changed since "
        "the job began, and is too large for a copy. Restore it, or stop the job and run its command with --resume."
    )


def _send(relay: Relay, words: Sequence[str], names: Sequence[str]) -> None:
    with suppress(DialError):  # A path outside the job's folder is none of the host's business.
        asyncio.run(report_mismatch(relay, [*words, *(quote(name) for name in names if not find_name_problem(name))]))


def _parse_names(words: Sequence[str]) -> list[str]:
    return [name for name in map(unquote, words) if not find_name_problem(name)]


def _shorten(text: str) -> str:
    line = " ".join(text.split())
    kept = _MAX_CHARACTERS // 2 - 3
    return line if len(line) <= _MAX_CHARACTERS else f"{line[:kept]} ... {line[-kept:]}"


def _find_present(names: Sequence[str]) -> str:
    """Return the first path that exists and is no credential. A site must not make the host suggest sending one."""
    for path in map(Path, names):
        with suppress(OSError):
            if path.is_dir() or (path.is_file() and not classify_file(path)):
                return shell_quote(path)
    return ""
