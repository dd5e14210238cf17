"""Whether other programs compute on our cores: what is measured meanwhile is slower than the machine."""

import os
import time
from pathlib import Path

from anabranch.utils.cores import get_affinity

MUCH = 0.1  # part of the cores' time, from which on measurements suffer
_TICKS = 100  # of the kernel's accounts, a second
_BUSY = (0, 1, 2, 5, 6, 7)  # of the columns of /proc/stat: user, nice, system, irq, softirq, steal


class LoadWatch:
    """What others compute, from its making on, beside this process and all that it has started."""

    def __init__(self) -> None:
        self._began = _now()

    def share(self) -> float:
        """The part of the usable cores' time that others had until now; 0 where the system keeps no accounts."""
        (since, all_before, own_before), (now, spent, own) = self._began, _now()
        if not spent or now == since:
            return 0.0
        theirs = (spent - all_before) - (own - own_before)
        return min(max(theirs / (now - since) / len(get_affinity()), 0.0), 1.0)


def disturbance(share: float) -> str:
    """What to say of measurements during which others had so much of the cores' time; nothing where it was little."""
    if share < MUCH:
        return ""
    return (
        f"other programs had {100 * share:.0f} % of the cores' time meanwhile, so that these times are too long: "
        "measure again when nothing else runs"
    )


def _now() -> tuple[float, float, float]:
    """The clock, and the seconds that our cores have computed for anybody, and for us."""
    accounts = Path("/proc/stat")
    if not accounts.exists():
        return time.monotonic(), 0.0, 0.0
    names = {f"cpu{core}" for core in get_affinity()}
    lines = [line.split() for line in accounts.read_text().splitlines()]
    spent = sum(int(line[1 + column]) for line in lines if line[0] in names for column in _BUSY)
    return time.monotonic(), spent / _TICKS, _own() / _TICKS


def _own() -> int:
    """Ticks of this process and its living descendants, with those of their children that have ended."""
    parents, ticks = dict[int, int](), dict[int, int]()
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = path.read_text(errors="replace").rpartition(")")[2].split()
        except OSError:  # it has ended
            continue
        pid = int(path.parent.name)
        parents[pid], ticks[pid] = int(fields[1]), sum(map(int, fields[11:15]))
    return sum(spent for pid, spent in ticks.items() if _descends(pid, parents))


def _descends(pid: int, parents: dict[int, int]) -> bool:
    while pid and pid != os.getpid():
        pid = parents.get(pid, 0)
    return bool(pid)
