"""A site's membership log, which stays short although every step may be a round.

Format 1 has an entry for each round. In format 2, an entry with the key "rounds" stands for that many exact steps with
the same sites. It has the number, the step and the time of the last, the sum of their waits, and their mean work.
"""

from collections.abc import Callable
from typing import Any

from anabranch.sites.log.gain import read_gain

Record = dict[str, Any]

_DETAIL = 100  # An entry covers at most the rounds so far over this, so a million rounds take a thousand entries.
_EVENTS = ("dropped", "choice", "awaited")


class RoundLog:
    """A filter that joins uneventful rounds, and passes the entries on to `write`."""

    def __init__(self, write: Callable[[Record], None]) -> None:
        self._write = write
        self._held: Record | None = None
        self._sites: object = None

    def add(self, entry: Record, *, may_join: bool) -> None:
        """Write `entry`, or hold it back if it `may_join` its neighbors."""
        sites = (entry.get("members"), entry.get("contributors"))
        is_uneventful = may_join and sites == self._sites and not any(map(entry.get, _EVENTS))
        self._sites = sites
        if not is_uneventful or (self._held and self._held["id"] != entry["parent"]):
            self.flush()
        self._held = _join(self._held, entry) if self._held else entry
        if not is_uneventful or self._held.get("rounds", 1) >= entry["round"] // _DETAIL:
            self.flush()

    def flush(self) -> None:
        """Write the rounds that are held back."""
        if held := self._held:
            self._held = None
            self._write(held)


def _join(earlier: Record, entry: Record) -> Record:
    count = earlier.get("rounds", 1)
    work = {
        name: [round((count * old + new) / (count + 1), 6) for old, new in zip(earlier["work"][name], x, strict=True)]
        for name, x in entry["work"].items()
    }
    waited = round(earlier["waited"] + entry["waited"], 3)
    joined = entry | {"rounds": count + 1, "parent": earlier["parent"], "waited": waited, "work": work}
    gain = read_gain([earlier, entry])
    return joined | {"gain": gain._asdict()} if gain.seconds else joined
