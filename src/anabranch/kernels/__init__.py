"""Numba kernels and matmul backends.

A pass over memory that is not in the cache costs far more than its arithmetic, and a torch call takes about 10 µs once
a millisecond of matmuls has flushed the caches. So the kernels fuse all operations on an array into one pass.
"""

from typing import TYPE_CHECKING

from anabranch._exports import export_lazily

if TYPE_CHECKING:
    from anabranch.kernels.feedforward import sigmoid_backward, sigmoid_forward, softmax_delta
    from anabranch.kernels.gather import gather_scaled
    from anabranch.kernels.images import INACTIVE, im2col, max_pool_relu, max_pool_relu_backward, smooth_noise, warp
    from anabranch.kernels.kernel import Array, Memory
    from anabranch.kernels.noise import Noise, sample_binary_states, sample_per_example
    from anabranch.kernels.units import (
        corrupt,
        hidden_mean,
        mean_difference,
        reconstruct,
        sample_hidden,
        visible_delta,
        visible_mean,
    )
    from anabranch.kernels.update import finish_momentum_step, momentum_step

__all__ = [
    "INACTIVE",
    "Array",
    "Memory",
    "Noise",
    "corrupt",
    "finish_momentum_step",
    "gather_scaled",
    "hidden_mean",
    "im2col",
    "max_pool_relu",
    "max_pool_relu_backward",
    "mean_difference",
    "momentum_step",
    "reconstruct",
    "sample_binary_states",
    "sample_hidden",
    "sample_per_example",
    "sigmoid_backward",
    "sigmoid_forward",
    "smooth_noise",
    "softmax_delta",
    "visible_delta",
    "visible_mean",
    "warp",
]

export_lazily(
    __name__,
    {
        "kernels.feedforward": "sigmoid_backward sigmoid_forward softmax_delta",
        "kernels.gather": "gather_scaled",
        "kernels.images": "INACTIVE im2col max_pool_relu max_pool_relu_backward smooth_noise warp",
        "kernels.kernel": "Array Memory",
        "kernels.noise": "Noise sample_binary_states sample_per_example",
        "kernels.units": "corrupt hidden_mean mean_difference reconstruct sample_hidden visible_delta visible_mean",
        "kernels.update": "finish_momentum_step momentum_step",
    },
)
