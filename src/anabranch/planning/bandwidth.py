"""The utilization of a strategy as a function of bandwidth, from few simulations.

The time of a step is nearly piecewise linear in the inverse of the bandwidth. A few simulated points therefore give
the whole curve, and a secant finds a given utilization in a few more.
"""

from bisect import bisect_left
from collections.abc import Callable
from itertools import pairwise

_UNLIMITED = 1e-6  # The slowness that stands for unlimited bandwidth.
_TOLERANCE = 2e-3
_MAX_REFINEMENTS = 6
_POINTS_PER_DECADE, _DECADES = 8, 3


class StepTimeCurve:
    """The seconds of a step as a function of slowness: the link's own bandwidth divided by the bandwidth assumed.

    Args:
        simulate: Function from a factor on the bandwidth to the seconds of a step.
        seconds: Seconds of a step at the link's own bandwidth.
        balance: Estimate of the slowness at which sending takes as long as computing.
    """

    def __init__(self, simulate: Callable[[float], float], seconds: float, balance: float) -> None:
        self._simulate, self._balance, self._points = simulate, balance, {1.0: seconds}
        self.least_seconds = self._measure(_UNLIMITED * min(1.0, balance))
        for slowness in (balance, 8 * max(balance, 1.0)):
            self._measure(slowness)

    def find_slowness(self, seconds: float) -> float | None:
        """Return the slowness at which a step takes `seconds`, or None if it takes longer at any bandwidth."""
        if self.least_seconds > seconds:
            return None
        slowness = max(self._points)
        for _ in range(_MAX_REFINEMENTS):
            points = sorted(self._points.items())
            index = next((i for i, point in enumerate(points) if point[1] > seconds), len(points) - 1)
            (low, fast), (high, slow) = points[index - 1], points[index]
            if slow <= fast:
                break
            slowness = low + (seconds - fast) * (high - low) / (slow - fast)
            # Hidden communication makes the curve flat at first, so the slope beyond the target is the better guide.
            if index + 1 < len(points) and points[index + 1][1] > slow > seconds:
                further, slower = points[index + 1]
                guess = high - (slow - seconds) * (further - high) / (slower - slow)
                slowness = max(slowness, guess)
            if abs(self._measure(slowness) / seconds - 1) < _TOLERANCE:
                break
        return slowness

    def sample(self) -> list[tuple[float, float]]:
        """Return pairs of slowness and seconds around the link's own bandwidth and the knee, the slowest first."""
        known, low, high = sorted(self._points), min(1.0, self._balance) / 100, max(1.0, self._balance) * 10
        low, high = min(low, 10.0**-_DECADES), max(high, 10.0**_DECADES if self._balance > 1 else 10)
        grid = [10 ** (k / _POINTS_PER_DECADE) for k in range(-12 * _POINTS_PER_DECADE, 12 * _POINTS_PER_DECADE)]
        segments, curve = list(pairwise(known)), []
        for slowness in sorted({x for x in grid + known if low <= x <= high}, reverse=True):
            left, right = segments[min(max(bisect_left(known, slowness) - 1, 0), len(segments) - 1)]
            slope = max(0.0, (self._points[right] - self._points[left]) / (right - left))
            curve.append((slowness, self._points[left] + slope * (slowness - left)))
        return curve

    def _measure(self, slowness: float) -> float:
        if slowness not in self._points:
            self._points[slowness] = self._simulate(1 / slowness)
        return self._points[slowness]
