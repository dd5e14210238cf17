"""Signals that end a hosted training. They wait for a moment at which the site's state can be saved."""

import signal
import threading
import time
from collections.abc import Callable
from types import FrameType

from anabranch.hosted.site import process
from anabranch.utils.platforms import signal_self

_RETRY_SECONDS = 0.003
_PATIENCE_SECONDS = 3.0  # A site that takes longer waits for the others, and saves if that wait is interrupted.


class PatientHandler:
    """A handler of signals that calls `act` as soon as no update of the weights is half done."""

    def __init__(self, act: Callable[[int, FrameType | None], object]) -> None:
        self._act = act
        self._deadline: float | None = None
        self._timer: threading.Timer | None = None

    def __call__(self, number: int, frame: FrameType | None) -> None:
        """Act now, or have the signal `number` sent again."""
        if self._timer:
            self._timer.cancel()
        self._deadline = self._deadline or time.monotonic() + _PATIENCE_SECONDS
        if process.can_save() or time.monotonic() > self._deadline:
            self._deadline = None
            self._act(number, frame)
            return
        self._timer = threading.Timer(_RETRY_SECONDS, signal_self, [number])
        self._timer.daemon = True
        self._timer.start()


def delay_interrupts() -> Callable[[], None]:
    """Make Ctrl-C patient, unless the program handles it by itself. Return a function that undoes this."""
    handler = PatientHandler(signal.default_int_handler)

    def replace(old: object, new: Callable[[int, FrameType | None], object]) -> None:
        if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGINT) is old:
            signal.signal(signal.SIGINT, new)

    replace(signal.default_int_handler, handler)
    return lambda: replace(handler, signal.default_int_handler)
