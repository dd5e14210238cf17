"""What follows a run from epoch to epoch beside its record: Weights & Biases, MLflow, a time limit."""

import importlib
import importlib.util
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from anabranch.errors import UsageError, flag
from anabranch.notices import notice
from anabranch.options.config import TERMS, Config
from anabranch.records.eventfiles import FIGURES, task_tag
from anabranch.records.record import epoch_line
from anabranch.strategies import EpochReport, Throughput
from anabranch.types import Step

Log = Callable[[dict[str, float], int], None]
"""Takes the figures of an epoch, and its number."""


class _OfEpochs:
    """A `Record` of nothing else."""

    def step(self, task: str, step: Step) -> None:
        pass

    def traffic(self, task: str, traffic: dict[str, Any]) -> None:
        pass

    def flush(self) -> None:
        pass


class TimeLimit(_OfEpochs):
    """Ends each task with the last epoch that fits into so many `seconds`, or else with its first."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    def epoch(self, report: EpochReport, seconds: float, more: dict[str, Any], ranks: Sequence[Throughput]) -> bool:  # noqa: ARG002
        """See `Record`."""
        over = not report.last and seconds * (report.epoch + 2) / (report.epoch + 1) > self._seconds
        if over:
            notice(f"the time limit ends {report.task} after epoch {report.epoch + 1}.")
        return over


def check_tracker(name: str) -> None:
    """Refuse one that is not installed.

    Raises:
        UsageError: it is not.
    """
    if importlib.util.find_spec(name) is None:
        raise UsageError(f"{flag('track', name)} needs that package: pip install {name}")


class Tracker(_OfEpochs):
    """Logs to the run of wandb or mlflow that the program has opened, or else to a new one."""

    def __init__(self, name: str, config: Config) -> None:
        self._name, self._opened = name, ExitStack()
        self._log: Log | None = None
        options = {option: config[option] for option in TERMS if config[option] is not None}
        with self._harmless():
            self._log = {"wandb": _wandb, "mlflow": _mlflow}[name](importlib.import_module(name), options, self._opened)

    def epoch(self, report: EpochReport, seconds: float, more: dict[str, Any], ranks: Sequence[Throughput]) -> None:
        """See `Record`."""
        line = epoch_line(report, seconds, more, ranks)
        figures = line.get("metrics", {}) | {name: line.get(name) for name in (*FIGURES, "seconds")}
        named = {f"{task_tag(report.task)}/{name}": value for name, value in figures.items() if value is not None}
        if self._log:
            with self._harmless():
                self._log(named, report.epoch + 1)

    def flush(self) -> None:
        """End the run that was opened here."""
        with self._harmless():
            self._opened.close()

    @contextmanager
    def _harmless(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # a server that is down must not end days of training
            self._log = None
            notice(f"{self._name} gets nothing more of this run, for it raised {type(error).__name__}: {error}")


def _wandb(wandb: Any, options: dict[str, Any], opened: ExitStack) -> Log:
    run = wandb.run or opened.enter_context(wandb.init())
    run.config.update(options, allow_val_change=True)
    return lambda figures, epoch: run.log(figures | {"epoch": epoch})


def _mlflow(mlflow: Any, options: dict[str, Any], opened: ExitStack) -> Log:
    if mlflow.active_run() is None:
        opened.enter_context(mlflow.start_run())
    mlflow.log_params(options)
    return lambda figures, epoch: mlflow.log_metrics(figures, step=epoch)
