"""Fused element-wise passes for the units of RBMs and denoising autoencoders.

`x` [rows, units] is the input from the other layer (float32, float64, or bfloat16 as uint16) and is overwritten;
`bias` and `total` [units] are of the weights' type.
"""

import math
from typing import Any

import numpy as np

from anabranch.kernels.kernel import Array, compiled, inside, load, sigmoid, store
from anabranch.kernels.noise import quarter, sfc64, unit_words

_WORDS = np.float32(65536)
_MIDDLE = np.float32(0.5)


@compiled
def sample_hidden(x: Array, bias: Array, noise: Array, scale: float, states: Array, total: Array) -> None:
    """With p = σ(x + bias): `states` [rows, units] are drawn from p; x = scale · p; `total` += its sum over the rows.

    A state is 1 where the next 16-bit word of the stream `noise`, plus a half, is less than 2^16 p; else it is 0.
    """
    row = np.empty(quarter(x.shape[1]), np.uint64)
    words = row.view(np.uint16)
    for i in range(x.shape[0]):
        unit_words(noise, row)
        for j in range(x.shape[1]):
            p = sigmoid(load(x[i, j]) + bias[j])
            states[i, j] = store(np.float32(np.float32(words[j]) + _MIDDLE < p * _WORDS), states)
            x[i, j] = store(scale * p, x)
            total[j] += load(x[i, j])


@compiled
def hidden_mean(x: Array, bias: Array, scale: float, total: Array) -> None:
    """X = scale · σ(x + bias); its sum over the rows is added to `total`."""
    for i in range(x.shape[0]):
        for j in range(x.shape[1]):
            x[i, j] = store(scale * sigmoid(load(x[i, j]) + bias[j]), x)
            total[j] += load(x[i, j])


@compiled
def mean_difference(x: Array, y: Array, total: Array) -> None:
    """`total` [units] is the mean of x over its rows, less that of y."""
    other = np.zeros_like(total)
    total[:] = 0
    for i in range(x.shape[0]):
        for j in range(x.shape[1]):
            total[j] += load(x[i, j])
    for i in range(y.shape[0]):
        for j in range(y.shape[1]):
            other[j] += load(y[i, j])
    # Divided at the end, for sums of zeros and ones are exact.
    for j in range(len(total)):
        total[j] = total[j] / x.shape[0] - other[j] / y.shape[0]


@compiled
def visible_mean(x: Array, bias: Array, linear: bool) -> None:
    """X = σ(x + bias), or x + bias where the units are `linear` (Gaussian)."""
    for i in range(x.shape[0]):
        for j in range(x.shape[1]):
            y = load(x[i, j]) + bias[j]
            x[i, j] = store(y if linear else sigmoid(y), x)


@compiled
def reconstruct(x: Array, bias: Array, linear: bool, v: Array, scale: float, total: Array) -> float:
    """As `visible_mean`; scale · Σ (x - v) over the rows is added to `total`; returns Σ (v - x)² over everything."""
    squares = 0.0
    for i in range(x.shape[0]):
        row: Any = np.float32(0)  # a Python zero would make all of it float64
        for j in range(x.shape[1]):
            y = load(x[i, j]) + bias[j]
            mean = y if linear else sigmoid(y)
            x[i, j] = store(mean, x)
            difference = mean - load(v[i, j])
            total[j] += scale * difference
            row += difference * difference
        squares += row
    return squares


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


# The inner sum of an RBM's exact partition function, without an exponential or a logarithm for each term.


@compiled
def sum_softplus(exp_x: Array, exp_y: Array, together: int) -> Array:
    """Σ_i log(1 + exp_x[i, s] · exp_y[i]) for each s; `together` factors are multiplied before each logarithm."""
    units, states = exp_x.shape
    total, product = np.zeros(states), np.ones(states)
    for i in range(units):
        row, factor = exp_x[i], exp_y[i]
        for s in range(states):
            product[s] *= 1.0 + row[s] * factor
        if (i + 1) % together == 0 or i + 1 == units:
            for s in range(states):
                total[s] += np.log(product[s])
                product[s] = 1.0
    return total
