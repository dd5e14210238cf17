"""A cell of an experiment: one command of ours, with a folder of its own that says whether it was finished."""

import multiprocessing
import os
import runpy
import shlex
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from multiprocessing import forkserver
from multiprocessing.connection import Connection
from pathlib import Path
from types import ModuleType
from typing import Any, get_args

from anabranch.errors import AnabranchError, DivergedError, Interrupted, UsageError
from anabranch.experiments.failure import FAILURE_FILE, has_failed_with
from anabranch.experiments.report.wanted import PAGES
from anabranch.objectives import Precision
from anabranch.training.resume import load_run_config
from anabranch.training.run_directory import RunDirectory, SweepDirectory, read_json, unreadable_error
from anabranch.utils.files import make_folder, write_json

# A process for each cell, forked from one that has imported everything: it begins in milliseconds, not in seconds.


ONE_CORE = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
"""For each: matrix products of several processes would else fight for all cores."""

MODULE = "-m"
"""As the first of a cell's arguments: the second names a module that runs in place of `anabranch`."""

PRELOADED = "anabranch.cli.preloaded"
"""By its name, as `python -m anabranch` would be: an experiment is above the commands, and imports none."""

_context = multiprocessing.get_context("forkserver")
_starting = threading.Lock()


class CellProcess:
    """A command of ours in a process of its own, which does not outlive this one, and hears no Ctrl-C but through it.

    Args:
        arguments: of `anabranch`.
        said: the file for what it says on standard error; standard output is dropped.
        failure: the file in which it records the class of the error that ends it.
    """

    def __init__(self, arguments: Sequence[str], said: Path, failure: Path | None = None) -> None:
        _start_server()
        ours, self._alive = _context.Pipe(duplex=False)
        self._said, self._ended = said, threading.Event()
        environment = os.environ | ONE_CORE | {PAGES: "none", FAILURE_FILE: str(failure.absolute()) if failure else ""}
        given = (list(arguments), environment, Path.cwd(), said.absolute(), ours)
        self._process = _context.Process(target=_run, args=given, daemon=True)
        with _without_main():
            self._process.start()
        ours.close()

    @property
    def pid(self) -> int:
        """Of the process."""
        assert self._process.pid is not None  # it was started
        return self._process.pid

    def wait(self) -> int:
        """Its exit code, or minus the signal that ended it. For one thread alone, which is the first to know."""
        self._process.join()
        self._ended.set()
        self._alive.close()
        code = self._process.exitcode
        return 1 if code is None else code

    def ended(self, timeout: float) -> bool:
        """Whether `wait` has returned, or does so within `timeout` seconds."""
        return self._ended.wait(timeout)

    def said(self) -> str:
        """On standard error."""
        return self._said.read_text(encoding="utf-8", errors="replace") if self._said.exists() else ""

    def terminate(self) -> None:
        """Ask it to stop at the end of an epoch."""
        if not self.ended(0):
            self._process.terminate()

    def hurry(self) -> None:
        """Once it was asked to stop: not to wait for the end of an epoch, as a second Ctrl-C says."""
        if not self.ended(0):
            os.kill(self.pid, signal.SIGINT)

    def kill(self) -> None:
        """End it at once, without a word to what it has started."""
        if not self.ended(0):
            self._process.kill()


@contextmanager
def _without_main() -> Iterator[None]:
    """Hide the main module: multiprocessing would run a user's script again in each cell, which needs none of it."""
    with _starting:
        main, stand_in = sys.modules["__main__"], ModuleType("__main__")
        vars(stand_in).update(vars(main), __spec__=None, __file__=None)  # other threads still find its names
        sys.modules["__main__"] = stand_in
        try:
            yield
        finally:
            sys.modules["__main__"] = main


def _start_server() -> None:
    """The process to fork from: libraries take their number of threads from the environment when they are imported."""
    _context.set_forkserver_preload([PRELOADED])
    before = {name: os.environ.get(name) for name in ONE_CORE}
    os.environ.update(ONE_CORE)
    try:
        forkserver.ensure_running()
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def _run(arguments: list[str], environment: dict[str, str], here: Path, said: Path, parent: Connection) -> None:
    """In the new process."""
    os.setsid()  # the terminal's Ctrl-C must reach the experiment alone: a cell on MPI takes a second signal for haste
    os.chdir(here)
    os.environ.clear()
    os.environ.update(environment)
    null = os.open(os.devnull, os.O_RDWR)
    for target, source in ((0, null), (1, null), (2, os.open(said, os.O_CREAT | os.O_WRONLY | os.O_TRUNC, 0o666))):
        os.dup2(source, target)
    threading.Thread(target=_end_with, args=(parent,), daemon=True).start()
    sys.argv = arguments[1:] if arguments[0] == MODULE else ["anabranch", *arguments]
    runpy.run_module(sys.argv[0], run_name="__main__")


def _end_with(parent: Connection) -> None:
    """Stop this process, as SIGTERM does, when the one that asked for it is gone: its end of the pipe closes then."""
    try:
        parent.recv()
    except (EOFError, OSError):
        os.kill(os.getpid(), signal.SIGTERM)


RESULT = "result.json"
SAID = "said.txt"
SPENT = "spent.json"
FAILURE = "failure.txt"
_RERUN = "delete its folder to run that cell anew."


@dataclass(frozen=True)
class Cell:
    """A command, and what it is expected to cost.

    Attributes:
        name: of its folder; no two cells of a paper have one name.
        arguments: of `anabranch`, without `--out`.
        cost: in any unit that is the same for all cells of a paper; it makes the time that is left.
        alone: no other cell may run beside it, since its seconds are measured.
        may_diverge: whether that is a result, and no failure.
    """

    name: str
    arguments: tuple[str, ...]
    cost: float = 1.0
    alone: bool = False
    may_diverge: bool = False

    @property
    def command(self) -> str:
        """What a person would type."""
        return self.with_words(())

    def with_words(self, more: Sequence[str]) -> str:
        """The same with `more` words, for all that `start` takes them for."""
        if self.arguments[0] == MODULE:
            return shlex.join(["python", *self.arguments, "--out", self.name])
        return shlex.join(["anabranch", *self.arguments, *(() if self.arguments[0] == "split" else more)])


@dataclass(frozen=True)
class Outcome:
    """What a finished cell has found.

    Attributes:
        seconds: that it took this machine, in all its parts, if it was broken off.
        summary: of a run of `anabranch train`, as in its `summary.json`; empty for a simulation.
        rows: of `anabranch simulate`, as in `sweep.json`, or of `anabranch split`, by its ranks; empty for a run.
        epochs: by the number of workers of the run: the records of its epochs, of all tasks in order.
        diverged: whether it ended so; it has nothing else then.
        test_examples: that its errors are measured on, if that is known.
        others: part of the cores' time that other programs had, while a cell that is measured alone ran.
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
        """Of its only run, as `summary.json` has it; empty where none was found."""
        found = (self.rows[0] if len(self.rows) == 1 else self.summary).get("likelihood")
        return found if found and found["log_likelihood"] is not None else {}


def finished(cell: Cell, folder: Path) -> Outcome | None:
    """The outcome of `cell` if it was finished in `folder` before."""
    content = _result(cell, folder)
    if content is None:
        return None
    if content.pop("arguments") != list(cell.arguments):
        place = folder / cell.name
        raise UsageError(f"{place} holds another experiment's cell: give another --out, or delete that folder.")
    return Outcome(**content)


def dtype_begun(cell: Cell, folder: Path) -> Precision | None:
    """What the run of `cell` in `folder`, finished or not, trains in; None where none was begun.

    Raises:
        CheckpointError: its result cannot be read.
        UsageError: its options cannot be read.
    """
    content, run = _result(cell, folder), RunDirectory(folder / cell.name / "run")
    if content is not None:
        return next((dtype for dtype in get_args(Precision) if dtype in content["arguments"]), None)
    return load_run_config(run).training.precision if run.config.exists() else None


def start(cell: Cell, folder: Path, more: Sequence[str] = ()) -> CellProcess:
    """Begin `cell` in `folder`, or go on with it where it was broken off.

    `more` are words for a run that do not change what it finds: where its data are now, or under which rules it began.
    """
    place = folder / cell.name
    make_folder(place)
    (place / FAILURE).unlink(missing_ok=True)  # of an earlier attempt
    run = RunDirectory(place / "run")
    resumes = cell.arguments[0] == "train" and run.config.exists()
    # Resumed with all its options, so that a run with others is refused.
    more = () if cell.arguments[0] in ("split", MODULE) else more  # which read no data
    arguments = [*cell.arguments, *more, "--resume" if resumes else "--out", str(run.path)]
    return CellProcess(arguments, place / SAID, place / FAILURE)


def is_held(cell: Cell, folder: Path) -> bool:
    """Return whether another process is training in a run of `cell`."""
    path = folder / cell.name / "run"
    return any(run.is_locked() for run in (RunDirectory(path), *SweepDirectory(path).find_runs()))


def conclude(cell: Cell, folder: Path, code: int, said: str, seconds: float, others: float = 0.0) -> Outcome:
    """Read what an ended `cell` has found, and keep it.

    Raises:
        Interrupted: a signal had stopped it.
        AnabranchError: it failed.
    """
    place = folder / cell.name
    seconds += _spent(place)
    try:
        _check_ended(cell, code, said, diverged=has_failed_with(place / FAILURE, DivergedError))
    except AnabranchError:
        write_json(place / SPENT, seconds)
        raise
    diverged = code != 0
    outcome = (
        Outcome(seconds, diverged=True) if diverged else replace(_read_outcome(place / "run", seconds), others=others)
    )
    write_json(place / RESULT, {"arguments": list(cell.arguments), **vars(outcome)})
    (place / SPENT).unlink(missing_ok=True)
    return outcome


def _check_ended(cell: Cell, code: int, said: str, *, diverged: bool) -> None:
    number = code - 128 if code > 128 else -code
    if number in (signal.SIGINT, signal.SIGTERM):
        raise Interrupted(number, f"{cell.name} was stopped")
    if number == signal.SIGKILL:
        raise AnabranchError(f"{cell.name} was killed (for want of memory?): start again, with fewer --jobs.")
    if code and not (diverged and cell.may_diverge):
        last = (said.strip().splitlines() or ["no message"])[-1].removeprefix("anabranch: ")
        raise AnabranchError(f"{cell.name} failed with exit code {code} ({last}): its command was {cell.command}")


def _spent(place: Path) -> float:
    """Return the seconds of a cell's earlier, interrupted attempts."""
    return float(read_json(place / SPENT, _RERUN) or 0.0)


def _result(cell: Cell, folder: Path) -> dict[str, Any] | None:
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
    return next((note.sketch.test_examples for run in runs if (note := run.read_data_note())), None)
