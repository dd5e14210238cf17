"""The digests of a program's data and the sketches of its tensors, of which its `Fingerprint` consists."""

import copy
import zlib
from collections.abc import Callable
from contextlib import suppress
from numbers import Integral
from typing import Any

import numpy as np
import torch
from torch import Tensor

from anabranch.feed.digests import SAMPLED_VALUES, iter_leaves
from anabranch.feed.loaders import find_length
from anabranch.feed.part_loader import JobOrder
from anabranch.hosted.fingerprint import Digest, Fingerprint, measure_change
from anabranch.seeding import private_generators

_SKETCH_LENGTH = 256
_EXAMPLES = 64
_READY_BATCHES = 4  # in their place, if each item is a whole batch
_BATCHES = 2
_REPEATED = 1e-4


def sketch(values: Tensor) -> list[float]:
    """Return a count sketch of the flat `values`. Two of them lie about as far apart as their values do.

    Example:
        >>> x = torch.linspace(0, 1, 10_000)
        >>> round(measure_change(sketch(x), sketch(0.9 * x)), 3)
        0.1
    """
    draws = np.random.RandomState(0).randint(2 * _SKETCH_LENGTH, size=len(values))  # NumPy never changes this stream.
    signed = values.double().numpy() * (1 - 2 * (draws % 2))
    return [float(f"{x:.7g}") for x in np.bincount(draws // 2, signed, _SKETCH_LENGTH)]


def describe_data(order: JobOrder) -> Fingerprint:
    """Return the part of a fingerprint that is about the data in `order`."""
    source = order.source
    first = [order.seek(0, number)[0] for number in range(min(_BATCHES, order.length or _BATCHES))]
    length = 0 if source.is_stream else find_length(source.dataset)
    count = min(length, _READY_BATCHES if source.is_collated else _EXAMPLES)

    def load_batches() -> list[Any]:
        lists = [items[: source.microbatch] for items in first]
        if source.is_stream:  # Its examples have been loaded, so only another pass can show that they are random.
            lists = [order.seek(0, number)[0][: source.microbatch] for number in range(len(first))]
            order.seek(1, 0)
        examples = [copy.deepcopy(source.fetch(items)) for items in lists]
        with private_generators(0):
            return [source.collate(each) for each in examples]

    examples = Digest()
    if count and isinstance(first[0][0], Integral):
        with suppress(Exception):  # A sampler may leave out examples that cannot be loaded.
            examples = _digest_twice(lambda: source.fetch([number * length // count for number in range(count)]))
    return Fingerprint(length, examples, (order.recipe.batch, source.microbatch), _digest_twice(load_batches))


def _digest_twice(load: Callable[[], object]) -> Digest:
    """Return the parts of the digest of what `load` returns that another call repeats."""
    checksum, first = _digest(load())
    other_checksum, second = _digest(load())
    is_repeated = measure_change(first, second) <= _REPEATED
    return Digest(checksum if checksum == other_checksum else None, first if is_repeated else None)


def _digest(data: object) -> tuple[int, list[float]]:
    checksum = 0
    samples = [torch.zeros(0, device="cpu")]
    for leaf in iter_leaves(data):
        if isinstance(leaf, bytes):
            checksum = zlib.crc32(leaf, checksum)
            continue
        checksum = zlib.crc32(repr(tuple(leaf.shape)).encode(), checksum)
        if leaf.is_floating_point() or leaf.dtype == torch.uint8:  # Those may be the pixels of a decoded image.
            stride = (leaf.numel() // SAMPLED_VALUES) | 1
            samples.append(leaf.flatten()[::stride].cpu().float().nan_to_num(0.0, 0.0, 0.0))
        else:
            checksum = zlib.crc32(leaf.cpu().long().numpy().tobytes(), checksum)
    return checksum, sketch(torch.cat(samples))
