"""The digests of a program's data in its `Fingerprint`."""

import copy
from collections.abc import Callable
from contextlib import suppress
from numbers import Integral
from typing import Any

from anabranch.feed.digests import digest_values
from anabranch.feed.loaders import find_length
from anabranch.feed.part_loader import JobOrder
from anabranch.hosted.fingerprint import Digest, Fingerprint, measure_change
from anabranch.seeding import private_generators

_EXAMPLES = 64
_READY_BATCHES = 4  # in their place, if each item is a whole batch
_BATCHES = 2
_REPEATED = 1e-4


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
    checksum, first = digest_values(load())
    other_checksum, second = digest_values(load())
    is_repeated = measure_change(first, second) <= _REPEATED
    return Digest(checksum if checksum == other_checksum else None, first if is_repeated else None)
