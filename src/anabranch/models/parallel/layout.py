"""How an array [batch, …] lies on the ranks of one replica: which part of it each of them has, or wants.

the rows of a picture on two ranks, and what filters of 3 by 3 pixels want of them

rank 0  ████████            ████████▒
rank 1          ████████           ▒████████
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

Shape = tuple[int, ...]
"""Of one example."""
Interval = tuple[int, int]
"""From one place up to, and without, another."""
Box = tuple[Interval, ...]
"""An interval of each axis, that of the examples first."""

EXAMPLES, UNITS, ROWS = 0, 1, 2
"""Axes: of a batch, of an example's units (the channels of a picture), and of a picture's rows."""

WORD = 4
"""Units that share a word of noise, and so a rank."""


@dataclass(frozen=True)
class Layout:
    """An interval of one axis for each rank.

    Attributes:
        shape: of one example.
        axis: which is cut.
        intervals: of that axis, by rank; of the examples they are shares, as many as there are ranks.
    """

    shape: Shape
    axis: int
    intervals: tuple[Interval, ...]

    def boxes(self, examples: int) -> list[Box]:
        """Each rank's part of an array of so many examples; one without any values where it has none."""
        return [self._box(examples, interval) for interval in self.intervals]

    def _box(self, examples: int, interval: Interval) -> Box:
        box = [(0, length) for length in (examples, *self.shape)]
        if self.axis == EXAMPLES:
            start, stop = (examples * edge // len(self.intervals) for edge in interval)
            interval = start, stop
        box[self.axis] = interval
        return tuple(box)


def is_picture(shape: Shape) -> bool:
    """Whether these are maps with rows and columns."""
    return len(shape) == 3


def evenly(length: int, ranks: int, step: int = 1) -> tuple[Interval, ...]:
    """`length` places for so many ranks, as equal as can be; the cuts are at multiples of `step`."""
    whole = -(-length // step)
    edges = [min(length, whole * rank // ranks * step) for rank in range(ranks + 1)]
    return tuple(pairwise(edges))


def given_to(length: int, ranks: Sequence[bool]) -> tuple[Interval, ...]:
    """All of `length` places for some ranks, nothing for the others."""
    return tuple((0, length if has else 0) for has in ranks)


def overlap(a: Box, b: Box) -> Box | None:
    """What two boxes have in common, if anything."""
    found = tuple((max(p, r), min(q, s)) for (p, q), (r, s) in zip(a, b, strict=True))
    return found if all(start < stop for start, stop in found) else None


def within(inner: Box, outer: Box) -> tuple[slice, ...]:
    """Where `inner` lies in memory that holds `outer`."""
    return tuple(slice(p - r, q - r) for (p, q), (r, _) in zip(inner, outer, strict=True))


def lengths(box: Box) -> list[int]:
    """The shape of memory for it."""
    return [stop - start for start, stop in box]
