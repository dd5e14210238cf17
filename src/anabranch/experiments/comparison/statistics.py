"""Means with confidence intervals, and what pairs of runs with the same seed say of a difference."""

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

import numpy as np
from scipy import special

CONFIDENCE = 0.95

Name = TypeVar("Name", bound=Hashable)


@dataclass(frozen=True)
class Interval:
    """A mean and the bounds of its confidence interval (Student's t, 95 %); no bounds from one value, or of infinity.

    Attributes:
        chance: how likely a mean so far from 0 is where the true one is 0.
    """

    mean: float
    low: float | None
    high: float | None
    chance: float = field(default=1.0, compare=False)

    @property
    def half(self) -> float | None:
        """Of the interval's length."""
        return None if self.low is None or self.high is None else (self.high - self.low) / 2

    def times(self, factor: float) -> "Interval":
        """In another unit."""
        low, high = (None if value is None else factor * value for value in (self.low, self.high))
        if factor < 0:
            low, high = high, low
        return Interval(factor * self.mean, low, high, self.chance)

    @property
    def excludes_zero(self) -> bool:
        """Whether the value is beyond the noise. From one run nobody can tell."""
        return self.low is not None and self.high is not None and (self.low > 0 or self.high < 0)


def interval(values: Sequence[float], grain: float = 0.0) -> Interval:
    """Of the mean of `values`.

    Args:
        values: at least one.
        grain: the least standard deviation that they are taken to have, for equal values of a coarse measure are no
            proof.

    Raises:
        ValueError: there are none.
    """
    if not values:
        raise ValueError("no values have no mean")
    mean = math.fsum(values) / len(values)
    if len(values) == 1 or math.isinf(mean):
        return Interval(mean, None, None)
    error = max(float(np.std(values, ddof=1)), grain) / math.sqrt(len(values))
    half = float(special.stdtrit(len(values) - 1, (1 + CONFIDENCE) / 2)) * error
    chance = 2 * float(special.stdtr(len(values) - 1, -abs(mean) / error)) if error else float(mean == 0)
    return Interval(mean, mean - half, mean + half, chance)


def paired(one: Sequence[float], other: Sequence[float], grain: float = 0.0) -> Interval:
    """Of the differences `one` - `other`, run by run: what the runs of a seed share falls out. `grain` is theirs.

    Equal differences are those of a coarse measure, such as an error that is one example or two: they have at least the
    spread of a value that is known to a step, which is the least between two values here.
    """
    differences = [a - b for a, b in zip(one, other, strict=True)]
    steps = np.diff(np.unique(np.round([*one, *other], 12)))
    if len(steps) and np.allclose(differences, differences[0], rtol=1e-9, atol=0):
        grain = max(grain, float(steps.min()) / math.sqrt(12))
    return interval(differences, grain)


def paired_ratio(one: Sequence[float], other: Sequence[float], grain: float = 0.0) -> Interval:
    """Of the logarithms of the ratios `one` / `other`, run by run; positive values. `grain` is the logarithms'."""
    return interval([math.log(a / b) for a, b in zip(one, other, strict=True)], grain)


def beyond_chance(found: Mapping[Name, Interval]) -> set[Name]:
    """Which of several means are not 0, with 5 % of chance that any of them is there wrongly: Holm's correction."""
    certain = set[Name]()
    for name, value in sorted(found.items(), key=lambda item: item[1].chance):
        if value.chance > (1 - CONFIDENCE) / (len(found) - len(certain)):
            break
        certain.add(name)
    return certain
