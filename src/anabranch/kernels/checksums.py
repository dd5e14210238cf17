"""A kernel that reads a gradient once, for its checksum and its sums."""

import numpy as np

from anabranch.kernels.kernel import Array, compiled

_TILE = 4096  # words that stay in the first cache between the two loops
_SCATTER = np.uint32(0x9E3779B1)


@compiled
def summarize_values(x: Array, words: Array) -> tuple[int, float, float]:
    """Return a checksum of the flat array `x`, the sum of its squares, and its sum. `words` is `x` viewed as uint32.

    Each word is multiplied by an odd number that depends on its position, so a change of any single one shows.
    """
    checksum = np.uint64(0)
    square = 0.0
    total = 0.0
    for start in range(0, len(x), _TILE):
        values = x[start : start + _TILE]
        first = start * (len(words) // len(x))
        bits = words[first : first + len(values) * (len(words) // len(x))]
        for i in range(len(bits)):
            factor = np.uint32(np.uint32(first + i) * _SCATTER)
            factor = np.uint32(factor ^ factor >> np.uint32(15) | np.uint32(1))
            checksum += np.uint64(bits[i]) * np.uint64(factor)
        tile_square = x.dtype.type(0)
        tile_total = x.dtype.type(0)
        for i in range(len(values)):
            tile_square += values[i] * values[i]
            tile_total += values[i]
        square += tile_square
        total += tile_total
    return np.int64(checksum), square, total  # type: ignore[return-value]
