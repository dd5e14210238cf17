"""Finds the runs and experiments below a folder, whichever release wrote them and however damaged. Imports no torch."""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from anabranch.errors import CheckpointError, StorageError
from anabranch.training.measure import DOUBT
from anabranch.training.run_directory import RunDirectory, SweepDirectory, list_checkpoints, read_json, read_toml

State = Literal["finished", "stopped", "running", "damaged"]
LIKELIHOOD_PREFIX = "LL"
READ_ERRORS = (CheckpointError, OSError, ValueError, LookupError, TypeError, AttributeError)
"""The exceptions that a damaged file, or one with an unexpected structure, can cause."""


@dataclass(frozen=True)
class Entry:
    """One line of the listing: a run, or a sweep, comparison or reproduction with all its runs.

    Attributes:
        path: its folder.
        state: whether it has finished.
        description: data, model, and strategy with workers, as far as they are known.
        result: its final metric, formatted.
        seconds: training time, if it has finished.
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
    """Return the entry of one run. Damaged files give the state "damaged", not an exception."""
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
            description = (*_describe_config(read_toml(SweepDirectory(path).options), 0)[:2], kind)
    seconds = sum(run.seconds or 0 for run in runs) or None
    return Entry(path, "finished" if complete else "stopped", description, "", seconds)


def _describe_config(config: dict[str, Any], workers: int) -> tuple[str, ...]:
    data, model = (config[name][name].removeprefix("python:") for name in ("data", "model"))
    return Path(data).name, model, f"{config['parallel']['strategy']} x{workers}"


def format_result(summary: dict[str, Any]) -> str:
    """Format a run's error, R² or log-likelihood for a narrow column."""
    if summary["test_error"] is not None:
        return f"{100 * summary['test_error']:.2f} %"
    r2 = (summary.get("regression") or {}).get("r2")
    if r2 is None:
        return _format_likelihood(summary.get("likelihood") or {})
    return "R² < -9" if r2 < -9 else f"R² {r2:.{2 if r2 < 0 else 3}f}"


def _format_likelihood(estimate: dict[str, Any]) -> str:
    nats = estimate.get("log_likelihood")
    if nats is None:
        return ""
    number = f"{nats:.4g}" if abs(nats) < 1000 else f"{nats:.0f}" if abs(nats) < 1e6 else f"{nats:.0e}"
    return f"{LIKELIHOOD_PREFIX}{'≥' if estimate['bound'] else ' '}{number}{'' if estimate['quotable'] else DOUBT}"


def stat_existing(paths: Iterable[Path]) -> Iterator[os.stat_result]:
    """Yield the status of the paths that still exist: a running job replaces its checkpoints."""
    for path in paths:
        with suppress(OSError):
            yield path.lstat()


def files_in(folder: Path) -> list[Path]:
    """Return the files in `folder` at any depth."""
    return [Path(parent, name) for parent, _, names in os.walk(folder) for name in names]


def get_start_time(path: Path) -> float:
    """Return when a run or experiment was started, in seconds since 1970."""
    run = RunDirectory(path)
    written_first = (run.config, run.environment, path / "terms.json", path / "cells", path)
    return min((stat.st_mtime for stat in stat_existing(written_first)), default=0.0)


# Deletes the files that runs no longer need, one by one and only if a run wrote them. Imports no torch.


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
