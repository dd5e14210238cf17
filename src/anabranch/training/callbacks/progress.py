"""Progress displays: bars on a terminal, one changing line in a notebook, and plain lines elsewhere."""

import os
import time
from collections.abc import Iterable, Iterator, Sequence
from statistics import median
from typing import TypeVar

from rich.console import Console, RenderableType
from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeRemainingColumn
from rich.text import Text

from anabranch.strategies import Throughput
from anabranch.training.callbacks.base import Callback, Epoch, TaskInfo
from anabranch.types import Step
from anabranch.utils.formatting import counted
from anabranch.utils.launch import TERMINAL
from anabranch.utils.launch_info import on_terminal, started_ranks
from anabranch.utils.output import safe_stdout, say
from anabranch.utils.status import logger

LISTED = 8  # ranks with a line of their own: all, or the slowest
BAR = 30  # columns of the fastest rank's


def rank_lines(each: Sequence[Throughput]) -> list[str]:
    """Describe the ranks' throughput in at most 1 + `LISTED` lines of at most 79 columns.

    Rates are per second of working time, so that a slow rank stands out in synchronous training, too:

        4 ranks: fastest 3 (12,345/s), median 11,000/s, slowest 1 (4,321/s)
          rank    0  ━━━━━━━━━━━━━━━━━━━━━━━━━━━          11,000/s  waited  58%
    """
    working = [one for one in each if one.examples]
    if not working:
        return []
    ordered = sorted(working, key=lambda one: (-one.rate, one.rank))
    fastest, slowest = ordered[0], ordered[-1]
    middle = median(one.rate for one in ordered)
    lines = [
        f"  {len(ordered)} rank{'s' * (len(ordered) > 1)}: fastest {fastest.rank} ({fastest.rate:,.0f}/s), "
        f"median {middle:,.0f}/s, slowest {slowest.rank} ({slowest.rate:,.0f}/s)"
    ]
    shown = ordered if len(ordered) <= LISTED else ordered[-LISTED:]
    return lines + [_line(one, fastest.rate) for one in sorted(shown, key=lambda one: one.rank)]


def _line(one: Throughput, most: float) -> str:
    bar = "━" * max(round(BAR * one.rate / most), 1) if most else ""
    waited = "" if one.share is None else f"  waited {one.share:4.0%}"
    return f"    rank {one.rank:>4}  {bar:<{BAR}}  {one.rate:>10,.0f}/s{waited}"


PLAIN_SECONDS = 5.0  # least time between two plain lines
NOTEBOOK_SECONDS = 0.5  # least time for which a line of a notebook stays
FIRST_SECONDS = 2.0  # before the first, of work that may be short

T = TypeVar("T")


def with_progress(items: Iterable[T], total: int, what: str) -> Iterator[T]:
    """Pass on `items`, of which there are `total`, and say now and then how many are done and how long the rest takes.

    Nothing is said of what takes less than two seconds.
    """
    began = time.monotonic()
    due = began + FIRST_SECONDS
    for number, item in enumerate(items):
        if number and (now := time.monotonic()) >= due:
            left = (now - began) / number * (total - number)
            logger.info(f"{what}: {number:,} of {total:,}, {left:.0f} s left")
            due = now + PLAIN_SECONDS
        yield item


class Display(Callback):
    """A callback that shows progress and prints status lines. This base class shows nothing.

    Attributes:
        verbose: Whether to show each rank's throughput after an epoch.
    """

    verbose = False

    def say(self, text: str) -> None:
        """Print a status line."""

    def activate(self) -> "Display":
        """Return the display to use now that this rank leads the run."""
        return self

    def close(self) -> None:
        """Restore the terminal."""


class Standby(Display):
    """A display that shows nothing until its rank takes over from a failed leader."""

    def __init__(self) -> None:
        self._active: Display | None = None

    def activate(self) -> Display:
        self._active = self._active or make_display()
        return self._active

    def say(self, text: str) -> None:
        if self._active:
            self._active.say(text)

    def close(self) -> None:
        if self._active:
            self._active.close()


class Rate:
    """The examples per second of all ranks since `task` began or resumed."""

    def __init__(self, task: TaskInfo) -> None:
        self._began, self._examples = time.monotonic(), 0
        self._fraction = 1 - task.completed_steps / max(task.steps_per_epoch, 1)  # of the next epoch that remains

    def update(self, examples: int) -> float:
        """Add an epoch of `examples` and return the rate."""
        self._examples += round(self._fraction * examples)
        self._fraction = 1.0
        return self._examples / max(time.monotonic() - self._began, 1e-9)


class Plain(Display):
    """A display that prints a line per epoch, at most every few seconds, and one at the end of each task."""

    pause = PLAIN_SECONDS

    def __init__(self, console: Console) -> None:
        self._console = console

    def on_task_begin(self, task: TaskInfo) -> None:
        size = f"{counted(task.max_epochs, 'epoch')} of {counted(task.steps_per_epoch, 'step')}"
        done = f", {task.completed_epochs} done before" if task.completed_epochs else ""
        self.say(f"{task.name}: up to {size}{done}")
        self._task, self._began = task, time.monotonic()
        self._rate, self._next = Rate(task), time.monotonic() + self.pause

    def on_epoch(self, epoch: Epoch) -> None:
        rate = self._rate.update(epoch.examples)
        now = time.monotonic()
        if now < self._next and not epoch.last:
            return
        self._next = now + self.pause
        limit = self._task.max_epochs
        left = (now - self._began) / (epoch.number - self._task.completed_epochs) * (limit - epoch.number)
        ending = "done" if epoch.last else f"{left:.0f} s left"
        self._print_progress(
            f"{epoch.task}: epoch {epoch.number}/{limit}, {epoch.quantity} {epoch.error:.4g}, "
            f"{rate:,.0f} samples/s, {ending}"
        )
        for line in rank_lines(epoch.workers if self.verbose else ()):
            self.say(line)

    def say(self, text: str) -> None:
        say(self._console, text)
        self._console.file.flush()

    def _print_progress(self, text: str) -> None:
        self.say(text)


class Rewritten(Plain):
    """One line a task, written over and over: a notebook keeps all that is printed."""

    pause = NOTEBOOK_SECONDS
    _written = 0  # characters of the line that may be written over

    def say(self, text: str) -> None:
        """Print a line that stays."""
        self.close()
        super().say(text)

    def close(self) -> None:
        """Leave the line as it is."""
        if self._written:
            self._console.file.write("\n")
        self._written = 0

    def _print_progress(self, text: str) -> None:
        self._console.file.write(f"\r{text.ljust(self._written)}")
        self._console.file.flush()
        self._written = len(text)


class _WithRanks(Progress):
    """Bars with lines about the ranks below them."""

    ranks: Sequence[str] = ()

    def get_renderables(self) -> Iterator[RenderableType]:
        """What rich draws."""
        yield self.make_tasks_table(self.tasks)
        for line in self.ranks:
            yield Text(line, no_wrap=True, overflow="crop")


class Bars(Display):
    """A bar a task, with epochs, error, rate and time left."""

    def __init__(self, console: Console) -> None:
        columns = (
            SpinnerColumn(finished_text="✓"),
            TextColumn("{task.description}"),
            BarColumn(bar_width=None),
            TextColumn("{task.fields[epoch]}"),
            TextColumn("{task.fields[error]}"),
            TextColumn("{task.fields[rate]}"),
            TimeRemainingColumn(elapsed_when_finished=True),
        )
        self._progress = _WithRanks(*columns, console=console, expand=True)

    def on_task_begin(self, task: TaskInfo) -> None:
        self._progress.start()
        self._max_epochs, self._rate = task.max_epochs, Rate(task)
        self._bar = self._progress.add_task(
            task.name,
            total=task.max_epochs * task.steps_per_epoch,
            completed=task.completed_epochs * task.steps_per_epoch + task.completed_steps,
            epoch=f"epoch {task.completed_epochs}/{task.max_epochs}",
            error="",
            rate="",
        )

    def on_step(self, task: str, step: Step) -> None:
        self._progress.advance(self._bar)

    def on_epoch(self, epoch: Epoch) -> None:
        self._progress.ranks = rank_lines(epoch.workers if self.verbose else ())
        self._progress.update(
            self._bar,
            epoch=f"epoch {epoch.number}/{self._max_epochs}",
            error=f"{epoch.quantity.split()[-1]} {epoch.error:.4g}",  # 80 columns have room for one word
            rate=f"{self._rate.update(epoch.examples):,.0f}/s",
        )
        if epoch.last:  # convergence may come before the last epoch
            self._progress.update(self._bar, total=epoch.steps, completed=epoch.steps)

    def say(self, text: str) -> None:
        """Print a line above the bars."""
        say(self._progress.console, text)

    def close(self) -> None:
        """Stop drawing."""
        self._progress.stop()


def make_display() -> Display:
    """Bars where standard output is a terminal, a line that changes in a notebook, else plain lines.

    Under mpirun every rank sees a terminal of mpirun's making; there the launcher says whether a real one is behind it.
    """
    width = os.environ.get(TERMINAL)
    stream = safe_stdout()
    if width and width.isdigit():
        return Bars(Console(file=stream, force_terminal=True, width=int(width)))
    if Console().is_jupyter:
        return Rewritten(Console(file=stream, force_jupyter=False))
    console = Console(file=stream)
    return Bars(console) if on_terminal(stream) and not started_ranks() else Plain(console)
