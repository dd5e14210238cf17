"""Threads on cores that other programs use, too: they wait for each other, and a run may take ten times as long."""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from anabranch.training.progress import Display
from anabranch.utils.others import LoadWatch

_AFTER = 5.0  # seconds of training
_MUCH = 0.25  # of the cores' time
_SHORT_WAITS = {"GOMP_SPINCOUNT", "OMP_WAIT_POLICY"}
"""Environment variables, by which a person may have the threads of torch leave a core while they wait."""


@contextmanager
def warning_of_contention(threads: int, display: Display) -> Iterator[None]:
    """Say so while it lasts, where this process alone trains, on several `threads`."""
    if threads == 1 or _SHORT_WAITS & set(os.environ):
        yield
        return
    watch = LoadWatch()

    def look() -> None:
        if (share := watch.share()) > _MUCH:
            display.say(
                f"other programs have {100 * share:.0f} % of the cores: {threads} threads wait for each other;\n"
                "  --threads 1 may be ten times as fast beside them"
            )

    timer = threading.Timer(_AFTER, look)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
