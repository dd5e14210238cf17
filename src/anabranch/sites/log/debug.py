"""The logger `anabranch.sites`, which reports each event and each decision at the level DEBUG.

Its lines hold IDs, rounds and reasons. Nothing that it is given contains a token or a key.
"""

import logging
import os
import sys

from anabranch.sites.log.job import Job
from anabranch.utils.formatting import escape_unprintable

DEBUG_SITES = "ANABRANCH_DEBUG_SITES"
"""Name of the environment variable that sends the logger's lines to standard error."""

logger = logging.getLogger("anabranch.sites")


class _StandardErrorHandler(logging.Handler):
    """A handler that looks up `sys.stderr` for each line, since commands and progress displays replace it."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            sys.stderr.write(f"{self.format(record)}\n")
        except (OSError, ValueError, AttributeError):  # A closed stream must not end the protocol's threads.
            self.handleError(record)


_handler = _StandardErrorHandler()
_handler.setFormatter(logging.Formatter("%(asctime)s.%(msecs)03d %(message)s", "%H:%M:%S"))


def enable_if_requested() -> None:
    """Print the logger's lines from now on, if the environment asks for that."""
    if os.environ.get(DEBUG_SITES, "") not in ("", "0"):
        logger.setLevel(logging.DEBUG)
        logger.propagate = False  # The program's own handlers would print each line again.
        logger.addHandler(_handler)


def trace(process: str, message: str, *values: object) -> None:
    """Log what the `process` with that ID has seen or decided. `values` fill the % fields of `message`."""
    if logger.isEnabledFor(logging.DEBUG):
        # Names and reasons come from other sites, and could otherwise forge lines or control the terminal.
        logger.debug("%s: %s", process or "observer", escape_unprintable(message % values))


def trace_job(process: str, job: Job) -> None:
    """Log the new state of the `job` that `process` has read, without its empty parts."""
    if not logger.isEnabledFor(logging.DEBUG):
        return
    parts = {
        "attempt": job.attempt,
        "members": job.members,
        "arrived": list(job.arrivals),
        "voted": job.votes,
        "called to step": job.due_step,
        "dropped": job.dropped,
        "candidates": list(job.candidates),
        "receivers": list(job.transfers),
        "sites expected back": job.expected,
        "finished": job.is_finished,
    }
    details = "".join(f", {name} {value}" for name, value in parts.items() if value)
    trace(process, "the job is at round %d%s", job.position.round, details)
