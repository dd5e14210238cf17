"""Fused element-wise kernels for the units of RBMs and denoising autoencoders.

`x` [rows, units] is the input from the other layer (float32, float64, or bfloat16 viewed as uint16), and is
overwritten. `bias` and `total` [units] have the dtype of the weights. σ is the logistic sigmoid.
"""

import math
from typing import Any

import numpy as np

from anabranch.kernels.kernel import Array, compiled, kernel_helper
from anabranch.kernels.noise import count_words64, draw_shard_words, sfc64
from anabranch.kernels.scalars import load, sigmoid, store

_WORDS = np.float32(65536)
_MIDDLE = np.float32(0.5)


@compiled
def sample_hidden(x: Array, bias: Array, noise: Array, scale: float, states: Array, total: Array) -> None:
    """Sample an RBM's binary hidden units into `states`, given their pre-activations `x`.

    The probabilities are p = sigmoid(x + bias), and `x` becomes scale · p. `states` has shape [rows, units].

    The column sums of the new `x` are added to `total`. A state is 1 if the next 16-bit word of the RNG stream `noise`,
    plus 0.5, is less than 2^16 p.
    """
    row = np.empty(count_words64(x.shape[1]), np.uint64)
    words = row.view(np.uint16)
    for i in range(x.shape[0]):
        draw_shard_words(noise, row)
        for j in range(x.shape[1]):
            p = sigmoid(load(x[i, j]) + bias[j])
            states[i, j] = store(np.float32(np.float32(words[j]) + _MIDDLE < p * _WORDS), states)
            x[i, j] = store(scale * p, x)
            total[j] += load(x[i, j])


@compiled
def hidden_mean(x: Array, bias: Array, scale: float, total: Array) -> None:
    """Overwrite the hidden units' pre-activations `x` with their activation probabilities, times `scale`.

    That is, x = scale · sigmoid(x + bias). The column sums of the result are added to `total`.
    """
    for i in range(x.shape[0]):
        for j in range(x.shape[1]):
            x[i, j] = store(scale * sigmoid(load(x[i, j]) + bias[j]), x)
            total[j] += load(x[i, j])


@compiled
def mean_difference(x: Array, y: Array, total: Array) -> None:
    """Write the column means of `x` minus the column means of `y` to the vector `total`."""
    other = np.zeros_like(total)
    total[:] = 0
    for i in range(x.shape[0]):
        for j in range(x.shape[1]):
            total[j] += load(x[i, j])
    for i in range(y.shape[0]):
        for j in range(y.shape[1]):
            other[j] += load(y[i, j])
    # Divide at the end, because sums of zeros and ones are exact.
    for j in range(len(total)):
        total[j] = total[j] / x.shape[0] - other[j] / y.shape[0]


@compiled
def visible_mean(x: Array, bias: Array, linear: bool) -> None:
    """Overwrite the visible units' pre-activations `x` with their expected values.

    These are sigmoid(x + bias), or x + bias if the units are `linear` (Gaussian).
    """
    for i in range(x.shape[0]):
        for j in range(x.shape[1]):
            y = load(x[i, j]) + bias[j]
            x[i, j] = store(y if linear else sigmoid(y), x)


@compiled
def reconstruct(x: Array, bias: Array, linear: bool, v: Array, scale: float, total: Array) -> float:
    """Turn the pre-activations `x` into a reconstruction of the data `v`, and return the squared error Σ (v - x)².

    `x` becomes sigmoid(x + bias), or x + bias if the units are `linear`. The column sums of scale · (x - v) are added
    to `total`.
    """
    squares = 0.0
    for i in range(x.shape[0]):
        row: Any = np.float32(0)  # a Python zero would promote the arithmetic to float64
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
_BLOCK = 64  # a product of this many factors in [0.5, 1] does not underflow float32


@compiled
def corrupt(x: Array, noise: Array, keep: float, corrupted: Array) -> None:
    """Copy the matrix `x` to `corrupted`, keeping each element with probability `keep` and zeroing the others.

    `noise` [4] is the state of an RNG stream (`Noise.state`).
    """
    row = np.empty(count_words64(x.shape[1]), np.uint64)
    words = row.view(np.uint16)
    threshold = np.float32(65536 * keep)
    for i in range(x.shape[0]):
        sfc64(noise, row)
        for j in range(x.shape[1]):
            corrupted[i, j] = x[i, j] if np.float32(words[j]) + _HALF < threshold else x.dtype.type(0)


@compiled
def visible_delta(x: Array, bias: Array, linear: bool, v: Array, scale: float, total: Array) -> float:
    """Return an autoencoder's reconstruction loss, and overwrite the pre-activations `x` with its scaled gradient.

    `v` holds the targets. The reconstruction is z = sigmoid(x + bias), or x + bias if the units are `linear`. `x`
    becomes scale · (z - v), and its column sums are added to `total`. The loss is summed over all elements. It is the
    cross-entropy in nats, or half the squared error for linear units.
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
                row += (y if y > _ZERO else _ZERO) - target * y  # the cross-entropy without its term -log(likely)
                likely[j] = z if z > _HALF else _ONE - z
        loss += row - _log_product(likely)
    return loss


@kernel_helper
def _log_product(factors: Array) -> float:
    """Return the sum of the logarithms of `factors`, which must be in [0.5, 1].

    The factors are multiplied in blocks, so that each block needs only one logarithm.
    """
    total = 0.0
    for start in range(0, len(factors), _BLOCK):
        product: Any = _ONE
        for factor in factors[start : start + _BLOCK]:
            product *= factor
        total += math.log(product)
    return total


@compiled
def sum_softplus(exp_x: Array, exp_y: Array, group_size: int) -> Array:
    """Sum softplus(x + y) over the units of an RBM layer, given exp(x) and exp(y), to compute the partition function.

    The result has one sum per state s of the other layer: Σ_i log(1 + exp_x[i, s] · exp_y[i]). To save logarithms,
    `group_size` factors are multiplied before each one is taken.
    """
    units, states = exp_x.shape
    total, product = np.zeros(states), np.ones(states)
    for i in range(units):
        row, factor = exp_x[i], exp_y[i]
        for s in range(states):
            product[s] *= 1.0 + row[s] * factor
        if (i + 1) % group_size == 0 or i + 1 == units:
            for s in range(states):
                total[s] += np.log(product[s])
                product[s] = 1.0
    return total
