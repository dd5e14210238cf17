"""What a person sees while an experiment goes: its cells, the last one's figure, and the time left."""

import time
from collections.abc import Callable, Sequence

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

from anabranch.experiments.cell import Cell, Outcome
from anabranch.utils.formatting import counted
from anabranch.utils.others import disturbance
from anabranch.utils.output import say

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
