"""`anabranch runs`: list runs and delete files that they no longer need. This module does not import torch."""

import dataclasses
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated

import tyro

from anabranch.errors import UsageError
from anabranch.training.listing import (
    INACTIVE_MINUTES,
    LIKELIHOOD_PREFIX,
    DeletableFiles,
    Entry,
    delete_run_files,
    find_deletable_files,
    find_entries,
    get_start_time,
    list_files,
    stat_existing,
)
from anabranch.training.measure import UNRELIABLE_MARK
from anabranch.utils.command_line import NOT_NEGATABLE, parse_options
from anabranch.utils.formatting import (
    escape_unprintable,
    format_bytes,
    format_count,
    format_duration,
    wrap_lines,
)
from anabranch.utils.output import get_terminal_width, print_line, print_lines
from anabranch.utils.tables import Row, format_table

DESCRIPTION = """\
A run's state shows whether it has finished, or can be resumed with `anabranch train --resume RUN`.
"""


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Options of `anabranch runs`."""

    folder: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="DIR")]] = "runs"
    """Directory to search for runs."""
    clean: Annotated[bool, NOT_NEGATABLE] = False
    """Delete the checkpoints of finished runs, and runs that failed before their first checkpoint.
    Lists them and asks for confirmation first."""
    yes: Annotated[bool, NOT_NEGATABLE] = False
    """Skip the confirmation of --clean."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch runs` with the command-line `arguments` and return the exit code."""
    options = parse_options(Arguments, arguments, "anabranch runs", DESCRIPTION)
    folder = Path(options.folder)
    if options.yes and not options.clean:
        raise UsageError("--yes only applies to --clean. Add --clean, or remove --yes.")
    if not folder.is_dir() and options.folder != Arguments.folder:
        raise UsageError(f"{folder} is not a directory. Pass a directory that contains runs.")
    entries = sorted(find_entries(folder), key=lambda entry: get_start_time(entry.path))
    if not entries:
        print(escape_unprintable(f"No runs in {folder}. Pass another directory, or start with `anabranch train`."))
    elif options.clean:
        _clean(entries, asking=not options.yes)
    else:
        _print_runs(entries, folder)
    return 0


def _print_runs(entries: Sequence[Entry], folder: Path) -> None:
    sizes = [_total_bytes(list_files(entry.path)) for entry in entries]
    rows: list[Row] = []
    for entry, size in zip(entries, sizes, strict=True):
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(get_start_time(entry.path)))
        duration = "-" if entry.seconds is None else format_duration(entry.seconds)
        name = str(entry.path.relative_to(folder))
        rows.append((name, entry.result or "-", duration, format_bytes(size), entry.state))
        rows += wrap_lines(", ".join((when, *entry.description)), get_terminal_width(), "  ", "  ")
    print_lines(format_table(("directory", "result", "time", "size", "state"), rows, left=(0, 4)))
    if any(entry.result.startswith(LIKELIHOOD_PREFIX) for entry in entries):
        print(
            f"{LIKELIHOOD_PREFIX}: log-likelihood in nats, higher is better; ≥ lower bound; {UNRELIABLE_MARK} "
            "unreliable"
        )
    print(f"{format_count(len(entries), 'run')}, {format_bytes(sum(sizes))}")


def _total_bytes(files: Iterable[Path]) -> int:
    return sum(stat.st_size for stat in stat_existing(files))


def _clean(entries: Sequence[Entry], *, asking: bool) -> None:
    sizes: dict[DeletableFiles, int] = {}
    for entry in entries:
        if deletable := {waste: _total_bytes(waste.files) for waste in find_deletable_files(entry)}:
            label = "failed, no checkpoint" if any(waste.dead for waste in deletable) else "unneeded checkpoints "
            print_line(f"{format_bytes(sum(deletable.values())):>7}  {label}  {entry.path}")
            sizes |= deletable
    if any(entry.state == "stopped" for entry in entries):
        print(f"keeping stopped runs that have a checkpoint or were active in the last {INACTIVE_MINUTES} min")
    if not sizes:
        print("nothing to delete")
    elif asking and not _confirm(f"Delete {format_bytes(sum(sizes.values()))}? [y/N] "):
        print("nothing was deleted")
    else:
        for waste in list(sizes):
            if not delete_run_files(waste):
                print(escape_unprintable(f"keeping {waste.run}, which changed after it was listed"))
                del sizes[waste]
        print(f"deleted {format_bytes(sum(sizes.values()))}")


def _confirm(question: str) -> bool:
    try:
        return input(question).strip().lower() in ("y", "yes")
    except EOFError:
        print()
        raise UsageError(
            "Could not read a confirmation, so nothing was deleted. Add --yes to delete without confirmation."
        ) from None
