"""Numba kernels and matmul backends.

A pass over memory that is not in the cache costs far more than its arithmetic, and a torch call takes about 10 µs once
a millisecond of matmuls has flushed the caches. So the kernels fuse all operations on an array into one pass.
"""

from anabranch.kernels.feedforward import activate, delta, softmax_delta
from anabranch.kernels.gather import gather_scaled
from anabranch.kernels.images import OFF, pool, smooth_noise, unpool, warp, windows
from anabranch.kernels.kernel import Array, Memory
from anabranch.kernels.noise import Noise, numbered_states, threshold_states
from anabranch.kernels.units import (
    corrupt,
    hidden_mean,
    mean_difference,
    reconstruct,
    sample_hidden,
    visible_delta,
    visible_mean,
)
from anabranch.kernels.update import momentum_step, momentum_step_after

__all__ = [
    "OFF",
    "Array",
    "Memory",
    "Noise",
    "activate",
    "corrupt",
    "delta",
    "gather_scaled",
    "hidden_mean",
    "mean_difference",
    "momentum_step",
    "momentum_step_after",
    "numbered_states",
    "pool",
    "reconstruct",
    "sample_hidden",
    "smooth_noise",
    "softmax_delta",
    "threshold_states",
    "unpool",
    "visible_delta",
    "visible_mean",
    "warp",
    "windows",
]
