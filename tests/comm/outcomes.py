"""A helper that turns the result of a check into a value that ranks can send."""

import traceback
from collections.abc import Callable

from anabranch.comm import Communicator


def outcome(check: Callable[[Communicator], None], comm: Communicator) -> str | None:
    """Run `check`, and return None if it passes or the traceback if it fails."""
    try:
        check(comm)
    except Exception:
        return traceback.format_exc()
    return None
