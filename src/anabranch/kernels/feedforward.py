"""Fused forward and backward kernels for the activations, dropout and loss of feed-forward networks.

Dropout is inverted (Srivastava et al. 2014, section 10): a hidden unit outputs o = σ / keep, or 0 if it is dropped. For
the remaining units keep · o recovers σ, and no gradient flows where o is 0. So the backward pass needs only o.
"""

import math

import numpy as np

from anabranch.kernels.kernel import Array, compiled
from anabranch.kernels.noise import count_words64, sfc64
from anabranch.kernels.scalars import load, sigmoid, store, tanh

_ZERO, _MIDDLE, _ONE = np.float32(0), np.float32(0.5), np.float32(1)  # a Python number would turn float32 into float64


@compiled
def sigmoid_forward(x: Array, bias: Array, noise: Array, keep: float) -> None:
    """Set x = sigmoid(x + bias) in place, then apply inverted dropout with keep probability `keep`.

    `x` has shape [rows, units].

    `noise` [4] is the state of an RNG stream (`Noise.state`). It is not used if `keep` is 1.
    """
    row = np.empty(count_words64(x.shape[1]), np.uint64)
    words = row.view(np.uint16)
    threshold, scale = np.float32(65536 * keep), _ONE / keep
    for i in range(x.shape[0]):
        if keep < 1:
            sfc64(noise, row)
            for j in range(x.shape[1]):
                is_active = np.float32(words[j]) + _MIDDLE < threshold
                x[i, j] = store(sigmoid(load(x[i, j]) + bias[j]) * (scale if is_active else scale - scale), x)
        else:
            for j in range(x.shape[1]):
                x[i, j] = store(sigmoid(load(x[i, j]) + bias[j]), x)


@compiled
def sigmoid_backward(g: Array, o: Array, keep: float, total: Array) -> None:
    """Backpropagate the gradient `g` in place through sigmoid and dropout, given their outputs `o`.

    `g` becomes g · o · (1 - keep · o), and its column sums are added to `total` [units].
    """
    for i in range(g.shape[0]):
        for j in range(g.shape[1]):
            activation = load(o[i, j])
            g[i, j] = store(load(g[i, j]) * activation * (_ONE - keep * activation), g)
            total[j] += load(g[i, j])


@compiled
def relu_forward(x: Array, bias: Array, noise: Array, keep: float) -> None:
    """Set x = relu(x + bias) in place, then apply inverted dropout with keep probability `keep`.

    `x` has shape [rows, units].
    """
    row = np.empty(count_words64(x.shape[1]), np.uint64)
    words = row.view(np.uint16)
    threshold, scale = np.float32(65536 * keep), _ONE / keep  # without dropout, the threshold exceeds every word
    for i in range(x.shape[0]):
        if keep < 1:
            sfc64(noise, row)
        for j in range(x.shape[1]):
            y = load(x[i, j]) + bias[j]
            off = (y < 0) | (np.float32(words[j]) + _MIDDLE >= threshold)
            x[i, j] = store(_ZERO if off else scale * y, x)


@compiled
def relu_backward(g: Array, o: Array, keep: float, total: Array) -> None:
    """Backpropagate the gradient `g` in place through ReLU and dropout, given their outputs `o`.

    `g` becomes g / keep where `o` is positive and 0 elsewhere, and its column sums are added to `total` [units].
    """
    scale = _ONE / keep
    for i in range(g.shape[0]):
        for j in range(g.shape[1]):
            g[i, j] = store(load(g[i, j]) * (scale if load(o[i, j]) > 0 else _ZERO), g)
            total[j] += load(g[i, j])


@compiled
def tanh_forward(x: Array, bias: Array, _noise: Array, _keep: float) -> None:
    """Set x = tanh(x + bias) in place, for `x` of shape [rows, units]. Dropout is not supported."""
    for i in range(x.shape[0]):
        for j in range(x.shape[1]):
            x[i, j] = store(tanh(load(x[i, j]) + bias[j]), x)


@compiled
def tanh_backward(g: Array, o: Array, _keep: float, total: Array) -> None:
    """Backpropagate `g` in place through tanh with outputs `o`, and add the result's column sums to `total`."""
    for i in range(g.shape[0]):
        for j in range(g.shape[1]):
            g[i, j] = store(load(g[i, j]) * (_ONE - load(o[i, j]) * load(o[i, j])), g)
            total[j] += load(g[i, j])


@compiled
def softmax_delta(x: Array, bias: Array, labels: Array, total: Array) -> float:
    """Return the mean softmax cross-entropy of the logits x + bias, and overwrite `x` with its gradient.

    `x` has shape [rows, classes], and the loss is in nats.

    The gradient is (softmax(x + bias) - one_hot(labels)) / rows, and its column sums are added to `total`. A label that
    is out of range raises `IndexError`.
    """
    rows = x.shape[0]
    logits = np.empty(x.shape[1], np.float64)
    loss: float = 0.0
    for i in range(rows):
        for j in range(x.shape[1]):
            logits[j] = load(x[i, j]) + bias[j]
        largest = logits.max()
        normalizer = 0.0
        for j in range(x.shape[1]):
            normalizer += math.exp(logits[j] - largest)
        if not 0 <= labels[i] < len(logits):
            raise IndexError("A class label is out of range. Labels must be at least 0 and below the class count.")
        loss += math.log(normalizer) + largest - logits[labels[i]]
        for j in range(x.shape[1]):
            p = math.exp(logits[j] - largest) / normalizer
            x[i, j] = store((p - (j == labels[i])) / rows, x)
            total[j] += load(x[i, j])
    return float(loss / rows)
