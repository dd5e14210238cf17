"""Callbacks that log to Weights & Biases, MLflow or TensorBoard, and a callback that limits the training time."""

import importlib
import importlib.util
import itertools
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from anabranch.errors import Interrupted, UsageError, flag
from anabranch.training.callbacks.base import Callback, Epoch, TaskInfo, TokenRates
from anabranch.training.callbacks.recorder import make_epoch_line, make_step_line
from anabranch.training.config.schema import OPTION_DECLARATIONS, Config
from anabranch.training.run_directory import RunDirectory, read_record
from anabranch.types import Step
from anabranch.utils.files import make_folder, storage_error
from anabranch.utils.notices import notice
from anabranch.utils.platforms import delete_tree

if TYPE_CHECKING:
    from torch.utils.tensorboard import SummaryWriter

LOGGED_KEYS = ("loss", "error", "test_error", "test_loss", "log_likelihood", "learning_rate", "waiting", "staleness")
"""Keys of an epoch's line in `steps.jsonl` that are logged to trackers, if the line has them."""

_SITES = "sites"  # the prefix of the metrics of a job across sites


def is_logged_step(number: int) -> bool:
    """Return whether trackers get the step `number`, counted from 1.

    They get the first 100 steps, every 10th up to 10,000, every 100th up to 100,000, and so on.
    """
    return number <= 100 or number % max(10, 10 ** (len(str(number)) - 3)) == 0


def _get_step_scalars(line: dict[str, Any]) -> dict[str, float | None]:
    return {"step_loss": line["loss"], "gradient_norm": line.get("gradient_norm")}


def _get_token_scalars(tokens: TokenRates | None, examples: int, seconds: float) -> dict[str, float | None]:
    if tokens is None or seconds <= 0:
        return {}
    return {"tokens_per_second": examples * tokens.length / seconds, "mfu": tokens.compute_mfu(examples / seconds)}


class _RoundFilter:
    """A selection of a site's rounds for trackers: as many as of its steps, and all that bring a change."""

    def __init__(self) -> None:
        self._last: object = None

    def get_scalars(self, entry: Mapping[str, Any]) -> dict[str, float | None]:
        """Return the figures to log for an `entry` of the membership log, which may be none."""
        if entry["kind"] != "round":
            return {}
        has_changed = self._last != (entry["members"], entry["contributors"])
        self._last = (entry["members"], entry["contributors"])
        if not (has_changed or "rounds" in entry or is_logged_step(entry["round"])):
            return {}
        return {"round": entry["round"], "members": len(entry["members"]), "contributors": len(entry["contributors"])}


def check_tensorboard() -> None:
    """Raise `UsageError` if the tensorboard package is not installed."""
    if importlib.util.find_spec("tensorboard") is None:
        raise UsageError(
            f"{flag('tensorboard')} requires the tensorboard package. Install it with: pip install tensorboard"
        )


class TensorBoardWriter(Callback):
    """A callback that writes the metrics of epochs and steps to TensorBoard event files in `folder`.

    A resumed run rebuilds the event files from the step log at `record`, which ends at the checkpoint, so no epoch is
    missing or duplicated. TensorBoard's step is the epoch within the task, from 1, or the number of updates with
    `eval_every` and for the metrics of steps. `rounds` has the entries of a site's membership log so far.
    """

    def __init__(
        self, folder: Path, record: Path, tokens: TokenRates | None = None, rounds: Sequence[Mapping[str, Any]] = ()
    ) -> None:
        self._folder, self._tokens = folder, tokens
        self._previous: tuple[str, float] = ("", 0.0)  # task name and elapsed seconds of the previous epoch
        self._epochs = 0
        try:
            delete_tree(folder, ignore_errors=True)
            make_folder(folder)
            self._writer = _writer(folder)
        except OSError as error:
            raise storage_error(folder, error) from error
        lines = [x for x in read_record(record, steps=True) if x["kind"] != "step" or is_logged_step(x["step"] + 1)]
        self._origin = time.time() - _total_seconds(lines)  # Backdate earlier epochs as if the run had never paused.
        self._elapsed = 0.0
        for line in lines:
            self._write_line(line)
        self._origin = 0.0
        self._rounds = _RoundFilter()
        for entry in rounds:
            self.log_round(entry)

    def log_round(self, entry: Mapping[str, Any]) -> None:
        """Write the round and the number of members in an `entry` of a site's membership log."""
        for name, value in self._rounds.get_scalars(entry).items():
            self._writer.add_scalar(f"{_SITES}/{name}", value, entry["step"], walltime=entry["time"])

    def on_step(self, task: str, step: Step) -> None:
        if is_logged_step(step.index + 1):
            self._write_line(make_step_line(task, step))

    def on_epoch(self, epoch: Epoch) -> None:
        self._write_line(make_epoch_line(epoch))

    def on_traffic(self, task: str, traffic: dict[str, Any]) -> None:
        self._write_line({"kind": "traffic", "task": task} | traffic)

    def on_train_end(self) -> None:
        self._writer.close()

    def _write_line(self, line: dict[str, Any]) -> None:
        if line["kind"] == "traffic":
            scalars = {"mean_staleness": line.get("mean_staleness"), "mean_waiting": line.get("waiting")}
        elif line["kind"] == "epoch":
            scalars = self._get_epoch_scalars(line)
        elif line["kind"] == "step":
            scalars = _get_step_scalars(line)
        else:
            return
        position = line["step"] + 1 if line["kind"] == "step" else self._epochs
        for name, value in scalars.items():
            if value is not None:
                tag = f"{make_task_tag(line['task'])}/{name}"
                walltime = self._origin + self._elapsed if self._origin else None
                self._writer.add_scalar(tag, value, position, walltime=walltime)
        if line["kind"] != "step":
            self._writer.flush()

    def _get_epoch_scalars(self, line: dict[str, Any]) -> dict[str, float | None]:
        task, previous_seconds = self._previous
        seconds = line["seconds"] - (previous_seconds if task == line["task"] else 0.0)
        self._previous, self._epochs = (line["task"], line["seconds"]), _get_position(line)
        self._elapsed += seconds
        scalars: dict[str, float | None] = line.get("metrics", {}) | {name: line.get(name) for name in LOGGED_KEYS}
        scalars |= _get_token_scalars(self._tokens, line["examples"], seconds)
        return scalars | {"samples_per_second": line["examples"] / seconds if seconds > 0 else None}


def _get_position(line: dict[str, Any]) -> int:
    """Return the x value of an epoch's `line` in charts: its epoch from 1, or its step if it is an evaluation."""
    return int(line["steps"] if "evaluation" in line else line["epoch"] + 1)


def _writer(folder: Path) -> "SummaryWriter":
    from torch.utils.tensorboard import SummaryWriter  # The import takes a second or two.

    return SummaryWriter(str(folder), flush_secs=10)


def make_task_tag(task: str) -> str:
    """Convert a task name to a valid TensorBoard tag, such as `layer_1_784-500` for 'layer 1 (784-500)'."""
    return re.sub(r"[^\w.-]+", "_", task).strip("_")


def _total_seconds(lines: Sequence[dict[str, Any]]) -> float:
    """Return the total training time in seconds, computed from the parsed `lines` of `steps.jsonl`."""
    last: dict[str, float] = {line["task"]: line["seconds"] for line in lines if line["kind"] == "epoch"}
    return sum(last.values())


class TimeLimit(Callback):
    """A callback that ends the current task if one more epoch would exceed the time limit `seconds`.

    If the limit passes within an epoch, the journal ends that epoch early and calls `expire`.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._has_expired = False

    def expire(self) -> None:
        """Record that the current epoch ends early, and with it the task."""
        self._has_expired = True

    def on_epoch(self, epoch: Epoch) -> bool:
        has_expired, self._has_expired = self._has_expired, False
        count = epoch.evaluation or epoch.number
        should_stop = has_expired or (not epoch.last and epoch.seconds * (count + 1) / count > self.seconds)
        if should_stop:
            position = f"step {epoch.steps:,}" if epoch.evaluation or has_expired else f"epoch {epoch.number}"
            notice(f"The time limit ended {epoch.task} after {position}.")
        return should_stop


def check_tracker(name: str) -> None:
    """Raise `UsageError` if the package of the experiment tracker `name` is not installed."""
    if importlib.util.find_spec(name) is None:
        raise UsageError(f"{flag('track', name)} requires the {name} package. Install it with: pip install {name}")


class Tracker(Callback):
    """A callback that logs options and metrics to Weights & Biases or MLflow.

    It logs to the tracker's active run, or starts a new run if there is none. The ID of that is stored in the run
    directory `folder`, so that a resumed run continues it.
    """

    def __init__(
        self, name: str, config: Config, tokens: TokenRates | None = None, folder: RunDirectory | None = None
    ) -> None:
        self._name, self._tokens = name, tokens
        self._seconds: float | None = 0.0  # training time at the previous epoch; None if that preceded a resume
        self._service: _Service | None = None
        self._failed = False
        self._outer_error = sys.exception()  # Training may have been started from an except block.
        self._rounds = _RoundFilter()
        with self._stop_on_error():
            self._service = self._open(folder.read_tracker_runs().get(name) if folder else None)
            if folder and (run_id := self._service.get_own_run()):
                folder.write_tracker_run(name, run_id)
            self._log_options(self._service, config)

    def _open(self, run_id: str | None) -> "_Service":
        """Connect to the tracker, and continue its run `run_id` unless that is None or is gone."""
        module = importlib.import_module(self._name)
        if run_id:
            try:
                return _SERVICES[self._name](module, run_id)
            except Exception as error:
                notice(f"{self._name} cannot continue its run {run_id} ({error}), so a new one begins there.")
        return _SERVICES[self._name](module, None)

    def log_round(self, entry: Mapping[str, Any]) -> None:
        """Log the round and the number of members in an `entry` of a site's membership log."""
        if scalars := self._rounds.get_scalars(entry):
            self._log(_SITES, scalars, entry["step"], "step")

    def _log_options(self, service: "_Service", config: Config) -> None:
        options = {option: config[option] for option in OPTION_DECLARATIONS if config[option] is not None}
        try:
            service.log_options(_avoid_conflicts(options, service.get_options()))
        except Exception as error:
            notice(f"{self._name} did not store the options ({error!r}). Epochs are still logged.")

    def on_task_begin(self, task: TaskInfo) -> None:
        self._seconds = None if task.completed_epochs or task.completed_steps else 0.0

    def on_step(self, task: str, step: Step) -> None:
        if is_logged_step(step.index + 1):
            self._log(task, _get_step_scalars(make_step_line(task, step)), step.index + 1, "step")

    def on_epoch(self, epoch: Epoch) -> None:
        line = make_epoch_line(epoch)
        scalars = line.get("metrics", {}) | {name: line.get(name) for name in (*LOGGED_KEYS, "seconds")}
        if self._seconds is not None:
            scalars |= _get_token_scalars(self._tokens, epoch.examples, epoch.seconds - self._seconds)
        self._seconds = epoch.seconds
        self._log(epoch.task, scalars, _get_position(line), "step" if epoch.evaluation else "epoch")

    def _log(self, task: str, scalars: Mapping[str, float | None], position: int, unit: str) -> None:
        tagged = {f"{make_task_tag(task)}/{name}": value for name, value in scalars.items() if value is not None}
        if self._service and not self._failed:
            with self._stop_on_error():
                self._service.log_metrics(tagged, position, unit)

    def on_train_end(self) -> None:
        """Close the Weights & Biases or MLflow run if this callback opened it.

        The run is marked as failed if training raised. This method is called in a `finally` block, so `sys.exception()`
        returns the training error.
        """
        error = sys.exception()
        service, self._service = self._service, None
        if service:
            with self._stop_on_error():
                service.close(None if error is self._outer_error else error)

    @contextmanager
    def _stop_on_error(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # A tracking server that is down must not end days of training.
            self._failed = True
            notice(f"Logging to {self._name} is disabled for this run after {type(error).__name__}: {error}")


def _avoid_conflicts(options: dict[str, Any], existing: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `options` to log to the experiment tracker, renaming any that clash with `existing` entries.

    Options that are already logged are omitted. A name that already has a different value gets the prefix `anabranch_`,
    with a number if that is taken too.
    """
    renamed = {}
    for name, value in options.items():
        numbered = (f"anabranch{number}_{name}" for number in itertools.count(2))
        keys = itertools.chain((name, f"anabranch_{name}"), numbered)
        key = next(key for key in keys if str(existing.get(key, value)) == str(value))  # MLflow stores strings.
        if key not in existing:
            renamed[key] = value
    return renamed


class _Service(Protocol):
    """The common interface for logging to a Weights & Biases or MLflow run."""

    def get_own_run(self) -> str | None:
        """Return the ID of the run, or None if the user has opened it."""

    def get_options(self) -> Mapping[str, Any]: ...

    def log_options(self, options: dict[str, Any]) -> None: ...

    def log_metrics(self, metrics: dict[str, float], position: int, unit: str) -> None: ...

    def close(self, error: BaseException | None) -> None: ...


class _Wandb:
    def __init__(self, wandb: Any, run_id: str | None) -> None:
        self._owns_run = wandb.run is None
        resumed = {"id": run_id, "resume": "allow"} if run_id else {}
        self._run = wandb.init(**resumed) if self._owns_run else wandb.run

    def get_own_run(self) -> str | None:
        return str(self._run.id) if self._owns_run else None

    def get_options(self) -> Mapping[str, Any]:
        return dict(self._run.config)

    def log_options(self, options: dict[str, Any]) -> None:
        self._run.config.update(options)

    def log_metrics(self, metrics: dict[str, float], position: int, unit: str) -> None:
        self._run.log(metrics | {unit: position})

    def close(self, error: BaseException | None) -> None:
        if self._owns_run:
            self._run.finish(exit_code=int(error is not None))


class _Mlflow:
    def __init__(self, mlflow: Any, run_id: str | None) -> None:
        self._mlflow = mlflow
        self._owns_run = mlflow.active_run() is None
        resumed = {"run_id": run_id} if run_id else {}
        self._run = mlflow.start_run(**resumed) if self._owns_run else mlflow.active_run()
        self._keys: dict[str, str] = {}

    def get_own_run(self) -> str | None:
        return str(self._run.info.run_id) if self._owns_run else None

    def get_options(self) -> Mapping[str, Any]:
        run = self._run
        with suppress(Exception):  # The active run is a snapshot from its start, so it is only the fallback.
            run = self._mlflow.get_run(run.info.run_id)
        return dict(run.data.params)

    def log_options(self, options: dict[str, Any]) -> None:
        self._mlflow.log_params(options)

    def log_metrics(self, metrics: dict[str, float], position: int, unit: str) -> None:
        self._mlflow.log_metrics({self._get_key(name): value for name, value in metrics.items()}, step=position)

    def close(self, error: BaseException | None) -> None:
        if self._owns_run:
            interrupted = isinstance(error, Interrupted | KeyboardInterrupt)
            self._mlflow.end_run("FINISHED" if error is None else "KILLED" if interrupted else "FAILED")

    def _get_key(self, name: str) -> str:
        """Convert `name` to a unique key that is valid in MLflow.

        MLflow requires a normalized relative path of at most 250 plain characters.
        """
        if name not in self._keys:
            parts = re.sub(r"[^\w\-. :/]", "_", name)[:240].split("/")
            key = "/".join(part if part.strip(".") else "_" for part in parts)
            while key in self._keys.values():
                key += "_"
            self._keys[name] = key
        return self._keys[name]


_SERVICES: dict[str, Callable[[Any, str | None], _Service]] = {"wandb": _Wandb, "mlflow": _Mlflow}
