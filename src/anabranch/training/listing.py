"""Listing and cleanup of the runs and experiments below a directory.

Runs from any release, and damaged ones, are handled. Cleanup deletes files one by one, and only files that a run wrote.
This module does not import torch.
"""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from anabranch.errors import CheckpointError, StorageError
from anabranch.training.checkpoint.format import is_kept
from anabranch.training.measure import UNRELIABLE_MARK
from anabranch.training.run_directory import (
    RunDirectory,
    SweepDirectory,
    list_checkpoints,
    name_strategy,
    read_json,
    read_options,
)
from anabranch.utils.platforms import delete_file

State = Literal["finished", "stopped", "running", "damaged"]
LIKELIHOOD_PREFIX = "LL"
READ_ERRORS = (CheckpointError, OSError, ValueError, LookupError, TypeError, AttributeError)
"""The exceptions that a damaged file, or one with an unexpected structure, can cause."""


@dataclass(frozen=True)
class Entry:
    """One row in the output of `anabranch runs`, which describes a training run or a multi-run experiment.

    An experiment is a sweep, a comparison or a reproduction.

    Attributes:
        path: Directory of the run or experiment.
        state: Whether it is finished, stopped, running or damaged.
        description: Dataset, model, and strategy with worker count, as far as they are known.
        result: Final metric, formatted for display.
        seconds: Training time, if it has finished.
    """

    path: Path
    state: State
    description: tuple[str, ...] = ()
    result: str = ""
    seconds: float | None = None


def find_entries(folder: Path) -> Iterator[Entry]:
    """Yield the runs and experiments in and below `folder`, without following links."""
    for parent, folders, files in os.walk(folder):
        path = Path(parent)
        sweep = SweepDirectory(path)
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        if (run := RunDirectory(path)).is_run():
            yield describe_run(run)
            folders[:] = [name for name in folders if name != run.kept.name]
        elif {sweep.conditions.name, sweep.cluster.name} <= {*files}:
            yield _describe_experiment(path, "sweep", sweep.results.name)
            folders[:] = [name for name in folders if not name.startswith("workers-")]
        elif "cells" in folders and (any(path.glob("cells/*/result.json")) or find_member_runs(path)):
            if "terms.json" in files:
                yield _describe_experiment(path, "comparison", "comparison.json")
            else:
                yield _describe_experiment(path, "reproduction", "results.json")
            folders.remove("cells")


def find_member_runs(experiment: Path) -> list[RunDirectory]:
    """Return the runs of a sweep, comparison or reproduction."""
    patterns = ("workers-*", "cells/*/run", "cells/*/run/workers-*")
    paths = sorted(path for pattern in patterns for path in experiment.glob(pattern))
    return [run for run in map(RunDirectory, paths) if run.is_run()]


def describe_run(run: RunDirectory) -> Entry:
    """Return the listing entry of one run. If its files are unreadable, the entry has the state "damaged"."""
    running = run.is_locked()
    description: tuple[str, ...] = ()
    try:
        config = run.read_config_tables()
        description = _describe_config(config, config["parallel"]["workers"])
        if running or not run.summary.exists():
            return Entry(run.path, "running" if running else "stopped", description)
        summary = read_json(run.summary)
        return Entry(run.path, "finished", description, format_result(summary), float(summary["seconds"]))
    except READ_ERRORS:
        return Entry(run.path, "running" if running else "damaged", description)


def _describe_experiment(path: Path, kind: str, results_name: str) -> Entry:
    runs = [describe_run(run) for run in find_member_runs(path)]
    description = (*next((run.description[:2] for run in runs if run.description), ()), kind)
    if any(run.state == "running" for run in runs):
        return Entry(path, "running", description)
    complete = False
    try:
        if (path / results_name).exists():
            results = read_json(path / results_name)
            complete = len(results) >= len(runs) if kind == "sweep" else not results.get("missing")
    except READ_ERRORS:
        return Entry(path, "damaged", description)
    if not runs:  # a timing-only sweep
        with suppress(*READ_ERRORS):
            description = (*_describe_config(read_options(SweepDirectory(path).options), 0)[:2], kind)
    seconds = sum(run.seconds or 0 for run in runs) or None
    return Entry(path, "finished" if complete else "stopped", description, "", seconds)


def _describe_config(config: dict[str, Any], workers: int) -> tuple[str, ...]:
    data, model = (config[name][name].removeprefix("python:") for name in ("data", "model"))
    size = "site" if config["parallel"].get("join") else f"x{workers}"
    return Path(data).name, model, f"{name_strategy(config)} {size}"


def format_result(summary: dict[str, Any]) -> str:
    """Format a run's test error, R², loss or log-likelihood for a narrow table column."""
    if summary["test_error"] is not None:
        return f"{100 * summary['test_error']:.2f}%"
    r2 = (summary.get("regression") or {}).get("r2")
    if r2 is None and summary.get("test_loss") is not None and not summary.get("regression"):
        return f"loss {summary['test_loss']:.3g}"
    if r2 is None:
        return _format_likelihood(summary.get("likelihood") or {})
    return "R² < -9" if r2 < -9 else f"R² {r2:.{2 if r2 < 0 else 3}f}"


def _format_likelihood(estimate: dict[str, Any]) -> str:
    nats = estimate.get("log_likelihood")
    if nats is None:
        return ""
    number = f"{nats:.4g}" if abs(nats) < 1000 else f"{nats:.0f}" if abs(nats) < 1e6 else f"{nats:.0e}"
    mark = "" if estimate["quotable"] else UNRELIABLE_MARK
    return f"{LIKELIHOOD_PREFIX}{'≥' if estimate['bound'] else ' '}{number}{mark}"


def stat_existing(paths: Iterable[Path]) -> Iterator[os.stat_result]:
    """Yield the `lstat` result of each path that still exists. A running job may delete checkpoints at any time."""
    for path in paths:
        with suppress(OSError):
            yield path.lstat()


def list_files(folder: Path) -> list[Path]:
    """Return the files in `folder` at any depth."""
    return [Path(parent, name) for parent, _, names in os.walk(folder) for name in names]


def get_start_time(path: Path) -> float:
    """Return the start time of the run or experiment at `path`, as a Unix timestamp."""
    run = RunDirectory(path)
    written_first = (run.config, run.environment, path / "terms.json", path / "cells", path)
    return min((stat.st_mtime for stat in stat_existing(written_first)), default=0.0)


INACTIVE_MINUTES = 10  # A run holds no lock while its ranks start, and another node's lock may not be visible here.


@dataclass(frozen=True)
class DeletableFiles:
    """The files of one run that can be deleted.

    Attributes:
        run: Run directory.
        files: Files to delete: everything that the run wrote if it is `dead`, otherwise its unneeded checkpoints.
        dead: Whether the run stopped before it saved a checkpoint or a model.
    """

    run: Path
    files: tuple[Path, ...]
    dead: bool = False


def find_deletable_files(entry: Entry) -> list[DeletableFiles]:
    """Return the deletable files of each run in `entry`.

    An experiment keeps its unfinished runs, because a diverged run is one of its results.
    """
    if entry.state in ("running", "damaged"):
        return []
    if (run := RunDirectory(entry.path)).is_run():
        return [waste] if (waste := _find_deletable_in_run(run)) else []
    inside = [run for run in find_member_runs(entry.path) if run.path.resolve().is_relative_to(entry.path.resolve())]
    return [waste for run in inside if (waste := _find_deletable_in_run(run)) and not waste.dead]


def delete_run_files(waste: DeletableFiles) -> bool:
    """Delete the unneeded run files listed in `waste`, and return whether they were deleted.

    Directories that become empty are deleted too.

    If the run has changed since the files were listed, delete nothing and return False.
    """
    run = RunDirectory(waste.run)
    with run.try_shared_lock():
        if _find_deletable_in_run(run) != waste:
            return False
        for path in waste.files:
            try:
                delete_file(path, missing_ok=True)
            except OSError as error:
                raise StorageError(
                    f"Cannot delete {path}: {error.strerror}. Check the permissions of its directory."
                ) from error
    folders = {folder for path in waste.files for folder in path.parents if folder.is_relative_to(waste.run)}
    for folder in sorted(folders, reverse=True):
        with suppress(OSError):  # The directory still holds other files.
            folder.rmdir()
    return True


def _find_deletable_in_run(run: RunDirectory) -> DeletableFiles | None:
    state, files = describe_run(run).state, sorted(list_files(run.path))
    with suppress(*READ_ERRORS):
        trained = run.model.exists()
        if state == "finished" and trained:
            # `fit(resume=True)` loads a finished run's weights from its last checkpoint, and would retrain without it.
            needed = list_checkpoints(run.checkpoints)[-1:] if _uses_python_objects(run) else []
            needed += filter(is_kept, list_checkpoints(run.checkpoints))
            deletable = tuple(path for path in files if run.is_checkpoint_file(path) and path.parent not in needed)
            return DeletableFiles(run.path, deletable) if deletable else None
        # Any checkpoint, even a damaged one or a user's copy, protects the run from deletion.
        if state == "stopped" and not any(run.checkpoints.glob("[0-9]*")) and not trained and _is_inactive(run, files):
            deletable = tuple(path for path in files if run.is_startup_file(path) or run.is_checkpoint_file(path))
            return DeletableFiles(run.path, deletable, dead=True)
    return None


def _uses_python_objects(run: RunDirectory) -> bool:
    tables = run.read_config_tables().values()
    return any(str(value).startswith("python:") for table in tables for value in table.values())


def _is_inactive(run: RunDirectory, files: Iterable[Path]) -> bool:
    with run.try_shared_lock() as acquired:
        return bool(acquired) and all(
            time.time() - stat.st_mtime > 60 * INACTIVE_MINUTES for stat in stat_existing(files)
        )
