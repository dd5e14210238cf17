"""Training progress displays: progress bars for terminals, a live line for notebooks, and plain text for logs."""

import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from statistics import median

from rich.console import Console, RenderableType
from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeRemainingColumn
from rich.text import Text

from anabranch.strategies import Throughput
from anabranch.strategies.runtime.shard import StepMap
from anabranch.training.callbacks.base import Callback, Epoch, TaskInfo, TokenRates
from anabranch.types import Step
from anabranch.utils.formatting import COLUMNS, format_count, format_long_duration, format_throughput
from anabranch.utils.launch_info import TERMINAL, count_mpi_ranks, is_user_terminal
from anabranch.utils.output import print_plain, safe_stdout
from anabranch.utils.status import logger

MAX_LISTED_RANKS = 8  # With more ranks than this, only the slowest are listed.
BAR_WIDTH = 30  # width in columns of the fastest rank's bar


def format_rank_lines(throughputs: Sequence[Throughput]) -> list[str]:
    """Format the ranks' throughputs as a summary line followed by a text bar chart.

    The chart shows at most `MAX_LISTED_RANKS` ranks and is at most 79 columns wide.

    Rates are per second of working time, so that a slow rank stands out in synchronous training, too:

        4 ranks: fastest 3 (12,345/s), median 11,000/s, slowest 1 (4,321/s)
          rank    0  ━━━━━━━━━━━━━━━━━━━━━━━━━━━          11,000/s  waited  58%
    """
    working = [entry for entry in throughputs if entry.examples]
    if not working:
        return []
    ordered = sorted(working, key=lambda entry: (-entry.rate, entry.rank))
    fastest, slowest = ordered[0], ordered[-1]
    median_rate = median(entry.rate for entry in ordered)
    lines = [
        f"  {format_count(len(ordered), 'rank')}: fastest {fastest.rank} ({format_throughput(fastest.rate)}/s), "
        f"median {format_throughput(median_rate)}/s, slowest {slowest.rank} ({format_throughput(slowest.rate)}/s)"
    ]
    shown = ordered if len(ordered) <= MAX_LISTED_RANKS else ordered[-MAX_LISTED_RANKS:]
    return lines + [_format_rank_line(entry, fastest.rate) for entry in sorted(shown, key=lambda entry: entry.rank)]


def _format_rank_line(throughput: Throughput, max_rate: float) -> str:
    bar = "━" * max(round(BAR_WIDTH * throughput.rate / max_rate), 1) if max_rate else ""
    waited = "" if throughput.waiting_fraction is None else f"  waited {throughput.waiting_fraction:4.0%}"
    return f"    rank {throughput.rank:>4}  {bar:<{BAR_WIDTH}}  {throughput.rate:>10,.0f}/s{waited}"


PLAIN_SECONDS = 5.0  # minimum time between two plain progress lines
NOTEBOOK_SECONDS = 0.5  # minimum time between two updates of the progress line in a notebook
FIRST_SECONDS = 2.0  # delay before the first line, so that short jobs print nothing
_SHORT_SPLITS = {"test": "test", "validation": "val"}


def log_progress[T](
    items: Iterable[T], total: int, description: str, size: Callable[[T], int] = lambda _: 1
) -> Iterator[T]:
    """Yield `items`, and periodically log how many of `total` are done and the estimated time remaining.

    Each item counts as `size(item)`. Nothing is logged during the first two seconds.
    """
    began, done = time.monotonic(), 0
    due = began + FIRST_SECONDS
    for item in items:
        if 0 < done < total and (now := time.monotonic()) >= due:
            left = (now - began) / done * (total - done)
            logger.info(f"{description}: {done:,} of {total:,}, {_format_time_left(left)}")
            due = now + PLAIN_SECONDS
        done += size(item)
        yield item


class Display(Callback):
    """A callback that shows progress and prints status lines. This base class shows nothing.

    Attributes:
        verbose: Whether to show each rank's throughput after an epoch.
        split: Name of the data split on which an epoch's test scores are measured.
        tokens: If it is set, speeds are shown in tokens, and also between the ends of epochs.
        is_site: Whether the run is a site. The steps that it skips take no time, unlike those of a sampled client.
    """

    verbose = False
    split = "test"
    tokens: TokenRates | None = None
    is_site = False
    _has_waited = False

    def _format_speeds(self, examples_per_second: float) -> tuple[str, str]:
        """Return a speed with the long and with the short form of its unit."""
        rate = examples_per_second * (self.tokens.length if self.tokens else 1)
        speed = format_throughput(rate)
        if not self.tokens:
            return f"{speed} samples/s", f"{speed}/s"
        short = f"{rate / 1e6:.3g}M" if rate >= 999_500 else f"{rate / 1e3:.3g}k" if rate >= 1e4 else speed
        return f"{speed} tokens/s", f"{short} tok/s"

    def print_status(self, text: str) -> None:
        """Print a status line."""

    def exclude_wait(self) -> None:
        """Leave the current step, which waits for a missing site, out of the speed and the time left."""
        self._has_waited = True

    def _take_wait(self, skipped_steps: int) -> bool:
        """Return whether the step that has just ended waited for other sites, or caught up with them."""
        has_waited = self._has_waited or (self.is_site and skipped_steps > 0)
        self._has_waited = False
        return has_waited

    def activate(self) -> "Display":
        """Return the progress display to use when this rank replaces a failed rank 0."""
        return self

    def close(self) -> None:
        """Restore the terminal."""


class StandbyDisplay(Display):
    """A display for ranks other than 0, which stays silent unless its rank takes over from a failed rank 0."""

    def __init__(self) -> None:
        self._active: Display | None = None

    def activate(self) -> Display:
        self._active = self._active or make_display()
        return self._active

    def print_status(self, text: str) -> None:
        if self._active:
            self._active.print_status(text)

    def close(self) -> None:
        if self._active:
            self._active.close()


class RateMeter:
    """A meter of training throughput in examples per second, summed over all ranks.

    It measures from the time at which `task` began or resumed. A step that has waited for other sites counts with the
    mean time of the other steps.
    """

    def __init__(self, task: TaskInfo) -> None:
        self._began, self._examples = time.monotonic(), 0
        # A task that resumes mid-epoch processes only this fraction of its first epoch.
        self._fraction = 1 - task.completed_steps / max(task.steps_per_epoch, 1)
        self._own_examples = 0
        self._step_began = self._began
        self._steps = 0
        self._waits = 0
        self._waited_seconds = 0.0

    def end_step(self, *, has_waited: bool) -> None:
        """Note the end of a step, and whether it has waited for other sites."""
        now = time.monotonic()
        self._steps += 1
        if has_waited:
            self._waits += 1
            self._waited_seconds += now - self._step_began
        self._step_began = now

    def _measure_seconds(self) -> float:
        seconds = time.monotonic() - self._began
        if timed_steps := self._steps - self._waits:
            seconds = (seconds - self._waited_seconds) * self._steps / timed_steps
        return max(seconds, 1e-9)

    def update_step(self, step: Step, workers: int) -> float:
        """Count a step of this rank, and return the mean examples per second if all `workers` take the same steps."""
        self._own_examples += step.examples
        return workers * self._own_examples / self._measure_seconds()

    def update(self, examples: int, *, whole: bool = False) -> float:
        """Count an epoch of `examples` examples, and return the mean examples per second so far.

        With `whole`, all of them count even if the task resumed in mid-epoch.
        """
        self._examples += examples if whole else round(self._fraction * examples)
        self._fraction = 1.0
        return self._examples / self._measure_seconds()


def _count_completed_steps(task: TaskInfo) -> int:
    steps = StepMap(task.steps_per_epoch, task.step_offset).count_steps(task.completed_epochs, task.completed_steps)
    return min(steps, task.max_steps or sys.maxsize)


def _format_time_left(seconds: float) -> str:
    return f"{seconds:.0f} s left" if seconds < 600 else f"{format_long_duration(seconds)} left"


def _count_all_steps(task: TaskInfo) -> int:
    return task.max_steps or StepMap(task.steps_per_epoch, task.step_offset).count_steps(task.max_epochs)


def _format_position(task: TaskInfo, epochs: int, steps: int) -> str:
    return f"step {steps:,}/{task.max_steps:,}" if task.max_steps else f"epoch {epochs}/{task.max_epochs}"


def _format_scores(epoch: Epoch) -> list[tuple[str, str]]:
    """Return the name and formatted value of each test score that `epoch` has: the main one, and then the metrics."""
    if epoch.test_error is not None:
        scores = [("error", f"{epoch.test_error:.2%}")]
    else:
        measured = {"loss": epoch.test_loss, "log-likelihood": epoch.log_likelihood}
        scores = [(name, f"{value:.4g}") for name, value in measured.items() if value is not None]
    return scores + [(name, f"{value:.4g}") for name, value in epoch.metrics.items() if value is not None]


class PlainDisplay(Display):
    """A plain-text progress display that prints one line per epoch.

    It prints at most one line every few seconds, and always one at the end of each task.
    """

    pause = PLAIN_SECONDS

    def __init__(self, console: Console) -> None:
        self._console = console

    def on_task_begin(self, task: TaskInfo) -> None:
        size = f"{format_count(task.max_epochs, 'epoch')} of {format_count(task.steps_per_epoch, 'step')}"
        done = f", resuming after epoch {task.completed_epochs}" if task.completed_epochs else ""
        if task.max_steps:
            size = f"{format_count(task.max_steps, 'step')} ({task.steps_per_epoch:,} per epoch)"
            done = f", resuming after step {steps:,}" if (steps := _count_completed_steps(task)) else ""
        self.print_status(f"{task.name}: up to {size}{done}")
        self._task, self._began = task, time.monotonic()
        self._first_step = self._steps = _count_completed_steps(task)
        self._rate, self._next = RateMeter(task), time.monotonic() + self.pause
        # An epoch of a language model may take days. Its line says more than a step's, so it has the priority.
        self._next_step, self._has_step_lines = self._next + self.pause, False
        self._has_waited = self.is_site  # Its first step waits until the other sites have started.

    def on_step(self, task: str, step: Step) -> None:
        has_waited = self._take_wait(step.index - self._steps)
        self._rate.end_step(has_waited=has_waited)
        if has_waited:
            self._first_step = step.index + 1
            self._began = time.monotonic()
            self._next = self._next_step = self._began + self.pause  # The new estimate needs some steps first.
        self._steps = step.index + 1
        if not (self.tokens and self.tokens.workers):
            return
        rate, now = self._rate.update_step(step, self.tokens.workers), time.monotonic()
        if now < self._next_step:
            return
        self._next_step, self._has_step_lines = now + self.pause, True
        done, limit = step.index + 1, _count_all_steps(self._task)
        left = (now - self._began) / max(1, done - self._first_step) * (limit - done)
        status = f"{task}: step {done:,}/{limit:,}, loss {step.loss:.4g}"
        lines = [f"{status}, {speed}, {_format_time_left(left)}" for speed in self._format_speeds(rate)]
        self._print_progress(next((line for line in lines if len(line) <= COLUMNS), status))

    def on_epoch(self, epoch: Epoch) -> None:
        rate = self._rate.update(epoch.examples, whole=bool(epoch.evaluation))
        now = time.monotonic()
        if now < self._next and not epoch.last:
            return
        self._next, self._next_step = now + self.pause, now + 2 * self.pause
        task = self._task
        start, position, limit = (
            (self._first_step, epoch.steps, task.max_steps)
            if task.max_steps
            else (
                max(task.completed_epochs, self._first_step // max(1, task.steps_per_epoch)),
                epoch.number,
                task.max_epochs,
            )
        )
        left = (now - self._began) / max(1, position - start) * (limit - position)
        ending = "done" if epoch.last else _format_time_left(left)
        # Among the losses of single steps, an unmarked mean would look like a spike.
        quantity = f"mean {epoch.quantity}" if self._has_step_lines else epoch.quantity
        status = f"{epoch.task}: {_format_position(task, epoch.number, epoch.steps)}, {quantity} {epoch.error:.4g}"
        scores = [f"{name} {value}" for name, value in _format_scores(epoch)]
        if scores:
            status += f", {self.split} {scores.pop(0)}"
        # If the line would wrap, shorten or omit the throughput, then omit metrics, and then the time left.
        long, short = self._format_speeds(rate)
        lines = [
            ", ".join([status, *scores[:count], *throughput, ending])
            for count in range(len(scores), -1, -1)
            for throughput in ([long], [short], [])
        ] + [status]
        self._print_progress(next((line for line in lines if len(line) <= COLUMNS), lines[-1]))
        for line in format_rank_lines(epoch.workers if self.verbose else ()):
            self.print_status(line)

    def print_status(self, text: str) -> None:
        print_plain(self._console, text)
        self._console.file.flush()

    def _print_progress(self, text: str) -> None:
        self.print_status(text)


class NotebookDisplay(PlainDisplay):
    """A progress display for notebooks that updates one line in place.

    Each training task gets a single line, because notebooks keep all printed output.
    """

    pause = NOTEBOOK_SECONDS
    _written = 0  # length of the progress line that the next one overwrites

    def print_status(self, text: str) -> None:
        """Print a status line that is not overwritten."""
        self.close()
        super().print_status(text)

    def close(self) -> None:
        """End the current progress line, so that it is no longer overwritten."""
        if self._written:
            self._console.file.write("\n")
        self._written = 0

    def _print_progress(self, text: str) -> None:
        self._console.file.write(f"\r{text.ljust(self._written)}")
        self._console.file.flush()
        self._written = len(text)


class _ProgressWithRanks(Progress):
    """Progress bars with the per-rank throughput lines below them."""

    ranks: Sequence[str] = ()

    def get_renderables(self) -> Iterator[RenderableType]:
        """Yield the table of bars and then the per-rank lines, for rich to draw."""
        yield self.make_tasks_table(self.tasks)
        for line in self.ranks:
            yield Text(line, no_wrap=True, overflow="crop")


class BarDisplay(Display):
    """A terminal display with one progress bar per task, showing the epoch, scores, throughput and time left."""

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
        self._progress = _ProgressWithRanks(*columns, console=console, expand=True)

    def on_task_begin(self, task: TaskInfo) -> None:
        self._progress.start()
        self._task, self._rate, self._score = task, RateMeter(task), ""
        self._last_step = _count_completed_steps(task) - 1
        self._has_waited = self.is_site
        self._bar = self._progress.add_task(
            task.name,
            total=_count_all_steps(task),
            completed=_count_completed_steps(task),
            epoch=_format_position(task, task.completed_epochs, _count_completed_steps(task)),
            error="",
            rate="",
        )

    def on_step(self, task: str, step: Step) -> None:
        skipped_steps = step.index - self._last_step - 1
        self._rate.end_step(has_waited=self._take_wait(skipped_steps))
        if self.is_site and skipped_steps > 0:
            self._progress.reset(self._bar, completed=step.index + 1)
        else:
            self._progress.advance(self._bar, max(1, step.index - self._last_step))
        self._last_step = step.index
        if self.tokens and self.tokens.workers:
            self._progress.update(
                self._bar,
                epoch=_format_position(self._task, step.epoch, step.index + 1),
                error=f"loss {step.loss:.4g}{self._score}",
                rate=self._format_speeds(self._rate.update_step(step, self.tokens.workers))[1],
            )

    def on_epoch(self, epoch: Epoch) -> None:
        self._progress.ranks = format_rank_lines(epoch.workers if self.verbose else ())
        # In 80 columns, each value has room for only one short word.
        self._score = "".join(f" {_SHORT_SPLITS[self.split]} {value}" for _, value in _format_scores(epoch)[:1])
        self._progress.update(
            self._bar,
            epoch=_format_position(self._task, epoch.number, epoch.steps),
            error=f"{epoch.quantity.split()[-1]} {epoch.error:.4g}{self._score}",
            rate=self._format_speeds(self._rate.update(epoch.examples, whole=bool(epoch.evaluation)))[1],
        )
        if epoch.last:  # The task may converge before its maximum number of epochs.
            self._progress.update(self._bar, total=epoch.steps, completed=epoch.steps)

    def print_status(self, text: str) -> None:
        """Print a line above the bars."""
        print_plain(self._progress.console, text)

    def close(self) -> None:
        """Stop drawing the bars and restore the terminal."""
        self._progress.stop()


def make_display() -> Display:
    """Return the progress display that suits stdout: bars on a terminal, one line in a notebook, else plain lines.

    Under mpirun every rank sees a pseudo-terminal, so the launcher reports whether the user has a real one.
    """
    width = os.environ.get(TERMINAL)
    stream = safe_stdout()
    if width and width.isdigit():
        return BarDisplay(Console(file=stream, force_terminal=True, width=int(width)))
    if Console().is_jupyter:
        return NotebookDisplay(Console(file=stream, force_jupyter=False))
    console = Console(file=stream)
    return BarDisplay(console) if is_user_terminal(stream) and not count_mpi_ranks() else PlainDisplay(console)
