"""The digest of a loop's data in its checkpoints, by which a later run sees that it has other ones.

It reads only examples that are already in memory. Loading any other could change what the loop gets, so of those it
has only the number. So it has of data that the script may have drawn after `spread`, which restores the generators.
"""

import random
from collections.abc import Sequence, Sized
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset

from anabranch.feed.digests import digest_values
from anabranch.hosted.fingerprint import Digest

_EXAMPLES = 64


def hash_generators() -> int:
    """Return a number that changes with each draw from the global generators of torch, NumPy and Python."""
    of_numpy = [np.asarray(x).tobytes() for x in np.random.get_state(legacy=False)["state"].values()]
    return hash((torch.get_rng_state().numpy().tobytes(), *of_numpy, random.getstate()))


def digest_data(loader: Any, *, may_be_drawn: bool) -> list[Any] | None:
    """Return the length of the data of `loader` and the fields of their `Digest`, or None for a stream."""
    dataset: Any = loader.dataset if isinstance(loader, DataLoader) else None
    if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
        return None
    length = len(dataset)
    count = min(length, _EXAMPLES)
    if may_be_drawn or not _is_in_memory(dataset):
        return [length]
    return [length, *digest_values([dataset[n * length // count] for n in range(count)])]  # type: ignore[index]


def are_other_data(own: Sequence[Any] | None, stored: Sequence[Any] | None) -> bool:
    """Return whether these two results of `digest_data` show a difference beyond rounding."""
    return bool(own and stored and (own[0] != stored[0] or Digest(*own[1:]).differs(Digest(*stored[1:]))))


def _is_in_memory(dataset: Any) -> bool:
    if type(dataset) is Subset:
        return _is_in_memory(dataset.dataset)
    return type(dataset) in (TensorDataset, Tensor, np.ndarray, list, tuple)
