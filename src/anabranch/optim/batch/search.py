"""How far to go along a direction."""

import math
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from anabranch.utils.global_state import exclusive

Along = Callable[[float], tuple[float, float]]
"""The cost at a length along the direction, and its slope there."""


class Search(Protocol):
    """Looks for a length that lowers the cost."""

    def length(self, along: Along, cost: float, slope: float) -> float | None:
        """A length, of which 1 is tried first; None: none was found.

        Args:
            along: the cost as a function of the length.
            cost: at 0.
            slope: at 0, below 0.
        """
        ...


@dataclass(frozen=True)
class StrongWolfe:
    """Algorithms 3.5 and 3.6 of Nocedal & Wright 2006, by scipy: the cost falls enough, and the slope has flattened.

    Attributes:
        most: asks for the cost at most about so many times.
        flat: the slope that may remain, as a part of the first. Conjugate gradients want 0.1, and less than 1/2 to be
            sure that the next direction descends.
    """

    most: int = 10
    flat: float = 0.9

    def length(self, along: Along, cost: float, slope: float) -> float | None:
        """See `Search`."""
        import numpy as np
        from scipy import optimize  # it takes half a second, for which other rules of updating have no use

        known: dict[float, tuple[float, float]] = {}

        def at(length: float) -> tuple[float, float]:
            if length not in known:
                known[length] = along(length)
            return known[length]

        with exclusive(warnings.catch_warnings()):
            warnings.simplefilter("ignore", RuntimeWarning)  # that nothing was found is what None says
            found = optimize.line_search(
                lambda x: at(float(x[0]))[0],
                lambda x: np.array([at(float(x[0]))[1]]),
                np.zeros(1),
                np.ones(1),
                np.array([slope]),
                cost,
                c2=self.flat,
                maxiter=self.most,
            )
        if found[0] is not None:
            return float(found[0])
        lower = {length: value for length, (value, _) in known.items() if value < cost}
        return min(lower, key=lambda length: lower[length], default=None)


@dataclass(frozen=True)
class Backtracking:
    """Half the length until the cost falls by a part of what the slope promises (Armijo): few costs are asked for.

    Attributes:
        part: of the promise.
        most: lengths that are tried.
    """

    part: float = 1e-4
    most: int = 20

    def length(self, along: Along, cost: float, slope: float) -> float | None:
        """See `Search`."""
        length = 1.0
        for _ in range(self.most):
            value = along(length)[0]
            if math.isfinite(value) and value <= cost + self.part * length * slope:
                return length
            length /= 2
        return None
