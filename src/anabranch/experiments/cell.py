"""The runs ("cells") of an experiment. Each is one `anabranch` command in a subprocess, with results on disk.

Each cell has a directory of its own, so an interrupted experiment can skip its finished cells.
"""

import signal
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, get_args

from anabranch.errors import AnabranchError, DivergedError, Interrupted, UsageError
from anabranch.experiments.failure import has_failed_with
from anabranch.experiments.process import MODULE, CellProcess
from anabranch.migrations.options import upgrade_arguments
from anabranch.objectives import Precision
from anabranch.training.resume import load_run_config
from anabranch.training.run_directory import RunDirectory, SweepDirectory, read_json, unreadable_error
from anabranch.utils.files import make_folder, write_json
from anabranch.utils.platforms import SIGKILL, delete_file, quote_argument

RESULT = "result.json"
STDERR_FILE = "said.txt"
ELAPSED_FILE = "spent.json"
FAILURE = "failure.txt"
_RERUN = "Delete the directory of that run to repeat it."


@dataclass(frozen=True)
class Cell:
    """One run of an experiment (a "cell"): an `anabranch` command line and its expected relative duration.

    Attributes:
        name: Name of the cell's directory. It is unique within an experiment.
        arguments: Command-line arguments of `anabranch`, without `--out`.
        cost: Relative duration, in a unit shared by all cells of the experiment. Used to estimate the remaining time.
        exclusive: Whether the cell must run with no other cell in parallel, because its wall time is measured.
        may_diverge: Whether divergence counts as a result instead of a failure.
    """

    name: str
    arguments: tuple[str, ...]
    cost: float = 1.0
    exclusive: bool = False
    may_diverge: bool = False

    @property
    def command(self) -> str:
        """Shell command that starts this experiment run."""
        return self.format_command(())

    def format_command(self, extra_arguments: Sequence[str]) -> str:
        """Return the shell command that starts this experiment run.

        `extra_arguments` are appended, except to `anabranch split` commands and Python module runs.
        """
        if self.arguments[0] == MODULE:
            return " ".join(map(quote_argument, ["python", *self.arguments, "--out", self.name]))
        words = ["anabranch", *self.arguments, *(() if self.arguments[0] == "split" else extra_arguments)]
        return " ".join(map(quote_argument, words))


@dataclass(frozen=True)
class Outcome:
    """Results of one finished experiment run. The fields are stored in `result.json`.

    Attributes:
        seconds: Wall time of the run, including earlier interrupted attempts.
        summary: Contents of `summary.json` for `anabranch train`. Empty for a simulation.
        rows: Rows of `sweep.json` for `anabranch simulate`, or one row per rank count for `anabranch split`.
            Empty for `anabranch train`.
        epochs: Epoch records of all training phases in order, keyed by the number of workers.
        diverged: Whether training diverged. A diverged run has no other results.
        test_examples: Size of the test set, if known.
        others: Fraction of CPU time that other programs used while an exclusive cell ran.
    """

    seconds: float
    summary: dict[str, Any] = field(default_factory=dict)
    rows: list[dict[str, Any]] = field(default_factory=list)
    epochs: dict[str, list[dict[str, Any]]] = field(default_factory=dict)
    diverged: bool = False
    test_examples: int | None = None
    others: float = 0.0

    @property
    def likelihood(self) -> dict[str, Any]:
        """Log-likelihood estimate of the run as stored in `summary.json`, or an empty dict if there is none."""
        estimate = (self.rows[0] if len(self.rows) == 1 else self.summary).get("likelihood")
        return estimate if estimate and estimate["log_likelihood"] is not None else {}


def load_outcome(cell: Cell, folder: Path) -> Outcome | None:
    """Load the stored results of the experiment run `cell` from `folder`, or return None if it has not finished."""
    content = _read_result(cell, folder)
    if content is None:
        return None
    if upgrade_arguments(content.pop("arguments")) != upgrade_arguments(cell.arguments):
        cell_directory = folder / cell.name
        raise UsageError(
            f"{cell_directory} holds a run of a different experiment. Use another --out, or delete that directory."
        )
    return Outcome(**content)


def read_cell_dtype(cell: Cell, folder: Path) -> Precision | None:
    """Return the dtype of the experiment run `cell` stored in `folder`, or None if the run has not been started."""
    content, run = _read_result(cell, folder), RunDirectory(folder / cell.name / "run")
    if content is not None:
        return next((dtype for dtype in get_args(Precision) if dtype in content["arguments"]), None)
    return load_run_config(run).training.precision if run.config.exists() else None


def start_cell(cell: Cell, folder: Path, extra_arguments: Sequence[str] = ()) -> CellProcess:
    """Start the experiment run `cell` in a subprocess, or resume it from `folder` if it was interrupted.

    `extra_arguments` are not part of the cell's stored identity. Examples are the current location of the data and
    the set of defaults with which the run began.
    """
    cell_directory = folder / cell.name
    make_folder(cell_directory)
    delete_file(cell_directory / FAILURE, missing_ok=True)  # An earlier attempt may have left this file.
    run = RunDirectory(cell_directory / "run")
    resumes = cell.arguments[0] == "train" and run.config.exists()
    # All options are passed on resume too, so that a stored run with different options is rejected.
    extra_arguments = () if cell.arguments[0] in ("split", MODULE) else extra_arguments  # These commands read no data.
    arguments = [*cell.arguments, *extra_arguments, "--resume" if resumes else "--out", str(run.path)]
    return CellProcess(arguments, cell_directory / STDERR_FILE, cell_directory / FAILURE)


def is_cell_locked(cell: Cell, folder: Path) -> bool:
    """Return whether another process is currently training in the directory of the experiment run `cell`."""
    path = folder / cell.name / "run"
    return any(run.is_locked() for run in (RunDirectory(path), *SweepDirectory(path).find_runs()))


def finalize_cell(
    cell: Cell, folder: Path, exit_code: int, stderr: str, seconds: float, others: float = 0.0
) -> Outcome:
    """Collect the results of an experiment run after its process exits, and save them to `result.json`.

    A cell that was stopped by a signal raises `Interrupted`, and a failed cell raises `AnabranchError`.
    """
    cell_directory = folder / cell.name
    seconds += _read_previous_seconds(cell_directory)
    try:
        _check_exit_code(cell, exit_code, stderr, diverged=has_failed_with(cell_directory / FAILURE, DivergedError))
    except AnabranchError:
        write_json(cell_directory / ELAPSED_FILE, seconds)
        raise
    diverged = exit_code != 0
    outcome = (
        Outcome(seconds, diverged=True)
        if diverged
        else replace(_read_outcome(cell_directory / "run", seconds), others=others)
    )
    save_outcome(cell, folder, outcome)
    delete_file(cell_directory / ELAPSED_FILE, missing_ok=True)
    return outcome


def save_outcome(cell: Cell, folder: Path, outcome: Outcome) -> None:
    """Store the results of the experiment run `cell` in `folder`, which marks the run as finished."""
    make_folder(folder / cell.name)
    write_json(folder / cell.name / RESULT, {"arguments": list(cell.arguments), **vars(outcome)})


def _check_exit_code(cell: Cell, exit_code: int, stderr: str, *, diverged: bool) -> None:
    signal_number = exit_code - 128 if exit_code > 128 else -exit_code
    if signal_number in (signal.SIGINT, signal.SIGTERM):
        raise Interrupted(signal_number, f"Run {cell.name} was interrupted.")
    if signal_number == SIGKILL:
        raise AnabranchError(
            f"Run {cell.name} was killed, possibly because memory ran out. Run the command again with fewer --jobs."
        )
    if exit_code and not (diverged and cell.may_diverge):
        last_line = (stderr.strip().splitlines() or ["no message"])[-1].removeprefix("anabranch: ")
        raise AnabranchError(
            f"Run {cell.name} failed with exit code {exit_code} ({last_line}). Its command was: {cell.command}"
        )


def _read_previous_seconds(cell_directory: Path) -> float:
    """Return the seconds already spent on earlier, interrupted attempts at this experiment run."""
    return float(read_json(cell_directory / ELAPSED_FILE, _RERUN) or 0.0)


def _read_result(cell: Cell, folder: Path) -> dict[str, Any] | None:
    content: dict[str, Any] | None = read_json(folder / cell.name / RESULT, _RERUN, keys=("arguments",))
    return content


def _read_outcome(path: Path, seconds: float) -> Outcome:
    """Read the results that `train`, `split` or `simulate` has written to `path`."""
    run = RunDirectory(path)
    if (summary := read_json(run.summary, _RERUN)) is not None:
        epochs = {str(summary["workers"]): run.read_epochs()}
        return Outcome(seconds, summary=summary, epochs=epochs, test_examples=_count_test_examples([run]))
    if (shares := read_json(path / "shares.json", _RERUN)) is not None:
        return Outcome(seconds, rows=shares["ranks"])
    sweep = SweepDirectory(path)
    if (rows := read_json(sweep.results, _RERUN)) is None:
        raise unreadable_error(sweep.results, _RERUN)
    runs = sweep.find_runs()
    epochs = {run.path.name.removeprefix("workers-"): run.read_epochs() for run in runs}
    return Outcome(seconds, rows=rows, epochs=epochs, test_examples=_count_test_examples(runs))


def _count_test_examples(runs: Sequence[RunDirectory]) -> int | None:
    return next((note.fingerprint.test_examples for run in runs if (note := run.read_data_record())), None)
