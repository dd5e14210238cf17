"""Cheap noise: 64 random bits serve four binary units.

SFC64, the small fast chaotic generator of Chris Doty-Humphrey's PractRand (64-bit words, period at least 2^64), with
NumPy's seeding: the words are those of `numpy.random.SFC64(seed)`. Sixteen bits decide a unit's state, so that its
probability is rounded to a multiple of 2^-16.

Noise that belongs to an example by its number: the same whoever draws it, in whatever order, on whichever rank.

SplitMix64 (Steele, Lea & Flood 2014, in the form of Vigna's public-domain code): its output number n is a mixture of
seed + n · γ and of nothing before it.
"""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from anabranch.kernels.kernel import Array, compiled, inside

Place = tuple[int, int]
"""How many units of a layer come before those that are here, a multiple of 4, and how many after them."""
ALL: Place = (0, 0)

_GAMMA, _FIRST, _SECOND = (np.uint64(n) for n in (0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB))


class Noise:
    """An explicit stream of random words.

    Args:
        seed: of the stream; not negative.

    Attributes:
        state: [4] uint64; kernels that draw from the stream move it on.
    """

    def __init__(self, seed: int) -> None:
        self.state: Array = np.zeros(4, np.uint64)
        self.seed(seed)

    def of_units(self, place: Place) -> Array:
        """The stream for kernels that compute some units of a layer: [6], of which the first ones are `state`."""
        if place == ALL:
            return self.state
        memory = np.zeros(6, np.uint64)
        memory[:4], memory[4], memory[5] = self.state, place[0] // 4, quarter(place[1])
        self.state = memory[:4]
        return memory

    def seed(self, seed: int) -> None:
        """Start the stream of `seed`."""
        state: dict[str, Any] = dict(np.random.SFC64(seed).state)
        self.state[:] = state["state"]["state"]

    def get_state(self) -> Tensor:
        """Where the stream stands, in bytes."""
        return torch.tensor(self.state.view(np.uint8))

    def set_state(self, state: Tensor) -> None:
        """Go on from there."""
        self.state[:] = state.numpy().view(np.uint64)

    def words(self, rows: int, columns: int, place: Place = ALL) -> Array:
        """The next [rows, columns] 16-bit words; a row takes whole 64-bit words, those of units elsewhere, too."""
        before, after = place
        words = np.empty((rows, quarter(before + columns + after)), np.uint64)
        _draw(self.state, words)
        return words.view(np.uint16)[:, before : before + columns]


@inside
def quarter(columns: int) -> int:
    """How many 64-bit words hold `columns` 16-bit words."""
    return (columns + 3) // 4


def threshold_states(probability: Tensor, noise: Noise, place: Place = ALL) -> Tensor:
    """Binary states of `probability` [rows, columns], in its dtype: 1 where (word + ½) / 2^16 < probability.

    The plain form of what `sample_hidden` does in passing, with the same words.
    """
    rows, columns = probability.shape
    words = noise.words(rows, columns) if place == ALL else noise.words(rows, columns, place)
    return states(probability, words)


def states(probability: Tensor, words: Array) -> Tensor:
    """Those that 16-bit `words` [rows, columns] decide, as `threshold_states` says."""
    numbers = torch.from_numpy(words.astype(np.int32)).to(probability.device)
    return ((numbers + 0.5) < probability * 65536).to(probability.dtype)


@compiled
def _draw(state: Array, words: Array) -> None:
    for i in range(len(words)):
        sfc64(state, words[i])


@inside
def unit_words(state: Array, words: Array) -> None:
    """Fill `words` with those of the units that are here: see `Noise.of_units`."""
    if len(state) > 4:
        _skip(state, state[4])
    sfc64(state, words)
    if len(state) > 4:
        _skip(state, state[5])


@inside
def _skip(state: Array, count: Any) -> None:
    unused = np.empty(1, np.uint64)
    for _ in range(count):
        sfc64(state, unused)


@inside
def sfc64(state: Array, words: Array) -> None:
    """Fill `words` [n] uint64 from the stream of `state`; for use inside kernels."""
    a, b, c, counter = state[0], state[1], state[2], state[3]
    for i in range(len(words)):
        word = a + b + counter
        a = b ^ (b >> np.uint64(11))
        b = c + (c << np.uint64(3))
        c = ((c << np.uint64(24)) | (c >> np.uint64(40))) + word
        counter += np.uint64(1)
        words[i] = word
    state[0], state[1], state[2], state[3] = a, b, c, counter


def numbered_states(probability: Tensor, numbers: Tensor, seed: int) -> Tensor:
    """Binary states of `probability` [rows, columns], in its dtype.

    Args:
        probability: of each unit.
        numbers: [rows] int64, of the examples; each has noise of its own under `seed`.
        seed: of the noise, not negative.
    """
    return states(probability, _words(numbers.numpy(), probability.shape[1], seed))


def _words(numbers: Array, columns: int, seed: int) -> Array:
    """[rows, columns] 16-bit words; a row takes whole 64-bit words."""
    width = quarter(columns)
    place = numbers.astype(np.uint64)[:, None] * np.uint64(width) + np.arange(1, width + 1, dtype=np.uint64)
    z: Array = place * _GAMMA + np.uint64(seed)
    z = (z ^ (z >> np.uint64(30))) * _FIRST
    z = (z ^ (z >> np.uint64(27))) * _SECOND
    words: Array = (z ^ (z >> np.uint64(31))).view(np.uint16)
    return words[:, :columns]
