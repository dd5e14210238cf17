"""Signals that end a hosted training. They wait for a moment at which the site's state can be saved."""

import signal
import threading
import time
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import cast

from anabranch.hosted.site import process
from anabranch.utils.launch_info import read_heartbeat_seconds
from anabranch.utils.platforms import signal_self

_RETRY_SECONDS = 0.003
_PATIENCE_SECONDS = 3.0  # A site that takes longer waits for the others, and saves if that wait is interrupted.


class PatientHandler:
    """A handler of signals that calls `act` as soon as no update of the weights is half done.

    The site first finishes its exact step, unless that takes the heartbeat's timeout or a second signal arrives.
    """

    def __init__(self, act: Callable[[int, FrameType | None], object]) -> None:
        self._act = act
        self._step: int | None = None  # the one to finish
        self._step_deadline = 0.0
        self._deadline: float | None = None
        self._timer: threading.Timer | None = None
        self._is_retry = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        """Act now, or have the signal `number` sent again."""
        now = time.monotonic()
        if self._timer is None:
            self._step = process.find_open_step()
            self._step_deadline = now + read_heartbeat_seconds()
        else:
            self._timer.cancel()
            if not (self._is_retry and self._awaits_step()):
                self._step = None
        self._is_retry = False
        if self._step is None:
            self._deadline = self._deadline or now + _PATIENCE_SECONDS
            if process.can_save() or now > self._deadline:
                self._deadline = None
                self._timer = None
                self._act(number, frame)
                return
        self._timer = _call_later(_RETRY_SECONDS, partial(self._retry, number))

    def _awaits_step(self) -> bool:
        is_due = time.monotonic() > self._step_deadline
        return self._step is not None and not is_due and process.find_open_step() == self._step

    def _retry(self, number: int) -> None:
        """Send the signal again, but not while the step lasts. It could then merge with the user's second one."""
        canceled = cast(threading.Timer, threading.current_thread()).finished
        while self._awaits_step() and not canceled.wait(_RETRY_SECONDS):
            pass
        if not canceled.is_set():
            self._is_retry = True
            signal_self(number)


def signal_later(number: int, seconds: float) -> threading.Timer:
    """Send this process the signal `number` after that many `seconds`, unless the result is canceled."""
    return _call_later(seconds, partial(signal_self, number))


def _call_later(seconds: float, function: Callable[[], object]) -> threading.Timer:
    timer = threading.Timer(seconds, function)
    timer.daemon = True
    timer.start()
    return timer


def delay_interrupts() -> Callable[[], None]:
    """Make Ctrl-C patient, unless the program handles it by itself. Return a function that undoes this."""
    handler = PatientHandler(signal.default_int_handler)

    def replace(old: object, new: Callable[[int, FrameType | None], object]) -> None:
        if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGINT) is old:
            signal.signal(signal.SIGINT, new)

    replace(signal.default_int_handler, handler)
    return lambda: replace(handler, signal.default_int_handler)
