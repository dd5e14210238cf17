"""Kernels that encode and decode compressed gradients for `anabranch.comm.compression`.

The encoders use error feedback. `x` [n] is the vector to send, and `error` [n] is the residual of earlier messages.
They encode v = x + error, and overwrite `error` with the new residual.
"""

import numpy as np

from anabranch.kernels.kernel import Array, compiled, kernel_helper
from anabranch.kernels.scalars import load, store

BLOCK = 1024  # number of int8 values that share a scale
REGION = 2**16  # top-k selects within regions of this size, so that an index fits in two bytes
_INFINITE = np.uint32(0x7F800000)  # in float32
_TINY = np.uint32(0x0D000000)  # 4e-31: a smaller scale might have no inverse


@compiled
def to_bfloat16(x: Array, error: Array, message: Array) -> None:
    """Round x + error to bfloat16, write the result to `message`, and store the rounding error in `error`."""
    for i in range(len(x)):
        v = x[i] + error[i]
        message[i] = store(_canonical(v), message)
        error[i] = v - load(message[i])


@compiled
def average_bfloat16(message: Array, other_message: Array, out: Array) -> None:
    """Store the mean of two messages of `to_bfloat16` in the flat array `out`."""
    precise = out.dtype.type
    for i in range(len(out)):
        out[i] = (precise(load(message[i])) + precise(load(other_message[i]))) * precise(0.5)


@compiled
def to_int8(x: Array, error: Array, scales: Array, message: Array) -> None:
    """Quantize x + error to int8 in `message`, with one scale per block, and store the rounding error in `error`.

    Each of `scales` [n / BLOCK] is its block's largest magnitude / 127. A non-finite value makes its whole block NaN.
    """
    for block in range(len(scales)):
        window = slice(block * BLOCK, (block + 1) * BLOCK)
        residual, new, codes, largest = error[window], x[window], message[window], np.uint32(0)
        for i in range(len(residual)):
            residual[i] += new[i]
            largest = np.uint32(max(largest, _magnitude(residual[i])))
        scale = _bits_to_float(largest) / np.float32(127) if largest > _TINY else np.float32(0)
        scales[block] = scale if largest < _INFINITE else np.float32(np.nan)
        inverse = np.float32(1) / scale if scale > 0 else np.float32(0)
        for i in range(len(residual)):
            code = np.float32(np.rint(np.float32(residual[i]) * inverse))
            codes[i] = np.int8(code)
            residual[i] -= code * scale


@compiled
def from_int8(scales: Array, message: Array, out: Array) -> None:
    """Dequantize the int8 `message` with its per-block `scales` into the flat array `out`."""
    for block in range(len(scales)):
        _decode_block(scales, message, block, out[block * BLOCK : (block + 1) * BLOCK])


@compiled
def average_int8(scales: Array, message: Array, other_scales: Array, other_message: Array, out: Array) -> None:
    """Store the mean of two messages of `to_int8` in the flat array `out`."""
    rows = np.empty((2, BLOCK), out.dtype)
    for block in range(len(scales)):
        part = out[block * BLOCK : (block + 1) * BLOCK]
        _decode_block(scales, message, block, rows[0, : len(part)])
        _decode_block(other_scales, other_message, block, rows[1, : len(part)])
        for i in range(len(part)):  # In one loop with the products, this sum would be fused with one of them.
            part[i] = (rows[0, i] + rows[1, i]) * out.dtype.type(0.5)


@kernel_helper
def _decode_block(scales: Array, message: Array, block: int, out: Array) -> None:
    codes = message[block * BLOCK :]
    scale = scales[block]
    for i in range(len(out)):
        out[i] = scale * np.float32(codes[i])


@compiled
def to_top_k(x: Array, error: Array, indices: Array, values: Array) -> None:
    """Select the k largest-magnitude elements of x + error for sending, and keep the unsent remainder in `error`.

    Their positions go to `indices` [k], and their bfloat16 values to `values` [k]. Ties go to the lowest index. `x` has
    at most REGION elements.
    """
    magnitudes = np.empty(len(x), np.uint32)
    largest = np.uint32(0)
    for i in range(len(x)):
        error[i] += x[i]
        magnitudes[i] = _magnitude(error[i])
        largest = np.uint32(max(largest, magnitudes[i]))
    # Bisect for the threshold: at least k magnitudes are >= `low`, and fewer than k are >= `high`. Counting in the
    # cache is faster than sorting or filling a histogram.
    low, high, count = np.uint32(0), largest + np.uint32(1), np.int32(-1)
    while high - low > 1 and count != len(indices):
        middle = low + (high - low) // np.uint32(2)
        count = _count_at_least(magnitudes, middle)
        if count < len(indices):
            high = middle
        else:
            low = middle
    ties, at = len(indices) - _count_at_least(magnitudes, low + np.uint32(1)), 0
    for i in range(len(x)):
        if magnitudes[i] < low:
            continue
        if magnitudes[i] == low:
            if ties == 0:
                continue
            ties -= 1
        indices[at], values[at] = i, store(_canonical(error[i]), values)
        error[i] -= load(values[at])
        at += 1


@compiled
def from_top_k(indices: Array, values: Array, out: Array) -> None:
    """Decode a top-k message: write `values` at `indices` of the flat array `out`, and 0 elsewhere."""
    out[:] = 0
    for i in range(len(indices)):
        out[indices[i]] = load(values[i])


@kernel_helper
def _canonical(x: float) -> np.float32:
    """Convert `x` to float32, replacing any NaN with NumPy's standard NaN.

    Rounding CUDA's NaN, 0x7FFFFFFF, to bfloat16 would give -0.
    """
    return np.float32(np.nan) if np.isnan(x) else np.float32(x)


@kernel_helper
def _magnitude(x: float) -> np.uint32:
    """Return an integer sort key for |x|: its float32 bit pattern, in which NaN sorts above all numbers."""
    return np.float32(x).view(np.uint32) & np.uint32(0x7FFFFFFF)


@kernel_helper
def _count_at_least(magnitudes: Array, threshold: np.uint32) -> np.int32:
    """Count the elements of `magnitudes` that are at least `threshold`."""
    count, threshold = np.int32(0), np.uint32(threshold)
    for i in range(len(magnitudes)):
        count = np.int32(count + np.int32(magnitudes[i] >= threshold))
    return count


@kernel_helper
def _bits_to_float(magnitude: np.uint32) -> np.float32:
    """Reinterpret the bits of a uint32 as a float32."""
    return np.uint32(magnitude).view(np.float32)


GROUP = 256  # number of 1-bit or 4-bit values that share a scale
_LEVELS = np.array([0, 1 / 64, 1 / 32, 1 / 16, 1 / 8, 1 / 4, 1 / 2, 1], np.float32)
_MIDDLES = (_LEVELS[1:] + _LEVELS[:-1]) / 2
_TOP = 14  # A code is 2 · level + sign bit. This is the code of the value 1, which 1-bit codes combine with their sign.
_HUGE = np.uint32(0x7A800000)  # 3e35 in float32: the sum of a group of smaller magnitudes is finite


@compiled
def to_few_bits(x: Array, error: Array, bits: int, scales: Array, codes: Array) -> None:
    """Quantize x + error to 1 or 4 `bits` per value, and store the rounding error in `error`.

    Each group of values has one scale. The results go to `scales` and to the bit-packed `codes`.
    """
    unpacked = np.empty(GROUP, np.uint8)  # Packing in a separate loop lets both loops be vectorized.
    words, pairs = unpacked.view(np.uint64), unpacked.view(np.uint16)
    for group in range(len(scales)):
        window = slice(group * GROUP, (group + 1) * GROUP)
        part, new = error[window], x[window]
        magnitude = np.uint32(0)
        for i in range(len(part)):
            part[i] += new[i]
            magnitude = np.uint32(max(magnitude, _magnitude(part[i])))
        total, largest = np.float32(0), _bits_to_float(magnitude)
        if bits == 1 or magnitude >= _HUGE:
            for i in range(len(part)):  # The maximum keeps this loop scalar, and so fixes the order of the sum.
                total, largest = total + abs(part[i]), max(largest, abs(part[i]))
        scales[group] = total / len(part) if bits == 1 or not total < np.inf else largest  # NaN must propagate
        scale = scales[group]
        if bits == 1:
            for i in range(len(part)):
                unpacked[i] = part[i] < 0
                part[i] -= scale * _decode_level(np.uint32(unpacked[i] | _TOP))
        else:
            for i in range(len(part)):
                code = np.uint32(part[i] < 0)
                for level in range(7):
                    code = np.uint32(code + np.uint32(2)) if abs(part[i]) > scale * _MIDDLES[level] else code
                unpacked[i] = code
                part[i] -= scale * _decode_level(code)
        unpacked[len(part) :] = 0
        packed = codes[group * GROUP * bits // 8 :][: (len(part) * bits + 7) // 8]
        if bits == 1:
            for i in range(len(packed)):  # The product gathers the lowest bit of each byte in its highest byte.
                packed[i] = (words[i] * np.uint64(0x0102040810204080)) >> np.uint64(56)
        else:
            for i in range(len(packed)):
                packed[i] = pairs[i] | pairs[i] >> 4


@compiled
def from_few_bits(out: Array, bits: int, scales: Array, codes: Array) -> None:
    """Dequantize the 1-bit or 4-bit `codes` with their per-group `scales` into the flat array `out`."""
    unpacked = np.empty(GROUP, np.uint8)
    for group in range(len(scales)):
        part, scale = out[group * GROUP : (group + 1) * GROUP], scales[group]
        _unpack_group(codes, bits, group, unpacked)
        for i in range(len(part)):
            part[i] = scale * _decode_level(np.uint32(unpacked[i]))


@compiled
def average_few_bits(
    out: Array, bits: int, scales: Array, codes: Array, other_scales: Array, other_codes: Array
) -> None:
    """Store the mean of two messages of `to_few_bits` in the flat array `out`.

    The levels are powers of two, so their products are exact, whether or not they are fused with the sum.
    """
    first, second = np.empty(GROUP, np.uint8), np.empty(GROUP, np.uint8)
    precise = out.dtype.type
    for group in range(len(scales)):
        part, scale, other_scale = out[group * GROUP : (group + 1) * GROUP], scales[group], other_scales[group]
        _unpack_group(codes, bits, group, first)
        _unpack_group(other_codes, bits, group, second)
        for i in range(len(part)):
            value = precise(scale * _decode_level(np.uint32(first[i])))
            part[i] = (value + precise(other_scale * _decode_level(np.uint32(second[i])))) * precise(0.5)


@kernel_helper
def _unpack_group(codes: Array, bits: int, group: int, out: Array) -> None:
    """Store each code of that `group` in a byte of `out`."""
    packed = codes[group * GROUP * bits // 8 :][: GROUP * bits // 8]
    if bits == 1:
        for i in range(len(packed)):
            for bit in range(8):
                out[8 * i + bit] = packed[i] >> bit & 1 | _TOP
    else:
        pairs = out.view(np.uint16)
        for i in range(len(packed)):
            pairs[i] = (packed[i] | packed[i] << 4) & 0x0F0F


@kernel_helper
def _decode_level(code: np.uint32) -> np.float32:
    """Return the signed element of `_LEVELS` that `code` stands for. Building its bits is faster than a table.

    Each cast keeps Numba from computing in 64 bits, of which half as many fit into a vector.
    """
    level = np.uint32(np.uint32(code << np.uint32(22)) & np.uint32(7 << 23))
    exponent = np.uint32(level + np.uint32(120 << 23)) if level else np.uint32(0)
    return _bits_to_float(np.uint32(exponent | np.uint32(code << np.uint32(31))))
