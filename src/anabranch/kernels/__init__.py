"""Numba kernels and matmul backends.

A pass over memory that is not in the cache costs far more than its arithmetic, and a torch call takes about 10 µs once
a millisecond of matmuls has flushed the caches. So the kernels fuse all operations on an array into one pass.
"""

from anabranch.kernels.feedforward import sigmoid_forward, sigmoid_backward, softmax_delta
from anabranch.kernels.gather import gather_scaled
from anabranch.kernels.images import INACTIVE, max_pool_relu, smooth_noise, max_pool_relu_backward, warp, im2col
from anabranch.kernels.kernel import Array, Memory
from anabranch.kernels.noise import Noise, sample_per_example, sample_binary_states
from anabranch.kernels.units import (
    corrupt,
    hidden_mean,
    mean_difference,
    reconstruct,
    sample_hidden,
    visible_delta,
    visible_mean,
)
from anabranch.kernels.update import momentum_step, finish_momentum_step

__all__ = [
    "INACTIVE",
    "Array",
    "Memory",
    "Noise",
    "sigmoid_forward",
    "corrupt",
    "sigmoid_backward",
    "gather_scaled",
    "hidden_mean",
    "mean_difference",
    "momentum_step",
    "finish_momentum_step",
    "sample_per_example",
    "max_pool_relu",
    "reconstruct",
    "sample_hidden",
    "smooth_noise",
    "softmax_delta",
    "sample_binary_states",
    "max_pool_relu_backward",
    "visible_delta",
    "visible_mean",
    "warp",
    "im2col",
]
