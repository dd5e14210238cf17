"""When ranks in step ask each other, within an epoch, whether to stop or to save.

They must do so after the same step, and rarely, for each poll makes all wait for the slowest. So a poll also settles
how many steps come before the next.
"""

import time

PERIOD = 0.5  # seconds between two polls
SHORT = 1.0  # seconds: an epoch that takes no longer is always finished
_GROWTH = 8  # of the steps between two polls, at most: a few fast steps tell little


class Polls:
    """Those of one task.

    Attributes:
        interval: steps between two; the same on all ranks.
    """

    def __init__(self) -> None:
        self.interval = 1
        self.begin_epoch()

    def begin_epoch(self) -> None:
        """The ranks have just met."""
        self._steps = 0
        self._began = self._last = time.monotonic()

    def is_due(self) -> bool:
        """Count a step; whether a poll follows it."""
        self._steps += 1
        return self._steps >= self.interval

    def proposal(self) -> int:
        """The interval that would suit this rank, as it comes to a poll."""
        before, self._last, self._steps = self._last, time.monotonic(), 0
        return max(1, int(self.interval * PERIOD / max(self._last - before, PERIOD / _GROWTH)))

    @property
    def long(self) -> bool:
        """Whether this epoch is worth breaking off."""
        return time.monotonic() - self._began >= SHORT
