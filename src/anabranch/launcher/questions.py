"""The launcher's questions to its user."""

import sys
from collections.abc import Callable

from anabranch.launcher.failures import KnownRefusal
from anabranch.utils.platforms import discard_input, wait_for_input

ANSWER_SECONDS = 60.0
"""The time after which a question is taken to have reached nobody."""

_TICK_SECONDS = 0.2


def has_terminal() -> bool:
    """Return whether a user could answer."""
    return bool(sys.stdin and sys.stdin.isatty())


def confirm(question: str, action: str, is_open: Callable[[], bool] | None = None) -> bool:
    """Like `confirm_while`. Without a terminal, raise a `KnownRefusal` that says that --yes allows the `action`."""
    if not has_terminal():
        raise KnownRefusal(f"There is no terminal in which to ask. To {action}, pass --yes.")
    return confirm_while(question, is_open)


def confirm_while(question: str, is_open: Callable[[], bool] | None) -> bool:
    """Return whether the user agrees to the `question`, before any function says that it no longer `is_open`."""
    if is_open:  # A late answer to an earlier question must not count for this one.
        discard_input()
    print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
    while is_open and not wait_for_input(_TICK_SECONDS):
        if not is_open():
            print("(no answer)", file=sys.stderr)
            return False
    return sys.stdin.readline().strip().lower() in ("y", "yes")
