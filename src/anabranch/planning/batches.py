"""The division of a planned batch into passes, and into the shares of sites that split it."""

import math
from collections.abc import Sequence

from anabranch.planning.workers import Share
from anabranch.simulation.parallelism import WorkerLayout
from anabranch.utils.shares import count_pieces, divide_by_speeds


def count_passes(layout: WorkerLayout, batch: int) -> int:
    """Return the number of microbatches in a worker's step on `batch` examples."""
    return math.ceil(math.ceil(batch / layout.data) / (layout.microbatch or batch))


def divide_into_passes(shares: Sequence[Share]) -> tuple[int, int]:
    """Return the size and the number of the passes in which the first site could compute the batch of all sites.

    If no size between its planned pass and half of that divides the batch, their product is the nearest to it.
    """
    batch = sum(share.batch for share in shares)
    layout = shares[0].step.layout
    most = math.ceil(shares[0].batch / layout.data / count_passes(layout, shares[0].batch))
    sizes = [layout.data * count for count in range(most, (most - 1) // 2, -1)]
    return min(((size, max(1, round(batch / size))) for size in sizes), key=lambda pair: abs(math.prod(pair) - batch))


def split_batch(shares: Sequence[Share]) -> tuple[tuple[float, ...], float]:
    """Return the fraction of each batch that running sites give each other, and the seconds of their longest step.

    They divide it more coarsely than the plan's `shares` do, and regardless of their numbers of GPUs.
    """
    batch = math.prod(divide_into_passes(shares))
    speeds = [share.batch / share.step.seconds for share in shares]
    counts = divide_by_speeds(batch, speeds, count_pieces(batch, len(shares)))

    def time_step(share: Share, count: int) -> float:
        devices = share.step.layout.data
        return share.step.seconds * math.ceil(count / devices) / math.ceil(share.batch / devices)

    longest = max(map(time_step, shares, counts))
    return tuple(count / batch for count in counts), longest * sum(share.batch for share in shares) / batch
