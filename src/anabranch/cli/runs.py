"""`anabranch runs`: what has been run, and what of it can be deleted. No torch."""

import dataclasses
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated

import tyro
from rich.cells import cell_len, set_cell_size

from anabranch.errors import UsageError
from anabranch.training.listing import (
    LIKELIHOOD_PREFIX,
    QUIET_MINUTES,
    Entry,
    Waste,
    delete,
    files_in,
    find_entries,
    find_waste,
    get_start_time,
    stat_existing,
)
from anabranch.training.measure import DOUBT
from anabranch.utils.formatting import COLUMNS, counted, digits, seconds_text, visible

WHAT = 42  # columns
DESCRIPTION = """\
List the runs in a folder and below it, the newest last.

  anabranch runs
  anabranch runs experiments --clean
"""


@dataclasses.dataclass(frozen=True)
class Arguments:
    """All options of `anabranch runs`."""

    folder: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="DIR")]] = "runs"
    """Where to look."""
    clean: tyro.conf.FlagCreatePairsOff[bool] = False
    """Delete the checkpoints of finished runs, and runs that died before any checkpoint. It lists them and asks."""
    yes: tyro.conf.FlagCreatePairsOff[bool] = False
    """With --clean: do not ask."""


def main(arguments: Sequence[str]) -> int:
    """Run the command; return the exit code.

    Raises:
        AnabranchError: every foreseen failure.
    """
    options = tyro.cli(Arguments, args=arguments, prog="anabranch runs", description=DESCRIPTION)
    folder = Path(options.folder)
    if options.yes and not options.clean:
        raise UsageError("--yes answers the question of --clean: give both, or neither.")
    if not folder.is_dir() and options.folder != Arguments.folder:
        raise UsageError(f"{folder} is no folder: name one that holds runs.")
    entries = sorted(find_entries(folder), key=lambda entry: get_start_time(entry.path))
    if not entries:
        print(visible(f"no runs in {folder}: name another folder, or begin with  anabranch train"))
    elif options.clean:
        _clean(entries, asking=not options.yes)
    else:
        _list(entries, folder)
    return 0


def _list(entries: Sequence[Entry], folder: Path) -> None:
    print(f"{'when':18}folder")
    print(_row(("data", "model", "strategy x workers"), "result", "time", "size", "state"))
    print("-" * COLUMNS)
    sizes = [_bytes(files_in(entry.path)) for entry in entries]
    for entry, size in zip(entries, sizes, strict=True):
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(get_start_time(entry.path)))
        print(f"{when}  {_cut(str(entry.path.relative_to(folder)), COLUMNS - 18)}")
        took = "-" if entry.seconds is None else seconds_text(entry.seconds)
        print(_row(entry.description, entry.result or "-", took, _size(size), entry.state))
    if any(entry.result.startswith(LIKELIHOOD_PREFIX) for entry in entries):
        print(f"{LIKELIHOOD_PREFIX}: log-likelihood in nats, higher is better; ≥ a lower bound; {DOUBT} not quotable")
    print(f"{counted(len(entries), 'run')}, {_size(sum(sizes))}")


def _row(what: Sequence[str], error: str, took: str, size: str, state: str) -> str:
    room = WHAT - max(0, len(error) - 8)
    return f"  {set_cell_size(_what(what, room), room)} {error:>8} {took:>8} {size:>7}  {state}"


def _what(parts: Sequence[str], room: int) -> str:
    """The longest parts give way."""
    texts = (", ".join(_cut(part, width) for part in parts) for width in range(room, 0, -1))
    return next(text for text in texts if cell_len(text) <= room)


def _cut(text: str, width: int) -> str:
    """Without its middle: names differ at their ends."""
    text, half = visible(text), (width - 1) // 2
    if cell_len(text) <= width:
        return text
    return f"{set_cell_size(text, width - 1 - half)}…{set_cell_size(text[::-1], half)[::-1]}"


def _bytes(files: Iterable[Path]) -> int:
    return sum(stat.st_size for stat in stat_existing(files))


def _size(count: int) -> str:
    units = (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3))
    return next((f"{digits(count / unit)} {name}" for name, unit in units if count >= 0.9995 * unit), f"{count} B")


def _clean(entries: Sequence[Entry], *, asking: bool) -> None:
    sizes: dict[Waste, int] = {}
    for entry in entries:
        if found := {waste: _bytes(waste.files) for waste in find_waste(entry)}:
            what = "run that died unsaved" if any(waste.dead for waste in found) else "checkpoints, finished"
            print(f"{_size(sum(found.values())):>7}  {what}  {_cut(str(entry.path), COLUMNS - 32)}")
            sizes |= found
    if any(entry.state == "stopped" for entry in entries):
        print(f"stopped runs stay if they have a checkpoint or wrote in the last {QUIET_MINUTES} minutes")
    if not sizes:
        print("nothing to delete")
    elif asking and not _agrees(f"Delete {_size(sum(sizes.values()))}? [y/N] "):
        print("nothing was deleted")
    else:
        for waste in list(sizes):
            if not delete(waste):
                print(visible(f"{waste.run} has changed since, and is kept"))
                del sizes[waste]
        print(f"deleted {_size(sum(sizes.values()))}")


def _agrees(question: str) -> bool:
    try:
        return input(question).strip().lower() in ("y", "yes")
    except EOFError:
        print()
        raise UsageError("nobody answered, and nothing was deleted: add --yes to delete without asking.") from None
