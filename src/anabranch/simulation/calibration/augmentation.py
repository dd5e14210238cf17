"""The speed of augmentation: minibatches of several sizes are changed, and what that takes is fitted."""

import math
import statistics
from collections import defaultdict
from itertools import cycle, product
from time import perf_counter

import torch

from anabranch.data.augmentation.description import Augmentation
from anabranch.data.augmentation.rows import Augmented
from anabranch.simulation.calibration.fit import fit_terms
from anabranch.simulation.calibration.steps import examples
from anabranch.simulation.cluster import AugmentationSpeed

SHAPES = ((1, 28, 28), (3, 32, 32), (1, 64, 64), (3, 64, 64))  # of pictures: channels, height, width
BATCHES = (10, 100)
MOVED, DEFORMED = Augmentation.parse("digits"), Augmentation.parse("digits,elastic=34")

Case = tuple[tuple[int, int, int], int, bool]
"""The shape of the pictures, how many a minibatch has, and whether they are deformed."""


def augmentation_speed(rounds: int, seconds: float) -> AugmentationSpeed:
    """That of this core, from so many rounds over all cases, each timed for so many `seconds`."""
    times: dict[Case, list[float]] = defaultdict(list)
    for _ in range(rounds):
        for shape, batch in product(SHAPES, BATCHES):
            read = _seconds(shape, batch, None, seconds)  # which training steps count as theirs
            for ranges in (MOVED, DEFORMED):
                times[shape, batch, ranges is DEFORMED].append(_seconds(shape, batch, ranges, seconds) - read)
    # Nothing that was disturbed so much that it took no time at all can be fitted.
    known = {case: found for case, mine in times.items() if (found := statistics.median(mine)) > 0}
    terms = [
        (1.0, batch * shape[1] * shape[2], elastic * batch * shape[1] * shape[2]) for shape, batch, elastic in known
    ]
    once, moved, deformed = fit_terms(terms, list(known.values()))
    return AugmentationSpeed(_speed(moved), _speed(deformed), once)


def _seconds(shape: tuple[int, int, int], batch: int, ranges: Augmentation | None, seconds: float) -> float:
    """The mean time in which a minibatch is read, and changed within `ranges`."""
    source = examples(math.prod(shape))
    rows = source if ranges is None else Augmented(source, ranges, shape, seed=0, epoch=0)
    order = torch.randperm(len(source), generator=torch.Generator().manual_seed(0))
    batches = cycle(torch.split(order[: len(order) // batch * batch], batch))
    rows.take(next(batches))
    began, made = perf_counter(), 0
    while (spent := perf_counter() - began) < seconds or not made:
        rows.take(next(batches))
        made += 1
    return spent / made


def _speed(cost: float) -> float:
    return 1 / cost if cost else math.inf
