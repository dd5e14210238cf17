"""The meter of the processor time that a site's rounds take from its training."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager


class RoundWork:
    """The processor time that the training thread spends on rounds, and that of the threads which compete with it.

    A thread that waits takes none. `read_background` returns the processor time of the other threads so far.
    """

    def __init__(self, read_background: Callable[[], float]) -> None:
        self._read_background = read_background
        self._seconds = 0.0
        self._since: float | None = None  # the thread's time from which it counts
        self._taken: tuple[float, float] | None = None  # the time of training's thread and that of the others

    @contextmanager
    def counting(self, *, is_counted: bool = True) -> Iterator[None]:
        """Count the calling thread's time within the context. With `is_counted=False`, leave that time out."""
        was_counted = self._switch(is_counted=is_counted)
        try:
            yield
        finally:
            self._switch(is_counted=was_counted)

    def _switch(self, *, is_counted: bool) -> bool:
        now = time.thread_time()
        since = self._since
        if since is not None:
            self._seconds += now - since
        self._since = now if is_counted else None
        return since is not None

    def take(self, *, with_others: bool) -> float:
        """Return the seconds since the last call, or 0 at the first. `with_others` counts the other threads too."""
        self._switch(is_counted=self._since is not None)
        earlier = self._taken
        self._taken = (self._seconds, self._read_background())
        if earlier is None:
            return 0.0
        main, others = (now - before for now, before in zip(self._taken, earlier, strict=True))
        return round(max(0.0, main + others if with_others else main), 5)
