"""File layout, reading, writing and locking for the output directories of training runs and sweeps.

    config.toml          all settings, resolved; also the file that is locked during training
    environment.json     versions, machine and commit
    data.json            fingerprint and preprocessing of the data
    learned.npz          hashes of the training examples, on which a run with `init_from` is not tested
    steps.jsonl          one line per step and per epoch (see `callbacks/recorder.py`)
    membership.jsonl     for a site of a job: one line per round, and per admission of this site
    checkpoints/000007/  the newest checkpoints (see `checkpoint/format.py`)
    kept/LABEL/          the run as it was at one checkpoint (see `keep_newest_checkpoint`)
    frozen.safetensors   the frozen parameters, which checkpoints leave out; removed when the run finishes
    tokenizer-copy/      the tokenizer of a language model
    backup.json          the ID under which the run is backed up (see `backup/manifest.py`)
    summary.json         the results; present once the run has finished
    model.safetensors    the trained model

Importing this module does not import torch, so that `anabranch runs` and `anabranch report` start quickly. The methods
that need `Config` or `DataRecord` import those classes when they are called.
"""

import itertools
import json
import os
import re
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from anabranch.errors import CheckpointError, StorageError, UsageError, flag
from anabranch.migrations.config import upgrade_config
from anabranch.utils.files import make_folder, path_exists, storage_error, write_json, write_text
from anabranch.utils.formatting import format_count, format_name_list
from anabranch.utils.notices import notice
from anabranch.utils.platforms import FORBIDDEN_IN_FILE_NAMES, delete_file, delete_tree, rename, sync_folder, try_lock
from anabranch.utils.toml import read_tables

if TYPE_CHECKING:
    from anabranch.data import DataRecord
    from anabranch.training.config.schema import Config

_RESTORE = "Restore it from a backup, or delete it to continue without its contents."
GAP_PREFIX = '{"kind": "gap"'
_STEP_PREFIX = '{"kind": "step"'
_CHECKPOINT_PART = r"(state\.json|(model|rank-\d+)\.safetensors|rank-\d+\.json)"
_CHECKPOINT_FILE = (
    rf"checkpoints/(\d{{6,}}(\.damaged)?|\.\d{{6,}}\.partial)/({_CHECKPOINT_PART}|\.{_CHECKPOINT_PART}\.partial)"
)
_STARTUP_FILE = (
    r"config\.toml|environment\.json|data\.json|steps\.jsonl|membership\.jsonl|report\.html|frozen\.safetensors"
    r"|learned\.npz|trackers\.json|changes\.json|tokenizer-copy/.+|tensorboard/(.+/)?events\.out\.tfevents\.[^/]+"
)


@dataclass(frozen=True)
class RunDirectory:
    """The directory of one run, which need not exist yet."""

    path: Path

    @property
    def config(self) -> Path:
        """Path of the resolved settings."""
        return self.path / "config.toml"

    @property
    def environment(self) -> Path:
        """Path of the file that records the package versions, machine and git commit."""
        return self.path / "environment.json"

    @property
    def data(self) -> Path:
        """Path of the file that records the fingerprint and preprocessing of the data."""
        return self.path / "data.json"

    @property
    def learned(self) -> Path:
        """Path of the hashes of the examples that the model has learned."""
        return self.path / "learned.npz"

    @property
    def cluster(self) -> Path:
        """Path of the simulated cluster's description, which exists if `fit` was given a cluster."""
        return self.path / "cluster.toml"

    @property
    def steps(self) -> Path:
        """Path of the log of training steps and epochs."""
        return self.path / "steps.jsonl"

    @property
    def membership(self) -> Path:
        """The log of a site's rounds, with who contributed to each."""
        return self.path / "membership.jsonl"

    @property
    def changes(self) -> Path:
        """Path of the list of the changes that were made to the run's plan when it was resumed."""
        return self.path / "changes.json"

    @property
    def trackers(self) -> Path:
        """Path of the file with the ID of this run in each experiment tracker."""
        return self.path / "trackers.json"

    @property
    def events(self) -> Path:
        """Path of the directory of TensorBoard event files."""
        return self.path / "tensorboard"

    @property
    def checkpoints(self) -> Path:
        """Path of the directory of checkpoints."""
        return self.path / "checkpoints"

    @property
    def kept(self) -> Path:
        """Path of the directory of kept checkpoints. It is not in `own_paths`, so overwriting the run leaves it."""
        return self.path / "kept"

    @property
    def frozen(self) -> Path:
        """Path of `frozen.safetensors`, which holds the frozen parameters until the trained model is written."""
        return self.path / "frozen.safetensors"

    @property
    def tokenizer(self) -> Path:
        """Path of the directory with the run's copy of its tokenizer."""
        return self.path / "tokenizer-copy"

    @property
    def summary(self) -> Path:
        """Path of the run's results, which exist once it has finished."""
        return self.path / "summary.json"

    @property
    def model(self) -> Path:
        """Path of the trained model."""
        return self.path / "model.safetensors"

    @property
    def evaluation(self) -> Path:
        """Path of the file with the metrics and misclassified examples of the held-out data."""
        return self.path / "evaluation.json"

    @property
    def images(self) -> Path:
        """Path of the images for the HTML report."""
        return self.path / "pictures.safetensors"

    @property
    def report(self) -> Path:
        """Path of the HTML report."""
        return self.path / "report.html"

    @property
    def simulation(self) -> Path:
        """Path of `simulation.json`, which holds the simulated timings of a run in a sweep over worker counts."""
        return self.path / "simulation.json"

    @property
    def own_paths(self) -> tuple[Path, ...]:
        """Paths of all files and directories that a run can write.

        Commands that work on a finished run must not overwrite them.
        """
        files = (self.config, self.steps, self.summary, self.model, self.frozen, self.environment, self.data)
        others = (self.cluster, self.events, self.checkpoints, self.evaluation, self.images, self.report, self.learned)
        return (*files, *others, self.simulation, self.membership, self.trackers, self.changes, self.tokenizer)

    def list_common_files(self) -> list[Path]:
        """Return the small files that a copy of the run needs with any checkpoint."""
        files = self.config, self.environment, self.data, self.cluster, self.steps, self.membership, self.changes
        return list(filter(Path.is_file, (*files, self.learned, *sorted(self.tokenizer.rglob("*")))))

    def find_tokenizer(self, name: str | None) -> str | None:
        """Return the path of the run's copy if `name` is the folder of its tokenizer and is gone, and else `name`."""
        if not (name and self.tokenizer.is_dir()):
            return name
        original = Path(name.removeprefix("hf:")).expanduser().resolve()
        stored = self.read_config_tables().get("data", {}).get("tokenizer")
        return str(self.tokenizer.resolve()) if str(original) == stored and not original.is_dir() else name

    def is_run(self) -> bool:
        """Return whether the directory holds a run. A `config.toml` alone could belong to any program."""
        return sum(os.access(path, os.F_OK) for path in (self.config, self.environment, self.steps)) >= 2

    def is_unadmitted_site(self) -> bool:
        """Return whether the directory holds a site that has never taken part in its job, and has nothing to lose."""
        has_work = self.membership.exists() or self.summary.exists() or self.find_newest_model()
        if has_work or not self.is_run() or any(self.checkpoints.glob("[0-9]*")):
            return False
        return "join" in self.read_config_tables().get("parallel", {})

    def is_checkpoint_file(self, path: Path) -> bool:
        """Return whether `path` is a file of a complete, partial or damaged checkpoint."""
        return self._matches(_CHECKPOINT_FILE, path)

    def is_startup_file(self, path: Path) -> bool:
        """Return whether `path` is one of the files that a run writes before its first checkpoint."""
        return self._matches(_STARTUP_FILE, path)

    def _matches(self, pattern: str, path: Path) -> bool:
        return bool(re.fullmatch(pattern, path.relative_to(self.path).as_posix())) and not path.is_symlink()

    # Reading

    def read_config(self) -> "Config":
        """Return the stored settings, validated."""
        from anabranch.training.config import schema, tables

        return tables.read_toml(self.config, schema.Config())

    def read_config_tables(self) -> dict[str, Any]:
        """Return the stored settings as unvalidated TOML tables, without importing torch."""
        if not self.config.exists():
            raise unreadable_error(self.config)
        return read_options(self.config)

    def read_summary(self) -> dict[str, Any] | None:
        """Return the results, or None if the run has not finished."""
        remedy = "Delete it and resume the run to recompute it."
        summary: dict[str, Any] | None = read_json(self.summary, remedy, keys=("tasks", "test_error", "seconds"))
        return summary

    def read_simulation(self) -> dict[str, Any] | None:
        """Return the run's simulated-time measurements, or None if the simulation has not finished."""
        row: dict[str, Any] | None = read_json(self.simulation, "Delete its directory to repeat that run.", keys=())
        return row

    def read_data_record(self) -> "DataRecord | None":
        """Return the fingerprint and preprocessing of the data, or None if the run has not stored them."""
        from anabranch.data import DataRecord

        try:
            return DataRecord.from_json(self.data.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            raise unreadable_error(self.data, "Delete it to use the data without checking them.") from error

    def read_record(self, *, steps: bool = False) -> Iterator[dict[str, Any]]:
        """Yield the entries of the run's `steps.jsonl` log. Per-step entries are skipped unless `steps` is true."""
        return read_record(self.steps, steps=steps)

    def append_membership(self, entry: dict[str, Any]) -> None:
        """Add a line to `membership.jsonl`."""
        try:
            with self.membership.open("a", encoding="utf-8") as file:
                file.write(f"\n{json.dumps(entry)}" if file.tell() else json.dumps(entry))  # A kill may cut a line.
        except OSError as error:
            raise storage_error(self.membership, error) from error

    def read_membership(self) -> list[dict[str, Any]]:
        """Return the complete entries of `membership.jsonl`, or none if the run is not a site."""
        entries = []
        for line in self.membership.read_bytes().splitlines() if self.membership.is_file() else ():
            with suppress(ValueError):
                entries.append(json.loads(line))
        return entries

    def cut_membership(self, step: int) -> None:
        """Remove the entries after `step` from `membership.jsonl`, if the run has that."""
        if entries := self.read_membership():
            write_text(self.membership, "\n".join(json.dumps(entry) for entry in entries if entry["step"] <= step))

    def read_changes(self) -> list[dict[str, Any]]:
        """Return the changes of the run's plan, oldest first."""
        content = read_json(self.changes, keys=("format", "changes"))
        if content and content["format"] != 1:
            raise unreadable_error(self.changes, "It is from a newer release of Anabranch, so use that.")
        return list(content["changes"]) if content else []

    def write_changes(self, changes: list[dict[str, Any]]) -> None:
        """Store the `changes` of the run's plan."""
        write_json(self.changes, {"format": 1, "changes": changes})

    def read_tracker_runs(self) -> dict[str, str]:
        """Return the ID of this run in each experiment tracker that has one, by the tracker's name."""
        remedy = "Delete it to begin a new run in the tracker."
        content = read_json(self.trackers, remedy, keys=("format", "runs"))
        if content and content["format"] != 1:
            raise unreadable_error(self.trackers, f"It is from a newer release. {remedy}")
        return dict(content["runs"]) if content else {}

    def write_tracker_run(self, tracker: str, run_id: str) -> None:
        """Store the ID of this run in the experiment `tracker`."""
        write_json(self.trackers, {"format": 1, "runs": self.read_tracker_runs() | {tracker: run_id}})

    def read_epochs(self) -> list[dict[str, Any]]:
        """Return the epoch entries of `steps.jsonl` for all tasks, in order."""
        return [line for line in self.read_record() if line["kind"] == "epoch"]

    def read_model(self) -> bytes:
        """Return the trained model in safetensors format."""
        try:
            return self.model.read_bytes()
        except OSError as error:
            raise CheckpointError(f"Cannot read {self.model}: {error.strerror}. Restore it from a backup.") from error

    def find_newest_model(self) -> Path | None:
        """Return the model file of the newest checkpoint, or else the trained model, or None if neither exists."""
        checkpointed = [checkpoint / self.model.name for checkpoint in list_checkpoints(self.checkpoints)[-1:]]
        return next((path for path in (*checkpointed, self.model) if path.is_file()), None)

    # Writing

    def create(self, config: "Config", *, overwrite: bool = False) -> None:
        """Create the run directory, and write `config.toml` and `environment.json` to it.

        If several processes try at once, only one succeeds. With `overwrite`, the files of an existing run are deleted
        first, and other files are kept.
        """
        from anabranch.utils.environment import collect_environment

        if overwrite:
            self.clear()
        else:
            self.check_free()
        make_folder(self.path)
        try:
            self.config.touch(exist_ok=False)
        except FileExistsError:
            raise UsageError(
                f"Another run has just started in {self.path}. Give each run its own {flag('out')} directory."
            ) from None
        except OSError as error:
            raise storage_error(self.config, error) from error
        try:
            self.write_config(config)
        except StorageError:
            delete_file(self.config)
            raise
        write_json(self.environment, collect_environment())

    def write_config(self, config: "Config") -> None:
        """Write the run's settings to `config.toml`."""
        from anabranch.training.config.tables import to_toml

        write_text(self.config, to_toml(config))

    def write_data_record(self, note: "DataRecord") -> None:
        """Store the fingerprint and preprocessing of the data."""
        write_text(self.data, note.as_json())

    def write_summary(self, summary: dict[str, Any]) -> None:
        """Store the results, which marks the run as finished."""
        write_json(self.summary, summary)

    def keep_newest_checkpoint(self, label: str) -> Path | None:
        """Preserve the newest complete checkpoint in `kept/LABEL`, and return that path, or None without a checkpoint.

        No checkpoint may be in flight, because its completion deletes older ones.
        """
        checkpoints = list_checkpoints(self.checkpoints)
        return self.set_aside(checkpoints[-1:], label) if checkpoints else None

    def set_aside(self, checkpoints: Sequence[Path], label: str) -> Path:
        """Preserve the `checkpoints`, and the results of a finished run, in `kept/LABEL`, and return that path.

        The result is a run directory that can be resumed, and that nothing deletes. If the name is taken, a number is
        appended.
        """
        name = FORBIDDEN_IN_FILE_NAMES.sub("-", label).replace("/", "-").strip(".") or "checkpoint"
        paths = (self.kept / (name if number == 1 else f"{name}-{number}") for number in itertools.count(1))
        final = next(path for path in paths if not os.path.lexists(path))
        partial = self.kept / ".partial"
        try:
            delete_tree(partial, ignore_errors=True)
            self._copy_run(checkpoints, partial)
            rename(partial, final)
            sync_folder(self.kept)
            sync_folder(self.path)
        except OSError as error:
            delete_tree(partial, ignore_errors=True)
            raise storage_error(final, error) from error
        return final

    def _copy_run(self, checkpoints: Sequence[Path], target: Path) -> None:
        """Fill the new directory `target` with what a run needs to resume from the `checkpoints`."""
        folders = [target / checkpoint.relative_to(self.path) for checkpoint in checkpoints]
        for folder in folders:
            folder.mkdir(parents=True)
        results = (self.model, self.summary, self.evaluation) if self.summary.exists() else ()
        # After a change, the model file of an earlier end may be the only place of the frozen parameters.
        frozen = self.frozen if self.frozen.exists() or results else self.model
        files = [file for checkpoint in checkpoints for file in checkpoint.iterdir()]
        for file in filter(Path.is_file, (*files, frozen, *results)):
            _link_or_copy(file, target / file.relative_to(self.path))
        # A link would share the lock on the settings, and later changes to the logs.
        for file in self.list_common_files():
            (copy := target / file.relative_to(self.path)).parent.mkdir(parents=True, exist_ok=True)
            _copy_to_disk(file, copy)
        for folder in (*folders, folders[0].parent, target):
            sync_folder(folder)

    def delete_results(self) -> None:
        """Delete the summary and the files derived from it, so that the run counts as unfinished."""
        for path in (self.summary, self.evaluation, self.report):
            try:
                delete_file(path, missing_ok=True)
            except OSError as error:
                raise storage_error(path, error) from error

    def clear(self) -> None:
        """Delete the files of the run, and keep any others."""
        # The cluster description is kept because the new run may read it.
        existing = [
            path for path in (*self.own_paths, self.path / "backup.json") if path.exists() and path != self.cluster
        ]
        if not existing:
            return
        if not (self.config.exists() and self.environment.exists()):
            raise UsageError(
                f"Cannot overwrite {existing[0]}, because it does not belong to a training run. Choose another "
                f"{flag('out')} directory."
            )
        with self.lock():
            for path in reversed(existing):
                if path.is_dir() and not path.is_symlink():
                    delete_tree(path)
                else:
                    delete_file(path)
        if remaining := sorted(path.name for path in self.path.glob("[!.]*")):
            notice(f"Kept files in {self.path} that do not belong to the overwritten run: {', '.join(remaining)}.")

    def check_free(self, *, can_overwrite: bool = False) -> None:
        """Raise if the directory exists and is not empty.

        Call this before loading data, which can be slow. `can_overwrite` says whether the caller has that option.
        """
        if path_exists(self.path) and (
            not self.path.is_dir() or any(x.name != ".download.lock" for x in self.path.iterdir())
        ):
            overwrite = f" To replace the run, add {flag('overwrite')}." if can_overwrite and self.is_run() else ""
            raise UsageError(
                f"{self.path} exists and is not empty. Choose another {flag('out')} directory, or resume the run with "
                f"{flag('resume', self.path)}.{overwrite}"
            )

    def check_no_run(self) -> None:
        """Raise if the path cannot be used as an output directory, because it is a file or holds a training run."""
        if path_exists(self.path) and not self.path.is_dir():
            raise UsageError(f"The output path {self.path} is not a directory. Choose another {flag('out')}.")
        if self.config.exists():
            raise UsageError(f"{self.path} already contains a training run. Choose another {flag('out')} directory.")

    # Locking

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Hold the exclusive training lock. The operating system releases it if this process dies."""
        with try_lock(self.config, shared=False) as acquired:
            if acquired is False:  # None means a network file system without locks.
                raise UsageError(
                    f"Another process is training in {self.path}. Wait for it to finish, or stop it before resuming."
                )
            yield

    @contextmanager
    def try_shared_lock(self) -> Iterator[bool | None]:
        """Try to lock the run directory so that no training can start in it.

        The lock is shared, and needs no write permission.

        Yields:
            True on success, False if a process is training here, and None if the file cannot be locked at all.
        """
        with ExitStack() as stack:
            try:
                acquired = stack.enter_context(try_lock(self.config, shared=True))
            except OSError:
                acquired = None
            yield acquired

    def is_locked(self) -> bool:
        """Return whether a process is training in this directory."""
        with self.try_shared_lock() as acquired:
            return acquired is False


@dataclass(frozen=True)
class SweepDirectory:
    """The directory of a sweep over worker counts: its results and settings, and a run directory for each count."""

    path: Path

    @property
    def results(self) -> Path:
        """Path of the sweep's results, with one row for each worker count that has finished."""
        return self.path / "sweep.json"

    @property
    def conditions(self) -> Path:
        """Path of the file that records the sweep's simulation settings, which a resumed sweep must match."""
        return self.path / "simulation.json"

    @property
    def options(self) -> Path:
        """Path of the file with the sweep's training options.

        They are stored here because a timing-only sweep has no run directories to read them from.
        """
        return self.path / "options.toml"

    @property
    def cluster(self) -> Path:
        """Path of the simulated cluster's description."""
        return RunDirectory(self.path).cluster

    @property
    def environment(self) -> Path:
        """Path of the file that records the package versions, machine and git commit."""
        return RunDirectory(self.path).environment

    @property
    def trace(self) -> Path:
        """Path of `trace.json`, a Perfetto timeline of one of the sweep's runs."""
        return self.path / "trace.json"

    def get_run(self, workers: int) -> RunDirectory:
        """Return the directory of the run with this number of workers."""
        return RunDirectory(self.path / f"workers-{workers}")

    def find_runs(self) -> list[RunDirectory]:
        """Return the runs that have started, sorted by name."""
        return [run for path in sorted(self.path.glob("workers-*")) if (run := RunDirectory(path)).config.is_file()]


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # Some file systems have no hard links.
        _copy_to_disk(source, target)


def _copy_to_disk(source: Path, target: Path) -> None:
    shutil.copyfile(source, target)
    with target.open("rb+") as file:
        os.fsync(file.fileno())


def default_run_path(config: "Config") -> Path:
    """Return `runs/DATA-MODEL-DATE`, with a number appended if that path exists."""
    data = Path(config.data.data).stem
    model = config.model.model.replace(":", "-").replace("/", "-")
    if (description := config.model.description).is_language_model:  # Its full name has sizes and can hold a path.
        model = Path(description.name).name or description.kind
    base = FORBIDDEN_IN_FILE_NAMES.sub("-", f"{data}-{model}-{time.strftime('%Y%m%d-%H%M%S')}")
    paths = (Path("runs") / (base + (f"-{n}" if n else "")) for n in itertools.count())
    return next(path for path in paths if not os.path.lexists(path))


def claim_run_path(config: "Config") -> Path:
    """Create a new run directory at the default path, and return the path.

    Creation is atomic, because the tasks of a job array can all start in the same second.
    """
    while True:
        make_folder((path := default_run_path(config)).parent)
        try:
            path.mkdir()
        except FileExistsError:
            continue
        except OSError as error:
            raise storage_error(path, error) from error
        return path


def list_checkpoints(folder: Path) -> list[Path]:
    """Return the complete checkpoints in `folder`, oldest first.

    Directories with other names, such as a user's copy "000007 old", are ignored.
    """
    candidates = folder.glob("[0-9]*") if folder.is_dir() else []
    return sorted(path for path in candidates if path.name.isdecimal() and path.is_dir())


def read_record(path: Path, *, steps: bool = False) -> Iterator[dict[str, Any]]:
    """Yield the parsed entries of a `steps.jsonl` log. Per-step entries are skipped unless `steps` is true.

    Step entries are far more numerous than the epoch and traffic entries.

    A half-written last line and the marks of gaps are skipped, and a missing file has no lines.
    """
    if not path.is_file():
        return
    with path.open(encoding="utf-8") as lines:
        for text in lines:
            if not text.endswith("\n"):
                return
            if text.startswith(GAP_PREFIX):
                continue
            if steps or not text.startswith(_STEP_PREFIX):
                try:
                    line = json.loads(text)
                except ValueError as error:
                    raise unreadable_error(path) from error
                yield line


def read_json(path: Path, remedy: str = _RESTORE, *, keys: tuple[str, ...] | None = None) -> Any:
    """Return the content of a stored JSON file, or None if it does not exist.

    Args:
        path: Path of the file.
        remedy: Advice to include in the `CheckpointError` that is raised if the file is damaged.
        keys: Required keys. If given, the file counts as damaged unless it holds an object with all of them.
    """
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise unreadable_error(path, remedy) from error
    if keys is not None and not (isinstance(content, dict) and content.keys() >= set(keys)):
        raise unreadable_error(path, remedy)
    return content


def read_toml(path: Path) -> dict[str, Any]:
    """Return the tables of a stored TOML file, or an empty dict if it does not exist."""
    if not path.exists():
        return {}
    try:
        return read_tables(path, "record")
    except UsageError as error:
        raise unreadable_error(path) from error


def read_options(path: Path) -> dict[str, Any]:
    """Return the tables of a stored file like `config.toml`, or an empty dict if it does not exist."""
    try:
        return upgrade_config(read_toml(path))
    except ValueError as error:
        raise CheckpointError(f"{path} {error}. Upgrade it.") from error


def unreadable_error(path: Path, remedy: str = _RESTORE) -> CheckpointError:
    """Return the error for a missing or damaged stored file. `remedy` is a sentence of advice."""
    return CheckpointError(f"Cannot read {path}. {remedy[:1].upper()}{remedy[1:]}")


def split_run_step(text: str | Path) -> tuple[Path, int | None]:
    """Return the directory and the step in "RUN:STEP". The step is None if there is none, or a path has that name."""
    match = re.fullmatch(r"(.+):([0-9]{1,18})", str(text))
    return (Path(match[1]), int(match[2])) if match and not path_exists(Path(text)) else (Path(text), None)


def describe_change(change: Mapping[str, Any]) -> str:
    """Return a phrase for an entry of `changes.json`, in which `flag` marks the options."""
    parts = [] if change["returned_from"] is None else [f"returned from step {change['returned_from']:,}"]
    for name, (old, new) in change["options"].items():
        if name == "order_seed":
            parts.append(
                "the original order of the data" if new is None else f"data in the order of {flag('seed', new)}"
            )
        else:
            parts.append(
                f"{flag(name)} from {'no limit' if old is None else old} to {'no limit' if new is None else new}"
            )
    return "; ".join(parts) or ("continued from this step" if change["is_return"] else "the earlier change is undone")


def describe_sites(membership: list[dict[str, Any]]) -> str:
    """Summarize a site's membership log in a phrase, which is empty if it has no round with another site."""
    rounds = [entry for entry in membership if entry["kind"] == "round"]
    names = {name for entry in rounds for name in (*entry["members"], *entry.get("dropped", ()))}
    if (sites := len(names)) < 2:
        return ""
    total: int = rounds[-1]["round"]
    # A job that resumes from a checkpoint repeats the rounds after it.
    contributors = {
        number: len(entry["contributors"])
        for entry in rounds
        for number in range(entry["round"] - entry.get("rounds", 1), min(entry["round"], total))
    }
    complete, missed = [*contributors.values()].count(sites), total - len(contributors)
    text = f"one of {sites:,} sites; all took part in {complete:,} of {format_count(total, 'round')}"
    if idle := names - {name for entry in rounds for name in entry["contributors"]}:
        text += f". No round has an update from {format_name_list(sorted(idle))}"
    absence = f". This site missed {format_count(missed, 'round')}, which its training loss leaves out"
    return text + absence if missed > 0 else text


def name_strategy(config: Mapping[str, Any]) -> str:
    """Return the strategy with which the run of the stored tables `config` trains."""
    parallel = config["parallel"]
    keeps_exact = parallel.get("keeps_exact") and not config["model"]["model"].startswith("dbn")
    return "allreduce" if keeps_exact else str(parallel["strategy"])
