"""Deletes the files that runs no longer need, one by one and only if a run wrote them. Imports no torch."""

import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from anabranch.errors import StorageError
from anabranch.training.listing import READ_ERRORS, Entry, describe_run, files_in, find_member_runs, stat_existing
from anabranch.training.run_directory import RunDirectory, list_checkpoints

QUIET_MINUTES = 10  # a run holds no lock while its ranks start, and another node's lock may not be seen here


@dataclass(frozen=True)
class Waste:
    """The deletable `files` of a `run`: all that it wrote if it is `dead`, and otherwise its checkpoints."""

    run: Path
    files: tuple[Path, ...]
    dead: bool = False


def find_waste(entry: Entry) -> list[Waste]:
    """Return the deletable files. An experiment keeps its unfinished runs: a diverged run is one of its results."""
    if entry.state in ("running", "damaged"):
        return []
    if (run := RunDirectory(entry.path)).is_run():
        return [waste] if (waste := _find_run_waste(run)) else []
    inside = [run for run in find_member_runs(entry.path) if run.path.resolve().is_relative_to(entry.path.resolve())]
    return [waste for run in inside if (waste := _find_run_waste(run)) and not waste.dead]


def delete(waste: Waste) -> bool:
    """Delete the files and the folders that become empty. Return False, deleting nothing, if the run has changed."""
    run = RunDirectory(waste.run)
    with run.try_shared_lock():
        if _find_run_waste(run) != waste:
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
        with suppress(OSError):  # the folder holds other files
            folder.rmdir()
    return True


def _find_run_waste(run: RunDirectory) -> Waste | None:
    state, files = describe_run(run).state, sorted(files_in(run.path))
    with suppress(*READ_ERRORS):
        trained = run.model.exists()
        if state == "finished" and trained:
            # `fit(resume=True)` takes a finished run's weights from its last checkpoint, and would train again.
            needed = list_checkpoints(run.checkpoints)[-1:] if _uses_python_objects(run) else []
            deletable = tuple(path for path in files if run.is_checkpoint_file(path) and path.parent not in needed)
            return Waste(run.path, deletable) if deletable else None
        # A damaged checkpoint, or a user's copy of one, protects the run too.
        if state == "stopped" and not any(run.checkpoints.glob("[0-9]*")) and not trained and _is_quiet(run, files):
            deletable = tuple(path for path in files if run.is_startup_file(path) or run.is_checkpoint_file(path))
            return Waste(run.path, deletable, dead=True)
    return None


def _uses_python_objects(run: RunDirectory) -> bool:
    tables = run.read_config_tables().values()
    return any(str(value).startswith("python:") for table in tables for value in table.values())


def _is_quiet(run: RunDirectory, files: Iterable[Path]) -> bool:
    with run.try_shared_lock() as acquired:
        return bool(acquired) and all(time.time() - stat.st_mtime > 60 * QUIET_MINUTES for stat in stat_existing(files))
