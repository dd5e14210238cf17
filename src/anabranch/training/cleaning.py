"""What runs have left that nobody needs. Files go one by one, by the names that we gave them. No torch."""

import re
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from anabranch.errors import StorageError
from anabranch.training.listing import DAMAGE, Listed, files_in, is_run, locked, members, options, read_run, stats

QUIET_MINUTES = 10  # a run holds no lock while its ranks start, and another node's lock may not be seen here
_TENSORS = r"(state\.json|(model|rank-\d+)\.safetensors)"
_OF_CHECKPOINT = rf"checkpoints/(\d{{6,}}(\.damaged)?|\.\d{{6,}}\.partial)/({_TENSORS}|\.{_TENSORS}\.partial)"
_OF_START = r"config\.toml|environment\.json|data\.json|steps\.jsonl|report\.html"
_OF_START += r"|tensorboard/(.+/)?events\.out\.tfevents\.[^/]+"


@dataclass(frozen=True)
class Waste:
    """The `files` of a `run` that can go: all of ours if it is `dead`, else its checkpoints."""

    run: Path
    files: tuple[Path, ...]
    dead: bool = False


def waste_of(entry: Listed) -> list[Waste]:
    """What can go. A sweep or comparison keeps its unfinished runs: a run that diverged is one of its results."""
    if entry.state in ("running", "damaged"):
        return []
    if is_run(entry.path):
        return [found] if (found := _waste(entry.path)) else []
    inside = [run for run in members(entry.path) if run.resolve().is_relative_to(entry.path.resolve())]
    return [found for run in inside if (found := _waste(run)) and not found.dead]


def delete(waste: Waste) -> bool:
    """Delete it, and the folders that it leaves empty; False if the run has changed since it was looked at.

    Raises:
        StorageError: a file cannot be deleted.
    """
    with locked(waste.run):
        if _waste(waste.run) != waste:
            return False
        for path in waste.files:
            try:
                path.unlink(missing_ok=True)
            except OSError as error:
                raise StorageError(
                    f"cannot delete {path}: {error.strerror}; change its folder's permissions."
                ) from error
    folders = {folder for path in waste.files for folder in path.parents if folder.is_relative_to(waste.run)}
    for folder in sorted(folders, reverse=True):
        with suppress(OSError):  # something else is in it
            folder.rmdir()
    return True


def _waste(run: Path) -> Waste | None:
    state, files = read_run(run).state, sorted(files_in(run))
    with suppress(*DAMAGE):
        saved = sorted(run.glob("checkpoints/[0-9]*"))
        trained = (run / "model.safetensors").exists()
        if state == "finished" and trained:
            # `fit(resume=True)` takes a finished run's weights from its last checkpoint, and would train anew.
            kept = [path for path in saved if path.name.isdecimal()][-1:] if _of_a_program(run) else []
            found = _named(_OF_CHECKPOINT, run, (path for path in files if path.parent not in kept))
            return Waste(run, found) if found else None
        if state == "stopped" and not saved and not trained and _is_quiet(run, files):
            return Waste(run, _named(f"{_OF_START}|{_OF_CHECKPOINT}", run, files), dead=True)
    return None


def _named(pattern: str, run: Path, files: Iterable[Path]) -> tuple[Path, ...]:
    return tuple(path for path in files if re.fullmatch(pattern, str(path.relative_to(run))) and not path.is_symlink())


def _of_a_program(run: Path) -> bool:
    tables = options(run / "config.toml").values()
    return any(str(value).startswith("python:") for table in tables for value in table.values())


def _is_quiet(run: Path, files: Iterable[Path]) -> bool:
    with locked(run) as free:
        return bool(free) and all(time.time() - stat.st_mtime > 60 * QUIET_MINUTES for stat in stats(files))
