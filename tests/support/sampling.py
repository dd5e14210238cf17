"""Small samples of cross products, in which every value of every axis occurs."""

import random
from collections.abc import Iterable
from typing import Any


def sample_product(seed: int | str, *axes: Iterable[Any]) -> list[tuple[Any, ...]]:
    """Return as many combinations as the longest axis has values."""
    rng = random.Random(seed)
    *others, last = map(list, axes)
    orders = [*(rng.sample(axis, len(axis)) for axis in others), last]
    count = max(map(len, orders))
    return [tuple(order[number % len(order)] for order in orders) for number in range(count)]
