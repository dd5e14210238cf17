"""Callbacks for Weights & Biases, MLflow, TensorBoard and the time limit."""

import importlib
import importlib.util
import itertools
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from anabranch.errors import Interrupted, UsageError, flag
from anabranch.training.callbacks.base import Callback, Epoch
from anabranch.training.callbacks.recorder import epoch_line
from anabranch.training.config.schema import TERMS, Config
from anabranch.training.run_directory import read_record
from anabranch.utils.files import make_folder, storage_error
from anabranch.utils.notices import notice

if TYPE_CHECKING:
    from torch.utils.tensorboard import SummaryWriter

# Event files for TensorBoard: the figures of every epoch and task, drawn from the record as it grows.
#
# The record is what counts. A run that goes on writes its event files anew from the record, which ends where the
# checkpoint was written: so no epoch is missing and none is there twice. Steps are epochs of the task, from 1.


FIGURES = ("loss", "error", "test_error", "test_loss", "log_likelihood", "learning_rate", "waiting", "staleness")
"""Of the line of an epoch, where it has them; and `samples_per_second`, which follows from two lines."""


def check_tensorboard() -> None:
    """Refuse to begin a run whose event files could not be written."""
    if importlib.util.find_spec("tensorboard") is None:
        raise UsageError(
            f"{flag('tensorboard')} needs the package tensorboard, which is not installed: pip install "
            "'anabranch[tensorboard]'."
        )


class EventFiles(Callback):
    """Keeps the event files in `folder` like the record at `record`, which may have some lines already."""

    def __init__(self, folder: Path, record: Path) -> None:
        self._folder = folder
        self._before: tuple[str, float] = ("", 0.0)  # task and its seconds, at the last line
        self._epochs = 0
        try:
            shutil.rmtree(folder, ignore_errors=True)
            make_folder(folder)
            self._writer = _writer(folder)
        except OSError as error:
            raise storage_error(folder, error) from error
        lines = list(read_record(record))
        self._origin = time.time() - _seconds(lines)  # where the first line would have been, had nothing been between
        self._passed = 0.0
        for line in lines:
            self._line(line)
        self._origin = 0.0

    def on_epoch(self, epoch: Epoch) -> None:
        self._line(epoch_line(epoch))

    def on_traffic(self, task: str, traffic: dict[str, Any]) -> None:
        self._line({"kind": "traffic", "task": task} | traffic)

    def on_train_end(self) -> None:
        self._writer.close()

    def _line(self, line: dict[str, Any]) -> None:
        if line["kind"] == "traffic":
            figures = {"mean_staleness": line.get("mean_staleness"), "mean_waiting": line.get("waiting")}
        elif line["kind"] == "epoch":
            figures = self._figures(line)
        else:
            return
        for name, value in figures.items():
            if value is not None:
                tag = f"{task_tag(line['task'])}/{name}"
                at = self._origin + self._passed if self._origin else None
                self._writer.add_scalar(tag, value, self._epochs, walltime=at)
        self._writer.flush()

    def _figures(self, line: dict[str, Any]) -> dict[str, float | None]:
        task, before = self._before
        seconds = line["seconds"] - (before if task == line["task"] else 0.0)
        self._before, self._epochs = (line["task"], line["seconds"]), line["epoch"] + 1
        self._passed += seconds
        figures: dict[str, float | None] = line.get("metrics", {}) | {name: line.get(name) for name in FIGURES}
        return figures | {"samples_per_second": line["examples"] / seconds if seconds > 0 else None}


def _writer(folder: Path) -> "SummaryWriter":
    from torch.utils.tensorboard import SummaryWriter  # a second or two

    return SummaryWriter(str(folder))


def task_tag(task: str) -> str:
    """`layer_1_784-500` of 'layer 1 (784-500)': what TensorBoard takes as it is."""
    return re.sub(r"[^\w.-]+", "_", task).strip("_")


def _seconds(lines: Sequence[dict[str, Any]]) -> float:
    """Of all tasks, training alone."""
    last: dict[str, float] = {line["task"]: line["seconds"] for line in lines if line["kind"] == "epoch"}
    return sum(last.values())


class TimeLimit(Callback):
    """A callback that ends each task with the last epoch that fits into `seconds`, or else with its first."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    def on_epoch(self, epoch: Epoch) -> bool:
        should_stop = not epoch.last and epoch.seconds * (epoch.number + 1) / epoch.number > self._seconds
        if should_stop:
            notice(f"the time limit ends {epoch.task} after epoch {epoch.number}.")
        return should_stop


def check_tracker(name: str) -> None:
    """Refuse one that is not installed."""
    if importlib.util.find_spec(name) is None:
        raise UsageError(f"{flag('track', name)} needs that package: pip install {name}")


class Tracker(Callback):
    """Logs to the run of wandb or mlflow that the program has opened, or else to a new one."""

    def __init__(self, name: str, config: Config) -> None:
        self._name = name
        self._service: _Service | None = None
        self._failed = False
        self._outer_error = sys.exception()  # training may have been started from an except block
        with self._stop_on_error():
            self._service = _SERVICES[name](importlib.import_module(name))
            self._log_options(self._service, config)

    def _log_options(self, service: "_Service", config: Config) -> None:
        options = {option: config[option] for option in TERMS if config[option] is not None}
        try:
            service.log_options(_avoid_conflicts(options, service.get_options()))
        except Exception as error:
            notice(f"{self._name} did not store the options ({error!r}). Epochs are still logged.")

    def on_epoch(self, epoch: Epoch) -> None:
        line = epoch_line(epoch)
        figures = line.get("metrics", {}) | {name: line.get(name) for name in (*FIGURES, "seconds")}
        named = {f"{task_tag(epoch.task)}/{name}": value for name, value in figures.items() if value is not None}
        if self._service and not self._failed:
            with self._stop_on_error():
                self._service.log_metrics(named, epoch.number)

    def on_train_end(self) -> None:
        """End the run if it was opened here. Called in a `finally` block, where a training error is visible."""
        error = sys.exception()
        service, self._service = self._service, None
        if service:
            with self._stop_on_error():
                service.close(None if error is self._outer_error else error)

    @contextmanager
    def _stop_on_error(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # a server that is down must not end days of training
            self._failed = True
            notice(f"{self._name} gets nothing more of this run, for it raised {type(error).__name__}: {error}")


def _avoid_conflicts(options: dict[str, Any], existing: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that the run lacks. A name that has another value gets the first free prefix."""
    renamed = {}
    for name, value in options.items():
        numbered = (f"anabranch{number}_{name}" for number in itertools.count(2))
        keys = itertools.chain((name, f"anabranch_{name}"), numbered)
        key = next(key for key in keys if str(existing.get(key, value)) == str(value))  # MLflow stores strings
        if key not in existing:
            renamed[key] = value
    return renamed


class _Service(Protocol):
    """One run of a tracking library."""

    def get_options(self) -> Mapping[str, Any]: ...

    def log_options(self, options: dict[str, Any]) -> None: ...

    def log_metrics(self, metrics: dict[str, float], epoch: int) -> None: ...

    def close(self, error: BaseException | None) -> None: ...


class _Wandb:
    def __init__(self, wandb: Any) -> None:
        self._owns_run = wandb.run is None
        self._run = wandb.init() if self._owns_run else wandb.run

    def get_options(self) -> Mapping[str, Any]:
        return dict(self._run.config)

    def log_options(self, options: dict[str, Any]) -> None:
        self._run.config.update(options)

    def log_metrics(self, metrics: dict[str, float], epoch: int) -> None:
        self._run.log(metrics | {"epoch": epoch})

    def close(self, error: BaseException | None) -> None:
        if self._owns_run:
            self._run.finish(exit_code=int(error is not None))


class _Mlflow:
    def __init__(self, mlflow: Any) -> None:
        self._mlflow = mlflow
        self._owns_run = mlflow.active_run() is None
        self._run = mlflow.start_run() if self._owns_run else mlflow.active_run()
        self._keys: dict[str, str] = {}

    def get_options(self) -> Mapping[str, Any]:
        run = self._run
        with suppress(Exception):  # the active run is a snapshot from its start, so it is only the fallback
            run = self._mlflow.get_run(run.info.run_id)
        return dict(run.data.params)

    def log_options(self, options: dict[str, Any]) -> None:
        self._mlflow.log_params(options)

    def log_metrics(self, metrics: dict[str, float], epoch: int) -> None:
        self._mlflow.log_metrics({self._get_key(name): value for name, value in metrics.items()}, step=epoch)

    def close(self, error: BaseException | None) -> None:
        if self._owns_run:
            interrupted = isinstance(error, Interrupted | KeyboardInterrupt)
            self._mlflow.end_run("FINISHED" if error is None else "KILLED" if interrupted else "FAILED")

    def _get_key(self, name: str) -> str:
        """Return a distinct key that MLflow accepts: a normalized relative path of at most 250 plain characters."""
        if name not in self._keys:
            parts = re.sub(r"[^\w\-. :/]", "_", name)[:240].split("/")
            key = "/".join(part if part.strip(".") else "_" for part in parts)
            while key in self._keys.values():
                key += "_"
            self._keys[name] = key
        return self._keys[name]


_SERVICES: dict[str, Callable[[Any], _Service]] = {"wandb": _Wandb, "mlflow": _Mlflow}
