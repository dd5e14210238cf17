"""The heartbeats by which the processes of a job show that they are alive, and what they are doing."""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from anabranch.errors import UsageError
from anabranch.sites.log.job import get_site, get_size, list_processes

HEARTBEAT_SECONDS = "ANABRANCH_HEARTBEAT_SECONDS"
"""Name of the environment variable that sets after how many seconds a silent site counts as failed."""

BEAT_SECONDS = 0.1
"""The time between two heartbeats of a process."""

_DEFAULT_HEARTBEAT_SECONDS = 10.0


def read_heartbeat_seconds() -> float:
    """Return the seconds without a heartbeat after which a site counts as failed, from the environment."""
    text = os.environ.get(HEARTBEAT_SECONDS, "").strip()
    with suppress(ValueError):
        if 1 <= (seconds := float(text or _DEFAULT_HEARTBEAT_SECONDS)) < float("inf"):
            return seconds
    raise UsageError(f"The environment variable {HEARTBEAT_SECONDS} must be at least 1 second, but is {text!r}.")


@dataclass
class Heartbeat:
    """Another process's heartbeat, as this process has seen it.

    Attributes:
        status: The content of the last heartbeat.
        beats: Number of different heartbeats seen.
        silence: Seconds since the last new heartbeat, not counting time in which the store did not answer.
    """

    status: dict[str, Any] = field(default_factory=dict)
    beats: int = 0
    silence: float = 0.0

    @property
    def is_live(self) -> bool:
        """Whether the heartbeat has changed lately. A heartbeat that was seen only once may be a dead process's."""
        return self.beats > 1 and self.silence < 1

    def renew(self, status: dict[str, Any]) -> None:
        """Record a new heartbeat with the content `status`."""
        self.status = status
        self.beats += 1
        self.silence = 0.0


def get_rank(process: str) -> int:
    """Return the rank of a process within its site, given its ID SITE#RANK, or 0 for an empty ID."""
    return int(process.rpartition("#")[2] or 0)


def list_watched(process: str, sites: Sequence[str]) -> list[str]:
    """Return the IDs of those processes of `sites` whose heartbeats `process` reads.

    Those are all with which it may exchange data: the one with its own rank in a site of its own size, and any in other
    sites. An observer, whose ID is empty, reads all.
    """
    size = get_size(get_site(process)) if process else 0
    rank = get_rank(process)
    return [each for site in sites for each in ([f"{site}#{rank}"] if get_size(site) == size else list_processes(site))]
