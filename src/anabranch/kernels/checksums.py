"""A kernel that reads a gradient once, for its checksum and its sums."""

import numpy as np

from anabranch.kernels.kernel import Array, compiled

_TILE = 1024  # elements, which stay in the first cache between the two loops
_FACTORS = np.random.PCG64(0).random_raw(2 * _TILE).astype(np.uint32) | np.uint32(1)
_SCATTER = np.uint64(0x9E3779B97F4A7C15)  # odd, so that a product loses no bit
_EXPONENT_SHIFT = np.uint32(23)


@compiled
def summarize_values(x: Array, words: Array, weight: float) -> tuple[int, float, float]:
    """Return a checksum of the flat array `x`, the sum of its squares, and its sum. `words` is `x` viewed as uint32.

    It then multiplies `x` by `weight`.

    Each word is multiplied by an odd number that depends on its position, so a change of any single one shows. Changes
    of the highest bits would easily cancel in that sum, so those have a second one.
    """
    checksum = np.uint64(0)
    square = 0.0
    total = 0.0
    for start in range(0, len(x), _TILE):
        values = x[start : start + _TILE]
        bits = words[start * (len(words) // len(x)) :][: len(values) * (len(words) // len(x))]
        all_bits = np.uint32(0)
        high_bits = np.uint32(0)
        for i in range(len(bits)):
            all_bits = np.uint32(all_bits + np.uint32(bits[i] * _FACTORS[i]))
            high_bits = np.uint32(high_bits + np.uint32(np.uint32(bits[i] >> _EXPONENT_SHIFT) * _FACTORS[i]))
        checksum = checksum * _SCATTER + (np.uint64(high_bits) << np.uint64(32) | np.uint64(all_bits))
        tile_square = x.dtype.type(0)
        tile_total = x.dtype.type(0)
        for i in range(len(values)):
            tile_square += values[i] * values[i]
            tile_total += values[i]
        square += tile_square
        total += tile_total
        if weight != 1:
            for i in range(len(values)):
                values[i] *= x.dtype.type(weight)
    return np.int64(checksum), square, total  # type: ignore[return-value]
