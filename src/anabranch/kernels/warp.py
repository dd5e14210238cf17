"""Pictures moved and bent: each pixel is looked up where it comes from, between the pixels that are there."""

import numpy as np

from anabranch.kernels.kernel import Array, compiled, inside
from anabranch.kernels.scalar import store


@compiled
def warp(pictures: Array, sources: Array, bends: Array, out: Array) -> None:
    """`out` [n, channels, height, width] = `pictures`, of the same shape, by bilinear interpolation.

    The pixel (x, y) of picture i comes from `sources` [n, 2, 3] float32, the matrix times (x, y, 1), plus `bends`
    [n, 2, height, width] float32 there, or [0, …] for none. Beyond the edge are copies of the nearest pixel in it.
    """
    count, channels, height, width = pictures.shape
    right, bottom = np.float32(width - 1), np.float32(height - 1)
    for i in range(count):
        m = sources[i]
        for y in range(height):
            for x in range(width):
                u = m[0, 0] * np.float32(x) + m[0, 1] * np.float32(y) + m[0, 2]
                v = m[1, 0] * np.float32(x) + m[1, 1] * np.float32(y) + m[1, 2]
                if len(bends):
                    u += bends[i, 0, y, x]
                    v += bends[i, 1, y, x]
                u, v = min(max(u, np.float32(0)), right), min(max(v, np.float32(0)), bottom)
                left, top = int(u), int(v)
                beside, below = min(left + 1, width - 1), min(top + 1, height - 1)
                across, down = u - np.float32(left), v - np.float32(top)
                for channel in range(channels):
                    p = pictures[i, channel]
                    upper = p[top, left] + across * (p[top, beside] - p[top, left])
                    lower = p[below, left] + across * (p[below, beside] - p[below, left])
                    out[i, channel, y, x] = store(upper + down * (lower - upper), out)


@compiled
def smooth_noise(seeds: Array, down: Array, across: Array, out: Array) -> None:
    """`out` [n, 2, height, width] float32 = `down` · noise · `across`: two fields for each of `seeds` [n] uint64.

    The noise is uniform in [-1, 1), and depends on its seed alone. `down` [height, height] and `across` [width, width]
    float32 smooth it, one direction after the other.
    """
    height, width = len(down), len(across)
    noise, half = np.empty((2, width), np.float32), np.empty((2, height, width), np.float32)
    for i in range(len(seeds)):
        out[i] = 0
        half[:] = 0
        state = seeds[i]
        for y in range(height):
            state = _fill(state, noise)
            for field in range(2):
                for x in range(width):
                    for j in range(width):
                        half[field, y, j] += noise[field, x] * across[x, j]
        for field in range(2):
            for y in range(height):
                for row in range(height):
                    for j in range(width):
                        out[i, field, y, j] += down[y, row] * half[field, row, j]


@inside
def _fill(state: np.uint64, noise: Array) -> np.uint64:
    """Fill `noise` [2, n] by SplitMix64 from `state`, and return the next state: 64 bits make two numbers."""
    for x in range(noise.shape[1]):
        state += np.uint64(0x9E3779B97F4A7C15)
        z = (state ^ (state >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        z ^= z >> np.uint64(31)
        noise[0, x], noise[1, x] = _signed(z >> np.uint64(40)), _signed(z & np.uint64(0xFFFFFF))
    return state


@inside
def _signed(bits: np.uint64) -> np.float32:
    """24 bits, which a float32 holds, as a number in [-1, 1)."""
    return np.float32(np.int32(bits)) * np.float32(2**-23) - np.float32(1)
