"""Examples dealt to workers by their classes, as in federated learning. Every worker gets as many.

sorted:K          sorted by class, cut into K runs a worker, which are dealt at random (McMahan et al. 2017: K = 2)
dirichlet:ALPHA   each worker draws its shares of the classes from a symmetric Dirichlet distribution, and examples by
                  them while there are any. Hsu, Qi & Brown 2019 call α what is ALPHA times the classes here.
"""

import math
from typing import Any

import numpy as np
import torch
from torch import Tensor

from anabranch.data import sharding
from anabranch.errors import UsageError, flag
from anabranch.seeding import numpy_generator

SHUFFLED = "shuffled"
_STREAM = int.from_bytes(b"deal")


def arranged(labels: Tensor, deal: str, workers: int, seed: int) -> Tensor:
    """An order [n] of the examples in which `sharding.shard` gives each worker what `deal` says.

    Raises:
        UsageError: there is no such deal.
    """
    n, (kind, number), chance = len(labels), _parsed(deal), numpy_generator(_STREAM, seed)
    places = [sharding.shard(n, rank, workers, seed) for rank in range(workers)]
    by_class = np.lexsort((chance.random(n), labels.numpy()))
    if kind == "sorted":
        runs = np.array_split(by_class, min(n, int(number) * workers))
        dealt = [runs[one] for one in chance.permutation(len(runs))] if number > 1 else runs
    else:
        left, dealt = np.bincount(labels.numpy()), list[Any]()
        ends = left.cumsum()
        for own in places:
            shares, wanted = chance.dirichlet(np.full(len(left), number)) + 1e-300, len(own)
            while wanted:
                odds = shares * (left > 0)
                taken = np.minimum(chance.multinomial(wanted, odds / odds.sum()), left)
                dealt += [by_class[start : start + count] for start, count in zip(ends - left, taken, strict=True)]
                left, wanted = left - taken, wanted - taken.sum()
    return torch.from_numpy(np.concatenate(dealt))[torch.cat(places).argsort()]


def _parsed(deal: str) -> tuple[str, float]:
    kind, _, text = ("sorted:1" if deal == "sorted" else deal).partition(":")
    try:
        number = {"sorted": int, "dirichlet": float}[kind](text)
    except (KeyError, ValueError):
        number = 0
    if not 0 < number < math.inf:
        raise UsageError(f"{flag('deal')} {deal} is none of {SHUFFLED}, sorted, sorted:2 and dirichlet:0.3: use such.")
    return kind, number
