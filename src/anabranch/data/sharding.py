"""Deterministic assignment of training examples to workers and batches.

The functions are pure: they depend only on (n, rank, size, seed, epoch).

    n = 7 examples, size = 2 workers, batch_size = 2, seed = 0

               rank 0       rank 1
    shard       5 2 4 3      0 1 6     examples, the same in every epoch
    epoch 0    [0 1][3 2]   [0 2][1]   positions in the shard: two steps on either rank
    epoch 1    [3 2][1 0]   [2 1][0]

Shards are the same in every epoch, so the layer outputs of a deep belief network stay on the rank that computed them
(De Filippo De Grazia, Stoianov and Zorzi 2012, flowchart steps 1* and 9*).
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain
from typing import Any, overload

import numpy as np
import torch
from torch import Tensor

from anabranch.errors import UsageError, flag
from anabranch.seeding import derive_item_seeds, derive_seed, generator, numpy_generator

# Separate RNG streams keep these permutations independent of other uses of the same seed.
_SHARD_STREAM = int.from_bytes(b"shard")
_EPOCH_STREAM = int.from_bytes(b"epoch")
_DRAW_STREAM = int.from_bytes(b"draw")

_ROUNDS = 6  # of the Feistel network

BLOCK_STEPS = 256  # Batches whose indices are prepared together. An epoch can have millions.
MAX_STORED_ORDER = 1 << 20
"""The number of windows of token ids above which their order is computed, instead of being drawn and stored."""


@dataclass(frozen=True)
class ComputedIndices:
    """A stand-in for an int64 tensor [length], whose values `lookup` computes from a tensor of positions."""

    length: int
    lookup: Callable[[Tensor], Tensor]

    def __len__(self) -> int:
        return self.length

    @overload
    def __getitem__(self, positions: Tensor) -> Tensor: ...

    @overload
    def __getitem__(self, positions: slice) -> "ComputedIndices": ...

    def __getitem__(self, positions: Tensor | slice) -> "Tensor | ComputedIndices":
        if isinstance(positions, Tensor):
            return self.lookup(positions)
        span = range(self.length)[positions]
        return ComputedIndices(len(span), lambda index: self.lookup(span.start + span.step * index))


Indices = Tensor | ComputedIndices


def materialize(indices: Indices) -> Tensor:
    """Return `indices` as a tensor."""
    return indices if isinstance(indices, Tensor) else indices[torch.arange(len(indices), device="cpu")]


def make_range(start: int, stop: int, step: int = 1) -> Indices:
    """Return `torch.arange(start, stop, step)`, or an equal sequence that takes no memory if it is long."""
    if len(span := range(start, stop, step)) <= MAX_STORED_ORDER:
        return torch.arange(start, stop, step)
    return ComputedIndices(len(span), lambda positions: start + step * positions)


def compute_permutation(n: int, seed: int) -> ComputedIndices:
    """Return a pseudorandom permutation of 0..n-1 that takes no memory.

    A Feistel network permutes the numbers below a power of 4. It is applied again until the result is below `n`
    (cycle walking; Black & Rogaway 2002).
    """
    bits = np.uint64(((n - 1).bit_length() + 1) // 2)
    mask = (np.uint64(1) << bits) - np.uint64(1)
    keys = [derive_seed(seed, number) for number in range(_ROUNDS)]

    def lookup(positions: Tensor) -> Tensor:
        values = positions.numpy().astype(np.uint64)
        pending = np.ones(values.shape, bool)
        while pending.any():
            left, right = values[pending] >> bits, values[pending] & mask
            for key in keys:
                left, right = right, left ^ (derive_item_seeds(key, right) & mask)
            values[pending] = (left << bits) | right
            pending = values >= n
        return torch.from_numpy(values.astype(np.int64))

    return ComputedIndices(n, lookup)


def concatenate(parts: Sequence[Indices]) -> Indices:
    """Join sequences of indices, as `torch.cat` does."""
    if len(stored := [part for part in parts if isinstance(part, Tensor)]) == len(parts):
        return torch.cat(stored)

    def lookup(positions: Tensor) -> Tensor:
        values, first = torch.empty_like(positions), 0
        for part in parts:
            inside = (positions >= first) & (positions < first + len(part))
            values[inside] = part[positions[inside] - first]
            first += len(part)
        return values

    return ComputedIndices(sum(map(len, parts)), lookup)


def iter_blocks(members: Indices, order: Indices, steps: int, start: int, block: int) -> Iterator[Sequence[Tensor]]:
    """Yield the batches `members[order].tensor_split(steps)[start:]`, in blocks of `block` batches."""
    size, larger = divmod(len(order), steps)
    for first in range(start, steps, block):
        sizes = [size + (step < larger) for step in range(first, min(first + block, steps))]
        begin = first * size + min(first, larger)
        yield torch.split(members[order[torch.arange(begin, begin + sum(sizes), device="cpu")]], sizes)


def shard(n: int, rank: int, size: int, seed: int) -> Tensor:
    """Return the indices (int64) of the examples in the shard of `rank`.

    The shards of the `size` ranks form a random partition of 0..n-1, and their lengths differ by at most one.

    Raises:
        UsageError: There are more workers than examples, or `rank` is out of range.
    """
    return _order(n, seed)[_shard_slice(n, rank, size)].clone()


def _shard_slice(n: int, rank: int, size: int) -> slice:
    _check_workers(n, size)
    _check_rank(rank, size)
    start = rank * (n // size) + min(rank, n % size)
    return slice(start, start + shard_length(n, rank, size))


def assign_examples(n: int, rank: int, size: int, seed: int, *, computed: bool) -> Indices:
    """Return `shard(n, rank, size, seed)`, or if `computed`, a shard of another partition that takes no memory."""
    if not computed:
        return shard(n, rank, size, seed)
    return compute_permutation(n, derive_seed(_SHARD_STREAM, seed))[_shard_slice(n, rank, size)]


def shuffle_shard(length: int, epoch: int, rank: int, seed: int, *, computed: bool = False) -> Indices:
    """Return the order in which `rank` visits the `length` positions of its shard in `epoch`."""
    if computed:
        return compute_permutation(length, derive_seed(_EPOCH_STREAM, seed, epoch, rank))
    return _draw_epoch_order(length, epoch, rank, seed)


def _draw_epoch_order(length: int, epoch: int, rank: int, seed: int) -> Tensor:
    return torch.randperm(length, generator=generator(_EPOCH_STREAM, seed, epoch, rank))


@lru_cache(maxsize=1)
def _order(n: int, seed: int) -> Tensor:
    """Return the random permutation of the `n` example indices from which the workers' shards are sliced.

    It is cached because each simulated rank requests it.
    """
    return torch.randperm(n, generator=generator(_SHARD_STREAM, seed))


def shard_length(n: int, rank: int, size: int) -> int:
    """Return the number of examples in the shard of `rank`. The first `n % size` ranks have one extra example."""
    return n // size + (rank < n % size)


def steps_per_epoch(n: int, size: int, batch_size: int) -> int:
    """Return the number of batches that every rank processes per epoch.

    This is the size of the largest shard divided by `batch_size`, rounded up.

    Raises:
        UsageError: There are more workers than examples, or `batch_size` does not fit the shards.
    """
    check_sharding(n, size, batch_size)
    return -(-shard_length(n, 0, size) // batch_size)


def smallest_batch(n: int, size: int, batch_size: int) -> int:
    """Return the size of the smallest batch that any rank gets, in synchronous or asynchronous training.

    Raises:
        UsageError: There are more workers than examples, or `batch_size` does not fit the shards.
    """
    synchronous = n // size // steps_per_epoch(n, size, batch_size)
    lengths = (n // size, shard_length(n, 0, size))
    return min(synchronous, *(length // -(-length // batch_size) for length in lengths))


def epoch_batches(n: int, epoch: int, rank: int, size: int, seed: int, batch_size: int) -> list[Tensor]:
    """Return the shuffled batches of worker `rank` for one epoch, as tensors of indices into its shard.

    There are `steps_per_epoch` of them, all int64.

    Each position occurs exactly once. Batch sizes differ by at most one and never exceed `batch_size`.

    Raises:
        UsageError: There are more workers than examples, `batch_size` does not fit the shards, or `rank` is out of
            range.
    """
    steps = steps_per_epoch(n, size, batch_size)
    _check_rank(rank, size)
    order = _draw_epoch_order(shard_length(n, rank, size), epoch, rank, seed)
    return list(torch.tensor_split(order, steps))


def iter_joint_batches(
    n: int, epoch: int, size: int, seed: int, batch_size: int, start: int = 0, *, computed: bool
) -> Iterator[Tensor]:
    """Yield the example indices of each step of `epoch` from number `start`, concatenated over all `size` ranks."""
    steps, by_rank = steps_per_epoch(n, size, batch_size), []
    for rank in range(size):
        members = assign_examples(n, rank, size, seed, computed=computed)
        order = shuffle_shard(len(members), epoch, rank, seed, computed=computed)
        by_rank.append(chain.from_iterable(iter_blocks(members, order, steps, start, BLOCK_STEPS)))
    return map(torch.cat, zip(*by_rank, strict=True))


def sample_indices(n: int, fraction: float, number: int, stream: int, seed: int) -> Tensor:
    """Sample a `fraction` of the indices 0..n-1 without replacement. At least one index is returned.

    `number` counts the successive samples of one RNG `stream`, such as a rank. Streams are independent.
    """
    count = min(max(round(fraction * n), 1), n)
    return torch.randperm(n, generator=generator(_DRAW_STREAM, seed, number, stream))[:count]


def check_sharding(n: int, size: int, batch_size: int) -> None:
    """Check that `n` examples can be split among `size` workers into non-empty batches of at most `batch_size`.

    Raises:
        UsageError: There are more workers than examples, or `batch_size` does not fit the shards.
    """
    _check_workers(n, size)
    if batch_size < 1:
        raise UsageError(f"The batch size must be at least 1, got {batch_size}.")
    smallest, uneven = n // size, n % size != 0
    if batch_size > smallest:
        or_fewer_workers = "" if size == 1 else ", or fewer workers"
        raise UsageError(
            f"Batch size {batch_size} is larger than {_describe_smallest_shard(n, size)}. "
            f"Use {flag('batch_size')} {smallest} or less{or_fewer_workers}."
        )
    if batch_size == 1 and uneven:
        # Larger batches absorb the difference of one example; batches of one would leave a rank without any.
        workers = next(count for count in range(size, 0, -1) if n % count == 0)
        larger_batch_size_or = f"{flag('batch_size')} 2 or more, or " if smallest > 1 else ""
        raise UsageError(
            f"{n} examples do not divide evenly among {size} workers, so with batch size 1 some workers would have an "
            f"empty last batch. Use {larger_batch_size_or}{workers} worker{'s' if workers > 1 else ''}."
        )


def _describe_smallest_shard(n: int, size: int) -> str:
    if size == 1:
        return f"the {n} examples"
    spread = f"on each of {size} workers" if n % size == 0 else f"of {n} on {size} workers"
    return f"the smallest shard ({n // size} examples {spread})"


def _check_workers(n: int, size: int) -> None:
    if size < 1:
        raise UsageError(f"The number of workers must be at least 1, got {size}.")
    if size > n:
        raise UsageError(
            f"Cannot split {n} examples among {size} workers. Reduce the number of workers to {max(n, 1)}, or add data."
        )


def _check_rank(rank: int, size: int) -> None:
    if not 0 <= rank < size:
        raise UsageError(f"Rank {rank} is out of range for {size} workers. Use a rank from 0 to {size - 1}.")


SHUFFLED = "shuffled"
_STREAM = int.from_bytes(b"deal")


def order_for_partition(
    labels: Tensor, partition: str, workers: int, seed: int, *, uniform_prior: bool = False
) -> Tensor:
    """Reorder the examples so that the workers' shards have skewed (non-IID) class distributions.

    Return a permutation of shape [n], to be applied before `shard`.

    Shard sizes are unchanged. Two partitions from federated learning are supported:

    - `sorted:K` sorts the examples by class, splits them into K blocks per worker and assigns the blocks at random
      (McMahan et al. 2017 use K = 2).
    - `dirichlet:ALPHA` draws each worker's class proportions from Dirichlet(α p), where p holds the class frequencies
      (Hsu, Qi & Brown 2019), and samples by these proportions from the remaining examples. α is ALPHA times the number
      of classes, so equally frequent classes each have the concentration ALPHA.

    With `uniform_prior`, p is uniform instead. Runs that were started with that partition need it to resume.
    """
    n, (kind, number), rng = len(labels), _parse_partition(partition), numpy_generator(_STREAM, seed)
    shards = [shard(n, rank, workers, seed) for rank in range(workers)]
    by_class = np.lexsort((rng.random(n), labels.numpy()))
    if kind == "sorted":
        blocks = np.array_split(by_class, min(n, int(number) * workers))
        assigned = [blocks[block] for block in rng.permutation(len(blocks))] if number > 1 else blocks
    else:
        remaining, assigned = np.bincount(labels.numpy()), list[Any]()
        ends = remaining.cumsum()
        present = remaining > 0
        prior = np.ones(len(remaining)) if uniform_prior else np.where(present, remaining * present.sum() / n, 1.0)
        for indices in shards:
            shares, needed = rng.dirichlet(number * prior) + 1e-300, len(indices)
            while needed:
                odds = shares * (remaining > 0)
                taken = np.minimum(rng.multinomial(needed, odds / odds.sum()), remaining)
                assigned += [
                    by_class[start : start + count] for start, count in zip(ends - remaining, taken, strict=True)
                ]
                remaining, needed = remaining - taken, needed - taken.sum()
    return torch.from_numpy(np.concatenate(assigned))[torch.cat(shards).argsort()]


def _parse_partition(partition: str) -> tuple[str, float]:
    kind, _, text = ("sorted:1" if partition == "sorted" else partition).partition(":")
    try:
        number = {"sorted": int, "dirichlet": float}[kind](text)
    except (KeyError, ValueError):
        number = 0
    if not 0 < number < math.inf:
        raise UsageError(
            f"Invalid {flag('partition')} '{partition}'. Use {SHUFFLED}, sorted, sorted:K (such as sorted:2) or "
            "dirichlet:ALPHA (such as dirichlet:0.3)."
        )
    return kind, number
