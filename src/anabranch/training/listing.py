"""The runs below a folder, from their files alone, whichever release wrote them and however damaged. No torch."""

import fcntl
import json
import os
import tomllib
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from anabranch.training.measure import DOUBT

State = Literal["finished", "stopped", "running", "damaged"]
LIKELY = "LL"  # before a log-likelihood
DAMAGE = (OSError, ValueError, LookupError, TypeError, AttributeError)
"""What reading a file of another shape may raise."""


@dataclass(frozen=True)
class Listed:
    """A run; or a sweep, comparison or reproduction, with all its runs.

    Attributes:
        path: its folder.
        state: where it stands.
        what: data, model, and strategy with workers, as far as they are known.
        error: its last figure, as text.
        seconds: of training, if it has finished.
    """

    path: Path
    state: State
    what: tuple[str, ...] = ()
    error: str = ""
    seconds: float | None = None


def listed(folder: Path) -> Iterator[Listed]:
    """All in and below `folder`. Links below it are not followed."""
    for place, folders, files in os.walk(folder):
        path = Path(place)
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        if is_run(path):
            yield read_run(path)
        elif {"simulation.json", "cluster.toml"} <= {*files}:
            yield _several(path, "sweep", "sweep.json")
            folders[:] = [name for name in folders if not name.startswith("workers-")]
        elif "cells" in folders and (any(path.glob("cells/*/result.json")) or members(path)):
            compared = "terms.json" in files
            yield _several(path, *(("comparison", "comparison.json") if compared else ("reproduction", "results.json")))
            folders.remove("cells")


def is_run(path: Path) -> bool:
    """Whether `path` looks like a run's folder; a `config.toml` alone may be anybody's."""
    names = ("config.toml", "environment.json", "steps.jsonl")
    return sum(os.access(path / name, os.F_OK) for name in names) >= 2


def members(path: Path) -> list[Path]:
    """The runs of a sweep, comparison or reproduction."""
    places = ("workers-*", "cells/*/run", "cells/*/run/workers-*")
    return sorted(run for place in places for run in path.glob(place) if is_run(run))


def read_run(path: Path) -> Listed:
    """The run in `path`."""
    with locked(path) as free:
        running = free is False
    what: tuple[str, ...] = ()
    try:
        config = options(path / "config.toml")
        what = _what(config, config["parallel"]["workers"])
        if running or not (path / "summary.json").exists():
            return Listed(path, "running" if running else "stopped", what)
        summary = _json(path / "summary.json")
        return Listed(path, "finished", what, result_text(summary), float(summary["seconds"]))
    except DAMAGE:
        return Listed(path, "running" if running else "damaged", what)


@contextmanager
def locked(run: Path) -> Iterator[bool | None]:
    """Keep training out of `run`, by the lock of `RunFolder.held`. False: it trains there. None: nobody can tell."""
    with ExitStack() as stack:
        free: bool | None = True
        try:
            fcntl.flock(stack.enter_context((run / "config.toml").open("rb")), fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            free = False if isinstance(error, BlockingIOError) else None
        yield free


def options(path: Path) -> dict[str, Any]:
    """The tables of a `config.toml`, unchecked."""
    return tomllib.loads(path.read_text(encoding="utf-8"))


def stats(paths: Iterable[Path]) -> Iterator[os.stat_result]:
    """Of those `paths` that are still there: a run that trains replaces its checkpoints."""
    for path in paths:
        with suppress(OSError):
            yield path.lstat()


def files_in(folder: Path) -> list[Path]:
    """At any depth."""
    return [Path(place, name) for place, _, names in os.walk(folder) for name in names]


def began(path: Path) -> float:
    """When the oldest file in the folder was written, in seconds since 1970."""
    names = ("config.toml", "environment.json", "terms.json", "cells", ".")
    return min((stat.st_mtime for stat in stats(path / name for name in names)), default=0.0)


def _several(path: Path, kind: str, result: str) -> Listed:
    runs = [read_run(run) for run in members(path)]
    what = (*next((run.what[:2] for run in runs if run.what), ()), kind)
    if any(run.state == "running" for run in runs):
        return Listed(path, "running", what)
    try:
        content = _json(path / result)
        whole = len(content) >= len(runs) if kind == "sweep" else not content.get("missing")
    except FileNotFoundError:
        whole = False
    except DAMAGE:
        return Listed(path, "damaged", what)
    if not runs:  # a sweep of times alone
        with suppress(*DAMAGE):
            what = (*_what(options(path / "options.toml"), 0)[:2], kind)
    return Listed(path, "finished" if whole else "stopped", what, "", sum(run.seconds or 0 for run in runs) or None)


def _what(config: dict[str, Any], workers: int) -> tuple[str, ...]:
    data, model = (config[name][name].removeprefix("python:") for name in ("data", "model"))
    return Path(data).name, model, f"{config['parallel']['strategy']} x{workers}"


def result_text(summary: dict[str, Any]) -> str:
    """For a narrow column: the error, or R², or the likelihood."""
    if summary["test_error"] is not None:
        return f"{100 * summary['test_error']:.2f} %"
    r2 = (summary.get("regression") or {}).get("r2")
    if r2 is None:
        return _likelihood(summary.get("likelihood") or {})
    return "R² < -9" if r2 < -9 else f"R² {r2:.{2 if r2 < 0 else 3}f}"


def _likelihood(found: dict[str, Any]) -> str:
    nats = found.get("log_likelihood")
    if nats is None:
        return ""
    number = f"{nats:.4g}" if abs(nats) < 1000 else f"{nats:.0f}" if abs(nats) < 1e6 else f"{nats:.0e}"
    return f"{LIKELY}{'≥' if found['bound'] else ' '}{number}{'' if found['quotable'] else DOUBT}"


def _json(path: Path) -> Any:
    return json.loads(path.read_text(encoding="utf-8"))
