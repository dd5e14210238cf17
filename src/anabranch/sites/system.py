"""The clock, threads and random IDs of the code for sites. The protocol's simulation replaces them."""

import os
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from queue import SimpleQueue
from typing import Any, TypeVar

import torch

from anabranch.sites.log.job import make_token

T = TypeVar("T")

_LONGEST_TICK = 2.0
_Inbox = SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None]


class System:
    """The real clock, threads and random IDs.

    Attributes:
        thread_seconds: The processor time of the calls that have ended.
    """

    def __init__(self) -> None:
        self.thread_seconds = 0.0
        self._lock = threading.Lock()
        self._idle = list[_Inbox]()  # one for each thread that waits for another call
        self._kept = set[_Inbox]()  # those of the threads that will, including the busy ones
        self._keeper: int | None = None  # the process that keeps its threads. A fork has none of them.

    def now(self) -> float:
        """Return the seconds on a clock that never goes back."""
        return time.perf_counter()  # Before Python 3.13, `monotonic` ticks on Windows only every 16 ms.

    def make_token(self) -> str:
        """Return a random identifier."""
        return make_token()

    def make_event(self) -> threading.Event:
        """Return a flag for which threads can wait."""
        return threading.Event()

    def keep_threads(self) -> None:
        """Let each thread that `start` makes from now on wait for further calls, and release the earlier ones."""
        self.release_threads()
        self._keeper = os.getpid()

    def release_threads(self) -> None:
        """End the idle threads, and the others as soon as their calls return."""
        with self._lock:
            self._keeper = None
            self._kept.clear()
            while self._idle:
                self._idle.pop().put(None)

    def start(self, function: Callable[[], T]) -> Future[T]:
        """Call `function` in a thread that does not keep the process alive."""
        future = Future[T]()
        with self._lock:
            is_keeping = self._keeper == os.getpid()
            is_new = not (is_keeping and self._idle)
            inbox = _Inbox() if is_new else self._idle.pop()
            if is_keeping:
                self._kept.add(inbox)
        if is_new:
            threading.Thread(target=self._serve, args=(inbox,), daemon=True, name="anabranch sites").start()
        inbox.put((function, future))
        return future

    def _serve(self, inbox: _Inbox) -> None:
        # No variable may refer to a future, because its error refers to this frame.
        while (work := [inbox.get()]) and work[0]:
            began = time.thread_time()
            try:
                # After a fork, the first new thread that uses torch rebuilds its thread pool, and any other fails
                # meanwhile. This call does that while it holds the GIL, so the threads take turns.
                torch.get_num_threads()
                with torch.no_grad():
                    results = [work[0][0]()]
            except BaseException as error:
                _release_frames(error)
                self._end_call(inbox, began)
                work[0][1].set_exception(error)
            else:
                self._end_call(inbox, began)
                work[0][1].set_result(results.pop())
            work.clear()

    def _end_call(self, inbox: _Inbox, began: float) -> None:
        """Offer the thread of `inbox` for the next call, which may come as soon as this one has its result."""
        with self._lock:
            self.thread_seconds += time.thread_time() - began
            if inbox in self._kept:
                self._idle.append(inbox)
            else:
                inbox.put(None)

    def wait(self, futures: Sequence[Future[Any]], seconds: float | None = None) -> None:
        """Wait until all `futures` are done, but no longer than `seconds`."""
        wait(futures, seconds)


class WaitClock:
    """The length of a wait on the clock of `system`, without the time for which the process was asleep or stopped.

    The waiting thread must read it at short intervals, since it takes any long one for such a pause.
    """

    def __init__(self, system: System) -> None:
        self._system = system
        self.restart()

    def restart(self) -> None:
        """Let the wait begin now."""
        self._read_at = self._system.now()
        self._seconds = 0.0

    def read(self) -> float:
        """Return the seconds of the wait."""
        now = self._system.now()
        self._seconds += min(now - self._read_at, _LONGEST_TICK)
        self._read_at = now
        return self._seconds


def _release_frames(error: BaseException | None) -> None:
    """Free the variables of the calls that `error` has ended, which may hold connections and large tensors."""
    while error:
        traceback.clear_frames(error.__traceback__)
        error = error.__context__


class Workers:
    """Background threads that run until the event `closed` is set.

    With `keeps_error`, an error in one of them reaches the caller of `check`. Otherwise only its future has it.
    """

    def __init__(self, system: System, *, keeps_error: bool = True) -> None:
        self._keeps_error = keeps_error
        self.closed = system.make_event()
        self._system = system
        self._running: list[Future[Any]] = []
        self._error: BaseException | None = None

    def start(self, function: Callable[[], T]) -> Future[T]:
        """Call `function` in another thread."""
        future = self._system.start(function)
        self._running.append(future)
        future.add_done_callback(self._finish)
        return future

    def check(self) -> None:
        """Raise the first error that has ended one of the threads."""
        if self._error:
            raise self._error

    def close(self, seconds: float) -> None:
        """Ask the threads to end, and wait up to `seconds` for them."""
        self.closed.set()
        self._system.wait(list(self._running), seconds)

    def _finish(self, future: Future[Any]) -> None:
        self._running.remove(future)
        if self._keeps_error:
            self._error = self._error or future.exception()
