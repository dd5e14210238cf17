"""What gradients become on a slow network, and what that leaves out: one pass each way (`anabranch.comm.compression`).

In all of them `x` [n] is to be sent, and `error` [n] what earlier messages have left out; so v = x + error is encoded,
and `error` becomes what this message leaves out in its turn.
"""

import numpy as np

from anabranch.kernels.kernel import Array, compiled, inside, load, store

BLOCK = 1024  # numbers that share a scale
REGION = 2**16  # numbers among which the largest are chosen: a place in it is two bytes
_INFINITE = np.uint32(0x7F800000)  # in float32
_TINY = np.uint32(0x0D000000)  # 4e-31: a smaller scale might have no inverse


@compiled
def to_bfloat16(x: Array, error: Array, message: Array) -> None:
    """`message` [n] becomes v in bfloat16."""
    for i in range(len(x)):
        v = x[i] + error[i]
        message[i] = store(_canonical(v), message)
        error[i] = v - load(message[i])


@compiled
def to_int8(x: Array, error: Array, scales: Array, message: Array) -> None:
    """`message` [n] becomes v over the scale of its block, rounded; `scales` [n / BLOCK] are largest magnitudes / 127.

    What is not finite makes the whole block so.
    """
    for block in range(len(scales)):
        place = slice(block * BLOCK, (block + 1) * BLOCK)
        left, new, steps, largest = error[place], x[place], message[place], np.uint32(0)
        for i in range(len(left)):
            left[i] += new[i]
            largest = np.uint32(max(largest, _magnitude(left[i])))
        scale = _number(largest) / np.float32(127) if largest > _TINY else np.float32(0)
        scales[block] = scale if largest < _INFINITE else np.float32(np.nan)
        inverse = np.float32(1) / scale if scale > 0 else np.float32(0)
        for i in range(len(left)):
            step = np.float32(np.rint(np.float32(left[i]) * inverse))
            steps[i] = np.int8(step)
            left[i] -= step * scale


@compiled
def from_int8(scales: Array, message: Array, out: Array) -> None:
    """`out` [n] becomes what `to_int8` has encoded."""
    for block in range(len(scales)):
        place = slice(block * BLOCK, (block + 1) * BLOCK)
        steps, numbers = message[place], out[place]
        for i in range(len(numbers)):
            numbers[i] = scales[block] * np.float32(steps[i])


@compiled
def to_largest(x: Array, error: Array, places: Array, values: Array) -> None:
    """`values` [k] become those of v that are largest in magnitude, in bfloat16, and `places` [k] where they stand.

    Of equal ones the first are taken. `x` has at most REGION numbers.
    """
    sizes = np.empty(len(x), np.uint32)
    largest = np.uint32(0)
    for i in range(len(x)):
        error[i] += x[i]
        sizes[i] = _magnitude(error[i])
        largest = np.uint32(max(largest, sizes[i]))
    # At least k sizes are `low` or more, and fewer than k are `high` or more. To count in the cache is faster than to
    # sort, or to fill a histogram.
    low, high, count = np.uint32(0), largest + np.uint32(1), np.int32(-1)
    while high - low > 1 and count != len(places):
        middle = low + (high - low) // np.uint32(2)
        count = _count(sizes, middle)
        if count < len(places):
            high = middle
        else:
            low = middle
    equal, at = len(places) - _count(sizes, low + np.uint32(1)), 0
    for i in range(len(x)):
        if sizes[i] < low:
            continue
        if sizes[i] == low:
            if equal == 0:
                continue
            equal -= 1
        places[at], values[at] = i, store(_canonical(error[i]), values)
        error[i] -= load(values[at])
        at += 1


@compiled
def from_largest(places: Array, values: Array, out: Array) -> None:
    """`out` [n] becomes what `to_largest` has encoded, and 0 elsewhere."""
    out[:] = 0
    for i in range(len(places)):
        out[places[i]] = load(values[i])


@inside
def _canonical(x: float) -> np.float32:
    """Convert to float32 with the default NaN. Rounding 0x7FFFFFFF, the NaN of CUDA, to bfloat16 would give -0."""
    return np.float32(np.nan) if np.isnan(x) else np.float32(x)


@inside
def _magnitude(x: float) -> np.uint32:
    """The bits of |x| in float32, which have its order; those of what is no number are above all."""
    return np.float32(x).view(np.uint32) & np.uint32(0x7FFFFFFF)


@inside
def _count(sizes: Array, least: np.uint32) -> np.int32:
    """How many are `least` or more."""
    count, least = np.int32(0), np.uint32(least)
    for i in range(len(sizes)):
        count = np.int32(count + np.int32(sizes[i] >= least))
    return count


@inside
def _number(magnitude: np.uint32) -> np.float32:
    """The float32 whose bits these are."""
    return np.uint32(magnitude).view(np.float32)


GROUP = 256  # numbers of few bits that share a scale
_LEVELS = np.array([0, 1 / 64, 1 / 32, 1 / 16, 1 / 8, 1 / 4, 1 / 2, 1], np.float32)
_MIDDLES = (_LEVELS[1:] + _LEVELS[:-1]) / 2
_VALUES = np.stack([_LEVELS, -_LEVELS], 1).ravel()  # by code: the level, then a bit for the sign
_TOP = 14  # the code of 1, which a sign alone stands for


@compiled
def to_few_bits(x: Array, bits: int, scales: Array, codes: Array) -> None:
    """Write `x` [n] to `scales` and to `codes`, which are 0, in 4 `bits` or in 1; it keeps what these leave out."""
    for group in range(len(scales)):
        part, total, largest = x[group * GROUP : (group + 1) * GROUP], np.float32(0), np.float32(0)
        for i in range(len(part)):
            total, largest = total + abs(part[i]), max(largest, abs(part[i]))
        scales[group] = total / len(part) if bits == 1 or not total < np.inf else largest  # NaN must arrive
        scale = scales[group]
        for i in range(len(part)):
            code, at = int(part[i] < 0), (group * GROUP + i) * bits
            if bits > 1:
                for level in range(7):
                    code += 2 * (abs(part[i]) > scale * _MIDDLES[level])
            codes[at >> 3] |= code << (at & 7)
            part[i] -= scale * _VALUES[code | _TOP * (bits == 1)]


@compiled
def from_few_bits(out: Array, bits: int, scales: Array, codes: Array) -> None:
    """`out` [n] becomes what `to_few_bits` has written."""
    for i in range(len(out)):
        code = codes[i * bits >> 3] >> (i * bits & 7) & ((1 << bits) - 1)
        out[i] = scales[i // GROUP] * _VALUES[code | _TOP * (bits == 1)]
