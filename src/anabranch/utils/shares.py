"""The division of a batch by speeds, for workers and for sites alike."""

import heapq
import math
from collections.abc import Sequence
from enum import Enum
from functools import total_ordering
from itertools import accumulate, pairwise

LEAST_GAIN = 1.05
"""The factor by which another division must shorten the longest step. Steps vary by less without a cause."""

_MAX_PIECES = 32  # Each count is another shape, for which `torch.compile` may compile.


@total_ordering
class Parts(Enum):
    """A site's finding on the parts of a microbatch. The highest value of any site holds for the job."""

    UNKNOWN = 0
    WANTED = 1  # The site cuts microbatches, but has no room to compare one with its parts.
    EVEN = 2  # They add up as the loss shows, and its denominator has so far followed the examples.
    MEAN = 3  # They add up by their examples, whatever the loss shows.
    SUM = 4  # They add up without any weights.
    WEIGHTED = 5  # They add up by the denominators of a mean, which differ between examples.
    DIVIDED = 6  # They add up by the numbers that divide a sum.
    DIFFERENT = 7  # They do not add up, or that could not be found out.
    UNDIVIDED = 8  # Not even whole microbatches are sure to add up.

    def __lt__(self, other: "Parts") -> bool:
        return bool(self.value < other.value)

    @property
    def add_up(self) -> bool:
        """Whether a site that has all parts of a microbatch gets its gradient."""
        return Parts.EVEN <= self < Parts.DIFFERENT

    @property
    def may_be_apart(self) -> bool:
        """Whether that also holds if the parts are at different sites, which know only their own denominators."""
        return Parts.EVEN <= self <= Parts.SUM


class Ending(Enum):
    """A site's request to end the job's training with a round. The highest value of any site holds."""

    NONE = 0
    AFTER_STEP = 1
    AT_ONCE = 2  # The site's loop has finished, so no site may apply the gradient of that round.


def count_pieces(batch: int, workers: int, least: int = 1) -> int:
    """Return the number of pieces into which the `workers` divide a `batch`. Each has `least` examples or more."""
    return max(1, batch // max(least, math.ceil(batch / max(_MAX_PIECES, 2 * workers))))


def divide_by_speeds(examples: int, speeds: Sequence[float], pieces: int | None = None) -> list[int]:
    """Divide the `examples` among workers with these `speeds`, so that the slowest ends as soon as possible.

    Each gets a whole number of nearly equal `pieces`, and at least one while there are any. Default: single examples.

    Example:
        >>> divide_by_speeds(12, [2.0, 1.0, 0.001])
        [8, 3, 1]
    """
    total = pieces or examples
    counts = [int(place < total) for place in range(len(speeds))]
    endings = [(2 / speed, place) for place, speed in enumerate(speeds)]  # with one more piece
    heapq.heapify(endings)
    for _ in range(total - sum(counts)):
        place = endings[0][1]
        counts[place] += 1
        heapq.heapreplace(endings, ((counts[place] + 1) / speeds[place], place))
    ends = [examples * end // total for end in accumulate(counts, initial=0)]
    return [stop - start for start, stop in pairwise(ends)]
