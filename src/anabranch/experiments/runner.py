"""Runs the cells of an experiment: several at a time, without those that were finished before, with the time left."""

import signal
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

from anabranch.errors import AnabranchError, Interrupted
from anabranch.experiments.cell import Cell, CellProcess, Outcome, conclude, finished, is_held, start
from anabranch.utils.cores import LoadWatch, disturbance
from anabranch.utils.files import make_folder
from anabranch.utils.formatting import counted
from anabranch.utils.output import say
from anabranch.utils.signals import StopFlag

NOTABLE_SECONDS = 5.0
DRIFT = 1.5  # a factor by which the time in all must change to be said again


class Course:
    """A bar where there is a terminal, a line for each cell elsewhere.

    Args:
        console: shows it.
        sample: so many cells must have ended before the time in all is said; None never says it.
    """

    def __init__(self, console: Console, sample: int | None = None) -> None:
        self._sample, self._promised, self._warm = sample, 0.0, False
        self._later, self._later_cost = 0, 0.0
        self._console = console
        columns = (TextColumn("cells"), BarColumn(), MofNCompleteColumn(), TextColumn("{task.fields[left]}"))
        self._bar = Progress(*columns, console=console, disable=not console.is_terminal)
        self._task = self._bar.add_task("cells", total=None, left="")
        self._began, self._done, self._all = time.monotonic(), 0.0, 0.0
        self._ended, self._count, self._before, self._disturbed = 0, 0, 0, False

    def expect(self, count: int, cost: float) -> None:
        """So many cells, of this cost together, will follow those that begin next."""
        self._later, self._later_cost = count, cost

    def begin(self, cells: Sequence[Cell], before: int) -> None:
        """`cells` are to be run, after any earlier ones; so many more were finished `before`."""
        if not self._ended:
            self._began = time.monotonic()
        self._all = self._done + sum(cell.cost for cell in cells) + self._later_cost
        self._before += before
        self._count = self._before + self._ended + len(cells) + self._later
        self._bar.start()
        self._bar.update(self._task, total=self._count, completed=self._before + self._ended)
        if before:
            self._say(f"{counted(before, 'cell')} finished before, {len(cells)} to run")

    def started(self) -> None:
        """A cell's process is there. The first has waited for imports, which says nothing of the pace."""
        if not self._warm:
            self._began, self._warm = time.monotonic(), True

    def waits(self, cell: Cell) -> None:
        """A cell cannot begin yet."""
        self._say(f"{cell.name}: another process is training there still; waiting until it has stopped …")

    def ended(self, cell: Cell, outcome: Outcome) -> None:
        """A cell has been finished."""
        self._done += cell.cost
        self._ended += 1
        spent, more = time.monotonic() - self._began, self._before + self._ended < self._count
        left = spent / self._done * (self._all - self._done)
        rest = f"about {in_words(left)} left" if more else "all done"
        self._bar.update(self._task, advance=1, left=rest)
        number = f"{self._before + self._ended}/{self._count}"
        if not self._disturbed and (disturbed := disturbance(outcome.others)):
            self._disturbed = True  # once is enough
            self._say(f"{cell.name}: {disturbed}")
        self._say(f"{number} {cell.name}{_figure(cell, outcome)}, {in_words(outcome.seconds)}; {rest}")
        known = self._sample is not None and self._ended >= self._sample
        if more and known and not self._promised / DRIFT <= spent + left <= self._promised * DRIFT:
            self._promised = spent + left
            self._say(f"at this pace, about {in_words(self._promised)} in all")

    def end(self) -> None:
        """Leave the terminal as it was."""
        self._bar.stop()

    def _say(self, text: str) -> None:
        say(self._bar.console, text)
        self._console.file.flush()


class Pace:
    """Tells the time in all of `count` runs in this process, by the mean of those that have ended."""

    def __init__(self, count: int, tell: Callable[[str], None]) -> None:
        self._left, self._tell = count, tell
        self._took: list[float] = []
        self._began = self._last = time.monotonic()

    def ended(self, *, whole: bool = True) -> None:
        """A run has ended; one that was resumed is not `whole`, and says nothing of the pace."""
        now = time.monotonic()
        self._left -= 1
        took, self._last = now - self._last, now
        if not whole:
            return
        self._took.append(took)
        total = now - self._began + self._left * sum(self._took) / len(self._took)
        if self._left and total >= NOTABLE_SECONDS:
            self._tell(f"{counted(self._left, 'run')} to go; at this pace, about {in_words(total)} in all")


def in_words(seconds: float) -> str:
    """For example '48 s', '12 min', '3 h 05 min'."""
    if seconds < 100:
        return f"{seconds:.0f} s"
    minutes = round(seconds / 60)
    return f"{minutes} min" if minutes < 100 else f"{minutes // 60} h {minutes % 60:02d} min"


def _figure(cell: Cell, outcome: Outcome) -> str:
    part = "validation" if "--validation-fraction" in cell.arguments else "test"
    rows = [outcome.summary, *outcome.rows]
    errors = [float(row["test_error"]) for row in rows if row.get("test_error") is not None]
    if not errors and (found := outcome.likelihood):
        return f": {part} log-likelihood {found['log_likelihood']:.2f}{'' if found['quotable'] else ' (in doubt)'}"
    return f": {part} error {100 * errors[-1]:.2f} %" if len(errors) == 1 else ""


PATIENCE_SECONDS = 120.0  # for a cell that was asked to stop, which ends at the end of an epoch
HASTE_SECONDS = 10.0  # for one that was asked twice
LOOK_SECONDS = 0.2


class Runner:
    """Runs cells in a folder.

    Args:
        folder: where each cell has its own.
        jobs: cells at the same time, each on one core.
        course: hears of every cell that has ended.
        flag: raised by signals.
        more: words for every command, as of `start`.
    """

    def __init__(self, folder: Path, jobs: int, course: Course, flag: StopFlag, more: Sequence[str] = ()) -> None:
        self._more = more
        self._folder, self._jobs, self._course, self._flag = folder, jobs, course, flag
        self._running: set[CellProcess] = set()
        self._lock, self._stopped = threading.Lock(), False

    def run(self, cells: Sequence[Cell]) -> dict[str, Outcome]:
        """All outcomes by the names of their cells.

        Raises:
            Interrupted: a signal came; what was finished is kept, and cells under way have their checkpoints.
            AnabranchError: a cell failed.
        """
        make_folder(self._folder)
        known = {cell.name: done for cell in cells if (done := finished(cell, self._folder))}
        open_cells = [cell for cell in cells if cell.name not in known]
        self._course.begin(open_cells, len(known))
        beside = [cell for cell in open_cells if not cell.alone]
        try:
            known |= self._together(beside, self._jobs)
            known |= self._together([cell for cell in open_cells if cell.alone], 1)
        except KeyboardInterrupt as error:  # a second Ctrl-C
            raise Interrupted(signal.SIGINT, "stopped") from error
        finally:
            self._end_all()
            self._course.end()
        return known

    def _together(self, cells: Sequence[Cell], jobs: int) -> dict[str, Outcome]:
        found: dict[str, Outcome] = {}
        # The costly first: the last ones then end together. One after another they keep their order.
        queue = sorted(cells, key=lambda cell: -cell.cost) if jobs > 1 else cells
        with ThreadPoolExecutor(jobs) as pool:
            waiting: dict[Future[Outcome], Cell] = {pool.submit(self._one, cell): cell for cell in queue}
            try:
                while waiting:
                    if self._flag.signal_number:
                        raise Interrupted(self._flag.signal_number, "stopped")
                    done, _ = wait(waiting, timeout=LOOK_SECONDS, return_when=FIRST_COMPLETED)
                    for future in done:
                        cell = waiting.pop(future)
                        found[cell.name] = self._result(future)
                        self._course.ended(cell, found[cell.name])
            except BaseException:
                for future in waiting:
                    future.cancel()
                self._end_all()
                raise
        return found

    def _result(self, future: Future[Outcome]) -> Outcome:
        """What a cell has found; if a signal came, its failure is nobody's fault.

        `timeout`, a scheduler or a container may send SIGTERM to all processes at once, and so end the one from which
        cells are forked: they then seem to have failed, and stop by themselves when this program is gone.
        """
        try:
            return future.result()
        except AnabranchError as error:
            if self._flag.signal_number:
                raise Interrupted(self._flag.signal_number, "stopped") from error
            raise

    def _one(self, cell: Cell) -> Outcome:
        self._wait_for_another(cell)
        began, watch = time.monotonic(), LoadWatch()
        with self._lock:
            if self._stopped:
                raise Interrupted(signal.SIGINT, f"{cell.name} was not begun")
            process = start(cell, self._folder, self._more)
            self._running.add(process)
            self._course.started()
        try:
            code = process.wait()
        finally:
            with self._lock:
                self._running.discard(process)
        others = watch.share() if cell.alone else 0.0
        return conclude(cell, self._folder, code, process.said(), time.monotonic() - began, others)

    def _wait_for_another(self, cell: Cell) -> None:
        """What an experiment that was killed has left behind stops at the end of its epoch."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        if is_held(cell, self._folder):
            self._course.waits(cell)
        while is_held(cell, self._folder) and not self._stopped and time.monotonic() < deadline:
            time.sleep(LOOK_SECONDS)

    def _end_all(self) -> None:
        with self._lock:
            self._stopped = True
            running = list(self._running)
        try:
            for process in running:
                process.terminate()
            _await(running, PATIENCE_SECONDS)
        except KeyboardInterrupt:  # a second Ctrl-C
            for process in running:
                process.hurry()
            _await(running, HASTE_SECONDS)
            raise


def _await(running: Sequence[CellProcess], seconds: float) -> None:
    """Kill what has not ended by then."""
    deadline = time.monotonic() + seconds
    for process in running:
        if not process.ended(max(deadline - time.monotonic(), 0.1)):
            process.kill()
