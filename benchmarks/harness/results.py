"""The figures of a long benchmark, which can be stopped and continued, and the comparison of runs at equal loss."""

import json
import threading
from collections.abc import Callable, Iterable
from itertools import pairwise
from pathlib import Path
from typing import Any


class Results:
    """The figures measured so far, which are kept in the file `path`, one per line."""

    def __init__(self, path: Path) -> None:
        self._path, self._lock = path, threading.Lock()
        lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
        self._values = dict(map(json.loads, lines))

    def get(self, key: str, label: str, measure: Callable[[], Any]) -> Any:
        """Return the figure for `key`. If it is new, `measure` it, and print it with its `label`."""
        if key not in self._values:
            value = measure()
            with self._lock, self._path.open("a", encoding="utf-8") as file:
                self._values[key] = value
                file.write(json.dumps([key, value]) + "\n")
                print(f"{label}: {value}", flush=True)
        return self._values[key]


def interpolate_cost(runs: Iterable[tuple[float, float]], target: float) -> float | None:
    """Return the cost at which the loss first falls to `target`, or None if no two `runs` (cost, loss) enclose it.

    The runs are in the order of their steps. On a noisy machine, that need not be the order of their times.
    """
    for (short, high), (long, low) in pairwise(runs):
        if high >= target >= low and high > low:
            return short * (long / short) ** ((high - target) / (high - low))
    return None
