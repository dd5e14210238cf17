"""Fast random number generators for sampling binary units, using 16 random bits per unit.

Sixteen bits decide a unit's state, so its probability is rounded to a multiple of 2^-16.

`Noise` is a sequential stream from SFC64, the generator of Chris Doty-Humphrey's PractRand (64-bit words, period at
least 2^64). It uses NumPy's seeding, so its words equal those of `numpy.random.SFC64(seed)`.

`sample_per_example` keys the noise by example index, so it is the same on any rank and in any order. It uses SplitMix64
(Steele, Lea & Flood 2014, as in Vigna's public-domain code), whose n-th output is a hash of seed + n · γ alone.
"""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from anabranch.kernels.kernel import Array, compiled, kernel_helper

UnitOffsets = tuple[int, int]
"""The numbers of a layer's units before and after this rank's shard. The first is a multiple of 4."""
ALL_UNITS: UnitOffsets = (0, 0)

_GAMMA, _FIRST, _SECOND = (np.uint64(n) for n in (0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB))


class Noise:
    """An SFC64 random number stream that Numba kernels can draw from.

    Args:
        seed: Nonnegative seed of the stream.

    Attributes:
        state: RNG state, [4] uint64. Kernels advance it in place.
    """

    def __init__(self, seed: int) -> None:
        self.state: Array = np.zeros(4, np.uint64)
        self.seed(seed)

    def get_shard_state(self, offsets: UnitOffsets) -> Array:
        """Return the RNG state array that a kernel needs to sample only this rank's shard of a layer.

        For a shard, the array is [6]: `state`, which becomes a view of it, and the numbers of 64-bit words to skip
        before and after each row. For a full layer it is `state` itself.
        """
        if offsets == ALL_UNITS:
            return self.state
        memory = np.zeros(6, np.uint64)
        memory[:4], memory[4], memory[5] = self.state, offsets[0] // 4, count_words64(offsets[1])
        self.state = memory[:4]
        return memory

    def seed(self, seed: int) -> None:
        """Restart the stream from `seed`."""
        state: dict[str, Any] = dict(np.random.SFC64(seed).state)
        self.state[:] = state["state"]["state"]

    def get_state(self) -> Tensor:
        """Return a copy of the RNG state as a byte tensor."""
        return torch.tensor(self.state.view(np.uint8))

    def set_state(self, state: Tensor) -> None:
        """Restore an RNG state that `get_state` returned."""
        self.state[:] = state.numpy().view(np.uint64)

    def words(self, rows: int, columns: int, offsets: UnitOffsets = ALL_UNITS) -> Array:
        """Draw random 16-bit integers ("words") of shape [rows, columns].

        Each row consumes whole 64-bit words, including the words for the units of other shards.
        """
        before, after = offsets
        words = np.empty((rows, count_words64(before + columns + after)), np.uint64)
        _draw(self.state, words)
        return words.view(np.uint16)[:, before : before + columns]


@kernel_helper
def count_words64(columns: int) -> int:
    """Return how many 64-bit random integers are needed to supply `columns` 16-bit random integers."""
    return (columns + 3) // 4


def sample_binary_states(probability: Tensor, noise: Noise, offsets: UnitOffsets = ALL_UNITS) -> Tensor:
    """Draw a Bernoulli sample (0 or 1) for each element of `probability`, using the RNG `noise`.

    The result has the shape [rows, columns] and the dtype of `probability`.

    This is the unfused equivalent of the sampling in `sample_hidden`, and consumes the same random words.
    """
    rows, columns = probability.shape
    words = noise.words(rows, columns) if offsets == ALL_UNITS else noise.words(rows, columns, offsets)
    return words_to_states(probability, words)


def words_to_states(probability: Tensor, words: Array) -> Tensor:
    """Turn random 16-bit integers `words` into Bernoulli samples: 1 where (word + 0.5) / 2^16 < probability.

    `words` has shape [rows, columns].
    """
    numbers = torch.from_numpy(words.astype(np.int32)).to(probability.device)
    return ((numbers + 0.5) < probability * 65536).to(probability.dtype)


@compiled
def _draw(state: Array, words: Array) -> None:
    for i in range(len(words)):
        sfc64(state, words[i])


@kernel_helper
def draw_shard_words(state: Array, words: Array) -> None:
    """Draw the random bits that one example needs to sample this rank's shard of a layer, into the array `words`.

    The RNG skips the bits that belong to the other ranks' shards. `state` comes from `Noise.get_shard_state`.
    """
    if len(state) > 4:
        _skip(state, state[4])
    sfc64(state, words)
    if len(state) > 4:
        _skip(state, state[5])


@kernel_helper
def _skip(state: Array, count: Any) -> None:
    unused = np.empty(1, np.uint64)
    for _ in range(count):
        sfc64(state, unused)


@kernel_helper
def sfc64(state: Array, words: Array) -> None:
    """Fill the uint64 array `words` from the SFC64 generator, and advance its `state` in place."""
    a, b, c, counter = state[0], state[1], state[2], state[3]
    for i in range(len(words)):
        word = a + b + counter
        a = b ^ (b >> np.uint64(11))
        b = c + (c << np.uint64(3))
        c = ((c << np.uint64(24)) | (c >> np.uint64(40))) + word
        counter += np.uint64(1)
        words[i] = word
    state[0], state[1], state[2], state[3] = a, b, c, counter


def sample_per_example(probability: Tensor, indices: Tensor, seed: int) -> Tensor:
    """Draw Bernoulli samples that depend on each example's index and `seed`, but not on how examples are batched.

    Args:
        probability: Probability of each unit, [rows, columns]. The result has the same dtype.
        indices: Index of each row's example, [rows] int64.
        seed: Nonnegative seed of the noise.
    """
    return words_to_states(probability, _words(indices.numpy(), probability.shape[1], seed))


def _words(indices: Array, columns: int, seed: int) -> Array:
    """Return random 16-bit integers of shape [rows, columns]. Row i depends only on `indices[i]` and `seed`."""
    width = count_words64(columns)
    counter = indices.astype(np.uint64)[:, None] * np.uint64(width) + np.arange(1, width + 1, dtype=np.uint64)
    z: Array = counter * _GAMMA + np.uint64(seed)
    z = (z ^ (z >> np.uint64(30))) * _FIRST
    z = (z ^ (z >> np.uint64(27))) * _SECOND
    words: Array = (z ^ (z >> np.uint64(31))).view(np.uint16)
    return words[:, :columns]
