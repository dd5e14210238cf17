"""Keeping a computer from falling asleep while it takes part in a job."""

import logging
import threading

from anabranch.utils.notices import notice
from anabranch.utils.platforms import is_wsl

_logger = logging.getLogger(__name__)


class WakeLock:
    """A request to the system not to sleep for lack of input. The screen may still turn off and lock.

    A thread holds it, because the system's answer may take a while. A refusal is only logged.
    """

    def __init__(self) -> None:
        self._released: threading.Event | None = None

    def acquire(self) -> None:
        """Make the request, unless it is in force."""
        if self._released is None:
            if is_wsl():
                notice("A program in WSL cannot keep Windows awake. Turn off its sleep while this site trains.")
            self._released = threading.Event()
            threading.Thread(target=_hold, args=(self._released,), daemon=True, name="anabranch wake lock").start()

    def release(self) -> None:
        """Withdraw the request, if there is one."""
        if self._released:
            self._released.set()
            self._released = None


def _hold(released: threading.Event) -> None:
    try:
        from wakepy import keep  # A light installation may lack it.

        # Its long accounts of a refusal would fill the log of a program that logs at INFO.
        if (wakepy_logger := logging.getLogger("wakepy")).level == logging.NOTSET:
            wakepy_logger.setLevel(logging.WARNING)
        with keep.running(on_fail="pass") as mode:
            if not mode.active:
                _logger.debug("This system does not let programs keep it awake.")
                return
            released.wait()
    except Exception as error:  # Each desktop has errors of its own.
        _logger.debug("This system cannot be kept awake: %r", error)
