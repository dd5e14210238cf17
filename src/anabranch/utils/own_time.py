"""The time that a training thread spends in Anabranch's code, and that its script would not need alone."""

import threading
import time
from collections.abc import Generator, Iterator
from contextlib import closing


class _Clock(threading.local):
    def __init__(self) -> None:
        self.is_own = False
        self.seconds = 0.0
        self.since = 0.0
        self.outer = list[bool]()

    def switch(self, *, is_own: bool) -> None:
        now = time.perf_counter()
        if self.is_own:
            self.seconds += now - self.since
        self.is_own = is_own
        self.since = now


_clock = _Clock()


class _Section:
    """A context whose time `is_own` or not, whatever that of the enclosing one is."""

    def __init__(self, *, is_own: bool) -> None:
        self._is_own = is_own

    def __enter__(self) -> None:
        _clock.outer.append(_clock.is_own)
        _clock.switch(is_own=self._is_own)

    def __exit__(self, *_: object) -> None:
        _clock.switch(is_own=_clock.outer.pop() if _clock.outer else False)


own_work = _Section(is_own=True)
"""The context of work that only a job has, including its waits."""

script_work = _Section(is_own=False)
"""The context within that of work which the script has alone too, such as loading its data."""


def iter_as_own[T](items: Generator[T]) -> Iterator[T]:
    """Yield the `items`, and count the time in which they are made as `own_work`."""
    with closing(items):
        while True:
            with own_work:
                try:
                    item = next(items)
                except StopIteration:
                    return
            yield item


def add_own_time(seconds: float) -> None:
    """Count the `seconds` for which other threads have held this one up."""
    _clock.seconds += seconds


def read_script_time() -> float:
    """Return the seconds on a clock that stands still during this thread's `own_work`."""
    _clock.switch(is_own=_clock.is_own)
    return _clock.since - _clock.seconds
