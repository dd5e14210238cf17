"""What the visible units of a denoising autoencoder do between its matrix products, in one pass each."""

import math
from typing import Any

import numpy as np

from anabranch.kernels.kernel import Array, compiled, inside
from anabranch.kernels.noise import quarter, sfc64
from anabranch.kernels.scalar import load, sigmoid, store

_ZERO, _HALF, _ONE = np.float32(0), np.float32(0.5), np.float32(1)  # a Python number would turn float32 into float64
_BLOCK = 64  # factors from a half to 1, whose product still is a float32


@compiled
def corrupt(x: Array, noise: Array, keep: float, corrupted: Array) -> None:
    """`corrupted` [rows, units] is x where a unit is kept, and 0 elsewhere; each is kept with probability `keep`.

    `noise` [4] is the state of a stream (`Noise.state`).
    """
    row = np.empty(quarter(x.shape[1]), np.uint64)
    words = row.view(np.uint16)
    threshold = np.float32(65536 * keep)
    for i in range(x.shape[0]):
        sfc64(noise, row)
        for j in range(x.shape[1]):
            corrupted[i, j] = x[i, j] if np.float32(words[j]) + _HALF < threshold else x.dtype.type(0)


@compiled
def visible_delta(x: Array, bias: Array, linear: bool, v: Array, scale: float, total: Array) -> float:
    """With z = σ(x + bias), or x + bias where the units are `linear`: x = scale · (z - v), added up in `total`.

    Returns the loss over everything: the cross-entropy of v and z in nats, or of linear units half the squared error.
    """
    loss = 0.0
    likely = np.ones_like(bias)  # the probability of the likelier state of each unit
    for i in range(x.shape[0]):
        row: Any = _ZERO
        for j in range(x.shape[1]):
            y = load(x[i, j]) + bias[j]
            target = load(v[i, j])
            z = y if linear else sigmoid(y)
            difference = z - target
            x[i, j] = store(scale * difference, x)
            total[j] += scale * difference
            if linear:
                row += _HALF * difference * difference
            else:
                row += (y if y > _ZERO else _ZERO) - target * y  # the cross-entropy, but for log(likely)
                likely[j] = z if z > _HALF else _ONE - z
        loss += row - _log_product(likely)
    return loss


@inside
def _log_product(factors: Array) -> float:
    """Log Π `factors` [n], each from a half to 1, with few logarithms."""
    found = 0.0
    for start in range(0, len(factors), _BLOCK):
        product: Any = _ONE
        for factor in factors[start : start + _BLOCK]:
            product *= factor
        found += math.log(product)
    return found
