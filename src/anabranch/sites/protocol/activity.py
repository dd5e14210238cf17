"""The activity of a training thread, as seen by the heartbeat's thread, which still runs if training hangs."""

import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from anabranch.sites.transport.client import JobClient

_SLOWER = 3  # times as long as the longest of the last steps, one may take
_RECENT_STEPS = 16

SavedTimes = tuple[float | None, float | None]
"""The times since 1970 of the states in a site's last checkpoint and in its last backup."""


def _get_last_error() -> object:
    """Return the last exception that has reached the prompt of Python or IPython, where no loop runs any more."""
    return getattr(sys, "last_value", None)


class ActivityWatch:
    """The writer of `stalled`, `activity` and the ages in the heartbeat of `client`.

    Attributes:
        find_activity: Function that names what keeps training from its steps for a good reason, or returns "".
        get_saved_times: Function that tells when the site was last saved. Neither function may block.
    """

    def __init__(self, client: JobClient) -> None:
        self.find_activity: Callable[[], str] = str
        self.get_saved_times: Callable[[], SavedTimes] = lambda: (None, None)
        self._client = client
        self._activity = ""
        self._durations = deque[float](maxlen=_RECENT_STEPS)
        self._longest = 0.0
        self._has_stepped = False
        self._active_at = 0.0
        self._known_error = _get_last_error()
        self._is_in_main_thread = threading.current_thread() is threading.main_thread()

    def touch(self) -> None:
        """Note that the training thread is running."""
        self._known_error = _get_last_error()
        self._active_at = self._client.clock
        if self._client.status.stalled:
            self._client.update_status(stalled=None, is_interrupted=None)

    def count_step(self) -> None:
        """Note the end of a step."""
        self._durations.append(self._client.clock - self._active_at)
        self._longest = max(self._durations)
        self._has_stepped = True
        self.touch()

    def forget_steps(self) -> None:
        """Note that the next step is the first of another task, which may take any time to prepare."""
        self._has_stepped = False
        self._durations.clear()

    @contextmanager
    def doing(self, activity: str) -> Iterator[None]:
        """Show `activity`, a verb such as "evaluates", inside the context."""
        earlier = self._activity
        self._activity = activity
        try:
            yield
        finally:
            self.touch()
            self._activity = earlier

    def poll(self) -> None:
        """Update the heartbeat."""
        client = self._client
        has_new_error = self._is_in_main_thread and _get_last_error() is not self._known_error
        is_interrupted = has_new_error and not client.status.finished
        activity = "" if is_interrupted else self._activity or self.find_activity()
        if activity or client.status.finished:
            self._active_at = client.clock
        idle = client.clock - self._active_at
        # Nothing tells how long a first step may take.
        is_stalled = self._has_stepped and idle > client.timeout + _SLOWER * self._longest
        ages = [moment and max(0, int(time.time() - moment)) for moment in self.get_saved_times()]
        fields: dict[str, Any] = {
            "stalled": max(1, int(idle)) if is_stalled or is_interrupted else None,
            "is_interrupted": is_interrupted or None,
            "activity": activity or None,
            "checkpoint_age": ages[0],
            "backup_age": ages[1],
        }
        if any(getattr(client.status, name) != value for name, value in fields.items()):
            client.update_status(**fields)
