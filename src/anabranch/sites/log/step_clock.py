"""The clock with which a site times its steps, for its arrivals."""

import statistics
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

TELLING_CHANGE = 1.4
"""The least ratio of two batch sizes whose times tell the fixed part of a step from jitter."""

_LEAST_STEPS = 3  # The first step of a new size may compile or allocate.
_LEAST_SECONDS = 0.3
_RECENT_STEPS = 7
_CLEAR_CHANGE = 1.4  # If the recent steps differ by this factor, the earlier ones no longer count.
_LEAST_FIXED = 0.01  # 0 stands for a fixed part that is not known.
_MOST_FIXED = 30  # times the examples
_TIMED_STEPS = 31
_STEPS_OF_ONE_ROUND = 11  # at most, so that a round with an evaluation does not move the median


class _Mark(NamedTuple):
    """The totals of a site at one moment."""

    steps: int
    skipped: float = 0
    items: float = 0.0
    terms: float = 0.0
    steps_without_terms: int = 0


class StepClock:
    """A record of the steps that a site has taken and skipped, and of their times.

    Args:
        steps: The site's steps so far.
        read_time: Function that returns the seconds on a clock that stands still while the site waits for others.
        is_queued: Whether the host only queues a step's work, as for a GPU. Most steps then seem short, and one that
            waits for the device seems long. So each counts with the mean time of its round, whose start must wait for
            the device.

    Attributes:
        fixed_examples: The examples that cost as much as the fixed part of a step, or 0 until `time_size` knows that.
    """

    def __init__(self, steps: int, read_time: Callable[[], float], *, is_queued: bool = False) -> None:
        self._read_time = read_time
        self._is_queued = is_queued
        self.fixed_examples = 0.0
        self._items = 0.0
        self._terms = 0.0
        self._steps_without_terms = 0
        self._sized_steps = 0  # since the last `resize`
        self._earlier: tuple[int, float] | None = None  # the examples and the seconds of a step before that
        self._first = _Mark(steps)
        self._skipped: float = 0
        self._marks = dict[object, _Mark]()
        self._durations = deque[float](maxlen=_TIMED_STEPS)
        self._last_seconds = 0.0
        self._has_stepped = False
        self._queued_steps = 0  # since the last round
        self._queued_seconds = 0.0
        self.restart()

    def restart(self) -> None:
        """Let the next step begin now."""
        self._since = self._read_time()

    def _take_seconds(self) -> float:
        """Return the time since the last restart, without the waits, and restart."""
        began = self._since
        self.restart()
        return round(max(0.0, self._since - began), 6)

    def count_step(self, *, is_skipped: bool, fraction: float = 1) -> float:
        """Count a step on that `fraction` of a batch, and return the seconds of the last one that was not skipped."""
        seconds = self._take_seconds()
        if is_skipped:
            self._skipped += 1
            return self._last_seconds
        self._skipped += 1 - fraction
        self._sized_steps += 1
        is_first = not self._has_stepped
        self._has_stepped = True
        self._last_seconds = seconds
        if self._is_queued and not is_first:  # The first step loads and compiles the kernels.
            self._queued_steps += 1
            self._queued_seconds += seconds
        else:
            self._durations.append(seconds)
        return seconds

    def time_size(self, examples: int) -> tuple[float, int]:
        """Return the median time of the steps on that many `examples`, and their number. Too few give zeros."""
        durations = self._durations
        is_enough = len(durations) == _TIMED_STEPS or sum(durations) >= _LEAST_SECONDS
        if self._sized_steps < _LEAST_STEPS or not is_enough:
            return 0.0, 0
        seconds = statistics.median_low(durations)
        recent = list(durations)[-_RECENT_STEPS:]
        latest = statistics.median_low(recent)
        if sum(recent) >= _LEAST_SECONDS and max(latest, seconds) > _CLEAR_CHANGE * min(latest, seconds):
            durations.clear()
            durations.extend(recent)
            seconds = latest
            self._earlier = None
        self._measure_fixed(examples, seconds)
        if self._sized_steps >= _TIMED_STEPS:  # Later times would also show a drift of the speed.
            self._earlier = None
        return seconds, min(len(durations), self._sized_steps)

    def _measure_fixed(self, examples: int, seconds: float) -> None:
        if self._earlier is None:
            return
        (few, short), (many, long) = sorted([self._earlier, (examples, seconds)])
        if many >= TELLING_CHANGE * few:
            per_example = max((long - short) / (many - few), short / (_MOST_FIXED * many), 1e-12)
            self.fixed_examples = round(max(_LEAST_FIXED, short / per_example - few), 2)

    def resize(self, examples: int) -> None:
        """Note that the following steps have another size than the `examples` of those before."""
        seconds, _ = self.time_size(examples)
        self._earlier = (examples, seconds) if seconds else None
        self._sized_steps = 0
        self._durations.clear()
        self._queued_steps = 0
        self._queued_seconds = 0.0

    def forget_fragments(self) -> None:
        """Count the steps of all fragments from the oldest of their last rounds, since others now replace them."""
        self._first = min(self._marks.values(), default=self._first)
        self._marks = {}

    def forget_rounds(self, steps: int) -> None:
        """Count the work of all later rounds from now, when the site has taken that many `steps`."""
        self._first = self._make_mark(steps)
        self._marks = {}

    def _make_mark(self, steps: int) -> _Mark:
        return _Mark(steps, self._skipped, self._items, self._terms, self._steps_without_terms)

    def add_items(self, items: float, terms: float | None) -> None:
        """Count the `items` of a step, and the `terms` of its losses if those are known."""
        self._items += items
        if terms is None:
            self._steps_without_terms += 1
        else:
            self._terms += terms

    def count_items(self, fragment: object) -> tuple[float, float]:
        """Return the items and the terms since the last round of `fragment`. The latter are 0 if a step had none."""
        mark = self._marks.get(fragment, self._first)
        has_terms = self._steps_without_terms == mark.steps_without_terms
        return self._items - mark.items, self._terms - mark.terms if has_terms else 0.0

    def end_round(self, fragment: object, steps: int) -> tuple[float, float]:
        """Return the share of the steps since the last round of `fragment` that was taken, and the time of a step."""
        earlier = self._marks.get(fragment, self._first)
        self._marks[fragment] = self._make_mark(steps)
        share = 1 - (self._skipped - earlier.skipped) / max(1, steps - earlier.steps)
        if self._is_queued:
            self._count_queued()
        return share, statistics.median_low(self._durations or [0.0])

    def _count_queued(self) -> None:
        self._queued_seconds += self._take_seconds()
        if self._queued_steps:
            mean = round(self._queued_seconds / self._queued_steps, 6)
            self._durations.extend([mean] * min(self._queued_steps, _STEPS_OF_ONE_ROUND))
        self._queued_steps = 0
        self._queued_seconds = 0.0
