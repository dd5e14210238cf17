"""Kernels for images: convolution windows, pooling and warping.

Images between layers are channels-last, [n, height, width, channels], so that the loops over channels vectorize.
"""

import numpy as np

from anabranch.kernels.kernel import Array, compiled, kernel_helper
from anabranch.kernels.scalars import load, store

_ZERO = np.float32(0)
INACTIVE = 255  # stored instead of the argmax pixel if the ReLU is inactive; every window has fewer pixels than this


@compiled
def im2col(rows: Array, channels: int, height: int, width: int, size: int, padding: int, out: Array) -> None:
    """Unfold the convolution windows of a batch of images into `out`, so that a convolution becomes a matmul.

    `out` has shape [channels · size², n, out_height, out_width].

    `rows` [n, channels · height · width] holds the flattened images, which are padded with zeros.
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
def max_pool_relu(x: Array, bias: Array, size: int, stride: int, out: Array, chosen: Array) -> None:
    """Max-pool `x`, add `bias` and apply ReLU, writing the result to `out` and each window's argmax to `chosen`."""
    if size == stride == 2 and x.shape[1] % 2 == x.shape[2] % 2 == 0:
        _pool_2x2(x, bias, out, chosen)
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
                    chosen[i, y, z, j] = pixel[j] if value > 0 else INACTIVE
                    out[i, y, z, j] = store(_ZERO if value < 0 else value, out)  # NaN must survive


@kernel_helper
def _pool_2x2(x: Array, bias: Array, out: Array, chosen: Array) -> None:
    """Apply max pooling, bias and ReLU for complete 2 × 2 windows, twice as fast as the general loop."""
    for i in range(x.shape[0]):
        for y in range(out.shape[1]):
            for z in range(out.shape[2]):
                first, second = x[i, 2 * y, 2 * z], x[i, 2 * y, 2 * z + 1]
                third, fourth = x[i, 2 * y + 1, 2 * z], x[i, 2 * y + 1, 2 * z + 1]
                pooled, pixels = out[i, y, z], chosen[i, y, z]
                for j in range(len(bias)):
                    best, pixel, value = load(first[j]), 0, load(second[j])
                    pixel, best = 1 if value > best else pixel, value if value > best else best
                    value = load(third[j])
                    pixel, best = 2 if value > best else pixel, value if value > best else best
                    value = load(fourth[j])
                    pixel, best = 3 if value > best else pixel, value if value > best else best
                    value = best + bias[j]
                    pixels[j] = pixel if value > 0 else INACTIVE
                    pooled[j] = store(_ZERO if value < 0 else value, out)


@compiled
def max_pool_relu_backward(g: Array, chosen: Array, size: int, stride: int, x: Array, bias: Array) -> None:
    """Backpropagate the output gradient `g` through ReLU and max pooling, given the argmax pixels `chosen`.

    The input gradient is written to `x`, and the bias gradient is added to `bias`.
    """
    total = np.zeros_like(bias)
    if stride != size:
        x[:] = 0
    for i in range(x.shape[0]):
        total[:] = 0
        for y in range(g.shape[1]):
            for z in range(g.shape[2]):
                grad_out, pixels, top, left = g[i, y, z], chosen[i, y, z], y * stride, z * stride
                for down in range(min(size, x.shape[1] - top)):
                    for across in range(min(size, x.shape[2] - left)):
                        number, grad_in = np.uint8(down * size + across), x[i, top + down, left + across]
                        if stride == size:  # windows do not overlap; multiplying by 0 or 1 also works on bfloat16 bits
                            for j in range(len(bias)):
                                grad_in[j] = grad_out[j] * (pixels[j] == number)
                        else:
                            for j in range(len(bias)):
                                grad_in[j] = store(
                                    load(grad_in[j]) + (load(grad_out[j]) if pixels[j] == number else _ZERO), x
                                )
                for j in range(len(bias)):
                    total[j] += load(grad_out[j]) * np.float32(pixels[j] != INACTIVE)
        for j in range(len(bias)):
            bias[j] += total[j]


@compiled
def warp(images: Array, affine: Array, displacements: Array, out: Array) -> None:
    """Warp each of the `images` by an affine transform and an optional displacement field, writing to `out`.

    `images` has shape [n, channels, height, width].

    Output pixel (x, y) of image i is interpolated bilinearly at affine[i] · (x, y, 1) + displacements[i, :, y, x].
    `affine` is [n, 2, 3], and `displacements` is [n, 2, height, width] or empty; both are float32. Positions outside
    the image take the nearest edge pixel.
    """
    count, channels, height, width = images.shape
    right, bottom = np.float32(width - 1), np.float32(height - 1)
    for i in range(count):
        m = affine[i]
        for y in range(height):
            for x in range(width):
                u = m[0, 0] * np.float32(x) + m[0, 1] * np.float32(y) + m[0, 2]
                v = m[1, 0] * np.float32(x) + m[1, 1] * np.float32(y) + m[1, 2]
                if len(displacements):
                    u += displacements[i, 0, y, x]
                    v += displacements[i, 1, y, x]
                u, v = min(max(u, np.float32(0)), right), min(max(v, np.float32(0)), bottom)
                left, top = int(u), int(v)
                beside, below = min(left + 1, width - 1), min(top + 1, height - 1)
                across, down = u - np.float32(left), v - np.float32(top)
                for channel in range(channels):
                    p = images[i, channel]
                    upper = p[top, left] + across * (p[top, beside] - p[top, left])
                    lower = p[below, left] + across * (p[below, beside] - p[below, left])
                    out[i, channel, y, x] = store(upper + down * (lower - upper), out)


@compiled
def smooth_noise(seeds: Array, down: Array, across: Array, out: Array) -> None:
    """Generate smooth random displacement fields for elastic image distortion, one pair of fields per seed.

    `seeds` is uint64 of shape [n], and `out` is float32 of shape [n, 2, height, width].

    Each field is `down` · noise · `across`, with the float32 smoothing matrices `down` [height, height] and `across`
    [width, width]. The noise is uniform in [-1, 1) and depends only on its seed.
    """
    height, width = len(down), len(across)
    noise, half = np.empty((2, width), np.float32), np.empty((2, height, width), np.float32)
    for i in range(len(seeds)):
        out[i] = 0
        half[:] = 0
        state = seeds[i]
        for y in range(height):
            state = _fill_uniform(state, noise)
            for field in range(2):
                for x in range(width):
                    for j in range(width):
                        half[field, y, j] += noise[field, x] * across[x, j]
        for field in range(2):
            for y in range(height):
                for row in range(height):
                    for j in range(width):
                        out[i, field, y, j] += down[y, row] * half[field, row, j]


@kernel_helper
def _fill_uniform(state: np.uint64, noise: Array) -> np.uint64:
    """Fill `noise` with uniform random values from the SplitMix64 generator `state`, and return the next state.

    `noise` has shape [2, n]. Each 64-bit word yields two values.
    """
    for x in range(noise.shape[1]):
        state += np.uint64(0x9E3779B97F4A7C15)
        z = (state ^ (state >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        z ^= z >> np.uint64(31)
        noise[0, x], noise[1, x] = _to_signed_unit(z >> np.uint64(40)), _to_signed_unit(z & np.uint64(0xFFFFFF))
    return state


@kernel_helper
def _to_signed_unit(bits: np.uint64) -> np.float32:
    """Map 24 random bits to a float32 in [-1, 1), without rounding."""
    return np.float32(np.int32(bits)) * np.float32(2**-23) - np.float32(1)
