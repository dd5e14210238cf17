"""A run's folder: the resolved `config.toml`, `steps.jsonl`, `summary.json`, `model.safetensors`, checkpoints."""

import fcntl
import itertools
import json
import math
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomli_w

from anabranch.data import Note
from anabranch.errors import CheckpointError, StorageError, UsageError, flag
from anabranch.training.checkpoint import TIME_LIMIT, find_time_limit_cut, reopen_checkpoint, set_aside_damaged
from anabranch.training.config.model import PROGRAM, ModelDescription
from anabranch.training.config.schema import TERMS, Config
from anabranch.training.config.tables import stored_config, tables
from anabranch.training.whereabouts import is_path, located
from anabranch.utils.environment import environment
from anabranch.utils.files import make_folder, storage_error, write_json, write_text
from anabranch.utils.formatting import counted
from anabranch.utils.notices import notice


@dataclass(frozen=True)
class RunFolder:
    """The places in a run's folder."""

    path: Path

    @property
    def config(self) -> Path:
        """All options, resolved."""
        return self.path / "config.toml"

    @property
    def steps(self) -> Path:
        """The record."""
        return self.path / "steps.jsonl"

    @property
    def summary(self) -> Path:
        """The results."""
        return self.path / "summary.json"

    @property
    def model(self) -> Path:
        """The trained model."""
        return self.path / "model.safetensors"

    @property
    def environment(self) -> Path:
        """Versions, machine and commit."""
        return self.path / "environment.json"

    @property
    def data(self) -> Path:
        """What tells the data from others."""
        return self.path / "data.json"

    @property
    def cluster(self) -> Path:
        """In whose virtual time the run is, if a Python program said so."""
        return self.path / "cluster.toml"

    @property
    def events(self) -> Path:
        """Folder of the event files for TensorBoard."""
        return self.path / "tensorboard"

    @property
    def checkpoints(self) -> Path:
        """Folder of the checkpoints."""
        return self.path / "checkpoints"

    @property
    def own(self) -> tuple[Path, ...]:
        """All that a run leaves here, files and folders: what no command on a finished run may replace."""
        more = ("evaluation.json", "pictures.safetensors", "report.html", "simulation.json")
        known = (self.config, self.steps, self.summary, self.model, self.environment, self.data, self.cluster)
        return (*known, self.events, self.checkpoints, *(self.path / name for name in more))

    def create(self, config: Config, *, overwrite: bool = False) -> None:
        """Make the folder, with `config.toml` and `environment.json`. Of several processes that try, one succeeds.

        To `overwrite` is to delete the files of the run that is there, and no others.

        Raises:
            UsageError: there is something in it already.
            StorageError: it cannot be written.
        """
        if overwrite:
            self._clear()
        else:
            self.check_free()
        make_folder(self.path)
        try:
            self.config.touch(exist_ok=False)
        except FileExistsError:
            raise UsageError(f"another run has just begun in {self.path}: give each its own {flag('out')}.") from None
        except OSError as error:
            raise storage_error(self.config, error) from error
        try:
            write_text(self.config, tomli_w.dumps(tables(config)))
        except StorageError:
            self.config.unlink()
            raise
        write_json(self.environment, environment())

    def _clear(self) -> None:
        there = [path for path in self.own if path.exists() and path != self.cluster]  # which may be read
        if not there:
            return
        if not (self.config.exists() and self.environment.exists()):
            raise UsageError(f"{there[0]} is not of a run, and is not overwritten: choose another {flag('out')}.")
        with self.held():
            for path in reversed(there):
                if path.is_dir() and not path.is_symlink():
                    shutil.rmtree(path)
                else:
                    path.unlink()
        if kept := sorted(path.name for path in self.path.glob("[!.]*")):
            notice(f"{self.path} keeps what the new run does not write: {', '.join(kept)}.")

    def recover(self) -> None:
        """Get ready to go on from the newest checkpoint that is sound, unless there is no need.

        Raises:
            UsageError: another process trains here.
        """
        if not self.summary.exists():
            with self.held():
                set_aside_damaged(self.checkpoints)

    def update_time_limit(self, seconds: float | None) -> None:
        """Store the time limit of a resumed run. If it has grown, reopen the first task that the old limit ended.

        Later tasks are discarded, because they were trained on that task's output. Call this before any rank reads a
        checkpoint. Every step can be repeated after a crash.

        Raises:
            UsageError: another process trains here.
            StorageError: the folder cannot be written.
        """
        if not self.config.exists():
            return
        saved = stored_config(self.config)
        old, new = (math.inf if limit is None else limit for limit in (saved.run.max_seconds, seconds))
        if new == old:
            return
        cut = find_time_limit_cut(self.checkpoints, old)
        if cut is None and (summary := self.finished_summary()):
            if new > old and any(task.get(TIME_LIMIT) for task in summary["tasks"]):
                notice(
                    f"The run in {self.path} cannot continue: the checkpoint at its time limit is missing or damaged. "
                    "Start a new run."
                )
            return
        if cut and new < old:  # the stored limit must remain the one that made the cut
            return
        with self.held():
            if cut:
                for stale in (self.summary, self.path / "evaluation.json", self.path / "report.html"):
                    try:
                        stale.unlink(missing_ok=True)
                    except OSError as error:
                        raise storage_error(stale, error) from error
                reopen_checkpoint(cut)
            write_text(self.config, tomli_w.dumps(tables(saved.changed(max_seconds=None if new == math.inf else new))))

    def check_free(self) -> None:
        """Refuse a folder in which something is, for a new run: before data are read, which may take long.

        Raises:
            UsageError: there is something in it.
        """
        if self.path.exists() and (not self.path.is_dir() or any(self.path.iterdir())):
            raise UsageError(
                f"{self.path} exists and is not empty: choose another {flag('out')}, or go on with it by "
                f"{flag('resume', self.path)}."
            )

    def check_no_run(self) -> None:
        """Refuse a folder in which a run of `anabranch train` is, for something else.

        Raises:
            UsageError: there is one, or this is no folder.
        """
        if self.path.exists() and not self.path.is_dir():
            raise UsageError(f"{self.path} is no folder, and the results want one: give another {flag('out')}.")
        if self.config.exists():
            raise UsageError(f"{self.path} holds a run of anabranch train: give another {flag('out')}.")

    @contextmanager
    def held(self) -> Iterator[None]:
        """Keep other processes from training here. The system lets go when this process dies, however it does.

        Raises:
            UsageError: another process trains here.
        """
        with self.config.open("r+b") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise UsageError(
                    f"another process is training in {self.path}: wait for it, or stop it before you resume its run."
                ) from error
            except OSError:
                pass  # a network file system without locks
            yield

    def is_held(self) -> bool:
        """Whether a process trains here."""
        if not self.config.exists():
            return False
        try:
            with self.held():
                return False
        except UsageError:
            return True

    def check_same(self, config: Config) -> None:
        """Check that the run in this folder has these options.

        Raises:
            UsageError: it has others, which would change its result.
        """
        _check_kept(self.path, stored_config(self.config), config)

    def check_workers(self, config: Config) -> None:
        """Check that the run in this folder has as many workers: the ranks that were started may be others.

        Raises:
            UsageError: it has not.
        """
        then, now = stored_config(self.config).parallel.workers, config.parallel.workers
        if then != now:
            raise UsageError(
                f"the run in {self.path} has {counted(then, 'worker')}, not {now}: "
                "a resumed run keeps its workers; start as many, or start a new run."
            )

    def note_data(self, note: Note) -> None:
        """Keep what tells the run's data from others, and how they were read.

        Raises:
            StorageError: it cannot be written.
        """
        write_text(self.data, note.as_json())

    def noted_data(self) -> Note | None:
        """What was kept of the run's data; None before it began, and of runs of earlier versions.

        Raises:
            CheckpointError: it cannot be read.
        """
        try:
            return Note.from_json(self.data.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            raise CheckpointError(f"{self.data} cannot be read: delete it to take the data as they are.") from error

    def finished_summary(self) -> dict[str, Any] | None:
        """The summary of a finished run, or None."""
        try:
            content: dict[str, Any] = json.loads(self.summary.read_text(encoding="utf-8"))
            content["tasks"], content["test_error"], content["seconds"]
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise CheckpointError(f"{self.summary} cannot be read: delete it to compute it anew.") from error
        return content


def default_path(config: Config) -> Path:
    """runs/DATA-MODEL-DATE in the current folder, with a number where that exists."""
    data = Path(config.data.data).stem
    model = config.model.model.replace(":", "-").replace("/", "-")
    base = f"{data}-{model}-{time.strftime('%Y%m%d-%H%M%S')}"
    paths = (Path("runs") / (base + (f"-{n}" if n else "")) for n in itertools.count())
    return next(path for path in paths if not os.path.lexists(path))


def claimed_path(config: Config) -> Path:
    """As `default_path`, and made at once: the tasks of an array may all begin in one second.

    Raises:
        StorageError: it cannot be made.
    """
    while True:
        make_folder((path := default_path(config)).parent)
        try:
            path.mkdir()
        except FileExistsError:
            continue
        except OSError as error:
            raise storage_error(path, error) from error
        return path


def saved_config(folder: RunFolder) -> Config:
    """The options of the run in `folder`.

    Raises:
        UsageError: there is no run, or its file was damaged.
    """
    if not folder.config.is_file():
        raise UsageError(
            f"there is no run in {folder.path} (no config.toml): give the folder of a run to {flag('resume')}."
        )
    return located(stored_config(folder.config), folder.path)


def resumed_config(folder: RunFolder, saved: Config, asked: Config) -> Config:
    """The options of a run that goes on: `saved`, with what may change taken from `asked`.

    Raises:
        UsageError: `asked` has an option that would change the run's result, or another folder.
    """
    if any(str(saved[name]).startswith(PROGRAM) for name in TERMS):
        raise UsageError(
            f"the run in {folder.path} has parts that a Python program gave it: go on with it from there, by "
            "anabranch.fit(..., out=..., resume=True)."
        )
    _check_kept(folder.path, saved, asked)
    out = asked.run.out
    if out != saved.run.out and Path(out or "") != folder.path:
        raise UsageError(
            f"{flag('out')} {out} does not go with {flag('resume', folder.path)}, which goes on there: leave "
            f"{flag('out')} out."
        )
    free = {name: asked[name] for name, terms in TERMS.items() if terms.resumable}
    return saved.changed(**free).changed(data=asked.data.data, steps=saved.training.steps, out=str(folder.path))


def _same(name: str, then: Any, now: Any) -> bool:
    """Whether an option is what it was; a plain 'dbn' or an 'auto' may be repeated though it was resolved since.

    Data may have moved: whether they are the same is seen when they are read.
    """
    if name == "data" and is_path(str(then)) and is_path(str(now)):
        return True
    if name == "model":
        return bool(now == then) or ModelDescription.parse(now).means(ModelDescription.parse(then))
    return bool(then == now or (name in ("dtype", "products", "server") and now == "auto"))


def _check_kept(path: Path, then: Config, now: Config) -> None:
    """Refuse options that would change the result of the run in `path`."""
    for name, terms in TERMS.items():
        if not terms.resumable and not _same(name, then[name], now[name]):
            raise UsageError(
                f"the run in {path} has {flag(name)} {then[name]}, not {now[name]}: "
                "a resumed run keeps its options; leave that one out, or start a new run."
            )
