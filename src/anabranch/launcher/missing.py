"""The news that another site lacks a file of its job, as it tells the host, and as the host shows it."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal
from urllib.parse import quote, unquote

from anabranch.launcher.credentials import classify_file
from anabranch.sites import DialError, Relay, find_name_problem, report_mismatch
from anabranch.utils.formatting import shell_quote

Lack = Literal["!failed", "!changed"]


def report_lack(relay: Relay, kind: Lack, names: Sequence[str]) -> None:
    """Tell the host at `relay` that this site has failed, perhaps for lack of one of those `names`."""
    with suppress(DialError):  # A path outside the job's folder is none of the host's business.
        asyncio.run(report_mismatch(relay, [kind, *(quote(name) for name in names if not find_name_problem(name))]))


def describe_lack(site: str, words: Sequence[str]) -> str | None:
    """Return the host's message for these `words` of a `site`, if they are from `report_lack`."""
    if not (words and words[0].startswith("!")):
        return None
    names = [name for name in map(unquote, words[1:]) if not find_name_problem(name)]
    present = [name for name in names if _is_harmless(Path(name))]
    if words[0] == "!changed" and present:
        path = shell_quote(Path(present[0]))
        return (
            f"The site {site} cannot fetch {path}, which has changed since the job began, and is too large for a copy. "
            "Restore it, or stop the job and run its command with --resume."
        )
    if present:
        path = shell_quote(Path(present[0]))
        return (
            f"The site {site} has failed because it lacks {path}. If the job needs that, run `anabranch host --send "
            f"{path}` in another terminal here, and let the site join again."
        )
    lack = f" It lacks {shell_quote(names[0])}, which may be a package that it must install." if names else ""
    return (
        f"The site {site} has failed.{lack} Its terminal has the error. `anabranch host --send "
        "PATH` in another terminal here adds a file."
    )


def _is_harmless(path: Path) -> bool:
    """Return whether `path` exists and is no credential. A site must not make the host suggest sending one."""
    with suppress(OSError):
        return path.is_dir() or (path.is_file() and not classify_file(path))
    return False
