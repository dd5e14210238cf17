"""Kernels for images: convolution windows, pooling and warping.

Pictures between layers are [n, height, width, channels]: the channels of a pixel lie side by side, so that the loops
over them become vector instructions.
"""

import numpy as np

from anabranch.kernels.kernel import Array, compiled, inside, load, store

_ZERO = np.float32(0)
OFF = 255  # in place of a pixel's number, where the unit is off: a window has fewer pixels


@compiled
def windows(rows: Array, channels: int, height: int, width: int, size: int, padding: int, out: Array) -> None:
    """`out` [channels · size², n, places down, places across]: a row for each value of a window.

    `rows` [n, channels · height · width] are the pictures; beyond their edges are zeros.
    """
    for channel in range(channels):
        for down in range(size):
            for across in range(size):
                line = out[(channel * size + down) * size + across]
                first = max(0, padding - across)
                last = min(out.shape[3], width + padding - across)
                for i in range(out.shape[1]):
                    for y in range(out.shape[2]):
                        source = y + down - padding
                        if not 0 <= source < height:
                            line[i, y] = 0
                            continue
                        at = (channel * height + source) * width + across - padding
                        line[i, y, :first] = 0
                        line[i, y, last:] = 0
                        for x in range(first, last):
                            line[i, y, x] = store(rows[i, at + x], out)


@compiled
def pool(x: Array, bias: Array, size: int, stride: int, out: Array, chosen: Array) -> None:
    """`out` = max(0, bias + the largest of each window of `x`); `chosen` says which pixel of the window that was."""
    if size == stride == 2 and x.shape[1] % 2 == x.shape[2] % 2 == 0:
        _pool_squares(x, bias, out, chosen)
        return
    best, pixel = np.empty(len(bias), bias.dtype), np.empty(len(bias), np.uint8)
    for i in range(x.shape[0]):
        for y in range(out.shape[1]):
            for z in range(out.shape[2]):
                top, left = y * stride, z * stride
                for j in range(len(bias)):
                    best[j] = load(x[i, top, left, j])
                    pixel[j] = 0
                for down in range(min(size, x.shape[1] - top)):
                    for across in range(min(size, x.shape[2] - left)):
                        number = np.uint8(down * size + across)
                        for j in range(len(bias)):
                            value = load(x[i, top + down, left + across, j])
                            pixel[j] = number if value > best[j] else pixel[j]
                            best[j] = value if value > best[j] else best[j]
                for j in range(len(bias)):
                    value = best[j] + bias[j]
                    chosen[i, y, z, j] = pixel[j] if value > 0 else OFF
                    out[i, y, z, j] = store(_ZERO if value < 0 else value, out)  # NaN must survive


@inside
def _pool_squares(x: Array, bias: Array, out: Array, chosen: Array) -> None:
    """The same for whole windows of 2 by 2 pixels, in half the time."""
    for i in range(x.shape[0]):
        for y in range(out.shape[1]):
            for z in range(out.shape[2]):
                first, second = x[i, 2 * y, 2 * z], x[i, 2 * y, 2 * z + 1]
                third, fourth = x[i, 2 * y + 1, 2 * z], x[i, 2 * y + 1, 2 * z + 1]
                above, pixels = out[i, y, z], chosen[i, y, z]
                for j in range(len(bias)):
                    best, pixel, value = load(first[j]), 0, load(second[j])
                    pixel, best = 1 if value > best else pixel, value if value > best else best
                    value = load(third[j])
                    pixel, best = 2 if value > best else pixel, value if value > best else best
                    value = load(fourth[j])
                    pixel, best = 3 if value > best else pixel, value if value > best else best
                    value = best + bias[j]
                    pixels[j] = pixel if value > 0 else OFF
                    above[j] = store(_ZERO if value < 0 else value, out)


@compiled
def unpool(g: Array, chosen: Array, size: int, stride: int, x: Array, bias: Array) -> None:
    """The gradient by what was pooled, `x`, and by the biases, from that by the results, `g`."""
    total = np.zeros_like(bias)
    if stride != size:
        x[:] = 0
    for i in range(x.shape[0]):
        total[:] = 0
        for y in range(g.shape[1]):
            for z in range(g.shape[2]):
                come, pixels, top, left = g[i, y, z], chosen[i, y, z], y * stride, z * stride
                for down in range(min(size, x.shape[1] - top)):
                    for across in range(min(size, x.shape[2] - left)):
                        number, below = np.uint8(down * size + across), x[i, top + down, left + across]
                        if stride == size:  # each pixel has one window; bfloat16 as whole numbers is multiplied, too
                            for j in range(len(bias)):
                                below[j] = come[j] * (pixels[j] == number)
                        else:
                            for j in range(len(bias)):
                                below[j] = store(load(below[j]) + (load(come[j]) if pixels[j] == number else _ZERO), x)
                for j in range(len(bias)):
                    total[j] += load(come[j]) * np.float32(pixels[j] != OFF)
        for j in range(len(bias)):
            bias[j] += total[j]


# Pictures moved and bent: each pixel is looked up where it comes from, between the pixels that are there.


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
