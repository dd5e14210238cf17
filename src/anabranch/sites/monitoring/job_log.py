"""The lines in which a coordinator tells what the sites of its job do."""

import time
from collections.abc import Iterator
from typing import Any

from anabranch.sites.monitoring.monitor import OVERLOADED, Status, format_drop, format_title, is_overloaded
from anabranch.utils.awake import WakeLock
from anabranch.utils.notices import notice

_REPEAT_SECONDS = 30.0


class JobLog:
    """A follower of a job's status. It keeps the machine awake while the job has sites."""

    def __init__(self) -> None:
        self._situation: object = None
        self._lines = list[str]()
        self._printed_at = 0.0
        self._drops: list[object] = []
        self._has_warned = False
        self._wake_lock = WakeLock()

    def follow(self, status: Status, clock: str = "") -> Iterator[str]:
        """Yield the sites whenever their situation changes, and now and then while they make progress.

        `clock` is the beginning of each line that is not indented.
        """
        if status["sites"] and status["state"] != "finished":
            self._wake_lock.acquire()
        else:
            self._wake_lock.release()
        if status["state"] == "not started":
            return
        if is_overloaded(status) and not self._has_warned:
            self._has_warned = True
            notice(OVERLOADED)
        yield from (clock + format_drop(drop) for drop in status["drops"] if drop not in self._drops)
        self._drops = status["drops"]
        lines = [_format_site(site) for site in status["sites"]]
        standings = [(site["name"], _describe_standing(site)) for site in status["sites"]]
        situation = (standings, status["state"] == "finished")
        is_due = lines != self._lines and time.monotonic() - self._printed_at > _REPEAT_SECONDS
        if situation != self._situation or is_due:
            self._situation = situation
            self._lines = lines
            self._printed_at = time.monotonic()
            yield f"{clock}{format_title(status)}"
            yield from lines

    def close(self) -> None:
        """Let the machine sleep again."""
        self._wake_lock.release()


def _format_site(site: dict[str, Any]) -> str:
    step = "" if site["step"] is None else f"step {site['step']:,.0f}"
    return f"  {site['name']:<16} {step:<16} {site['state']}"


def _describe_standing(site: dict[str, Any]) -> str:
    """Return the state of a `site` of the status, unless it is a part of ordinary rounds."""
    state: str = site["state"]
    is_event = not site["is_member"] or site["is_stalled"] or state == "silent" or state.endswith("to join")
    return state if is_event else ""
