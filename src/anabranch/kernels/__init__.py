"""Numba kernels and matmul backends.

A pass over memory that is out of the cache costs as much as its arithmetic many times over, and a call of torch some
10 µs where products of a millisecond have emptied the caches; so whatever happens to the same numbers happens in one
pass.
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
