"""Temporary changes to state that all threads share: the global random generators and the warnings filters."""

import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from anabranch.utils.platforms import call_after_fork

_lock = threading.RLock()  # one for all kinds of state, because their blocks nest in both orders
_open: defaultdict[type, list[AbstractContextManager[Any]]] = defaultdict(list)


@contextmanager
def exclusive[T](change: AbstractContextManager[T]) -> Iterator[T]:
    """Enter the context manager `change` under a lock, so that only one thread at a time alters global state.

    Use this function for context managers that alter and restore process-wide state.

    Simulated ranks share a thread and may leave their blocks in any order. Changes of one type are therefore undone
    newest first, whichever block ends, so that the last one restores the program's state.
    """
    with _lock:
        value = change.__enter__()
        changes = _open[type(change)]
        changes.append(change)
        try:
            yield value
        finally:
            changes.pop().__exit__(None, None, None)


def _reset_lock() -> None:
    """Replace the lock in a forked child, where the thread that holds it may not exist."""
    global _lock
    _lock = threading.RLock()


call_after_fork(_reset_lock)
