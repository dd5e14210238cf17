"""The time that a GPU needs for a given amount of arithmetic and memory traffic."""

import math

from anabranch.utils.accelerators import Accelerator

MATMUL_EFFICIENCY = 0.8
"""Share of the peak FLOP/s that very large matmuls sustain."""
POWER_LIMITED_FLOPS = 400e12
"""Peak rate above which power and data supply fall behind, and the efficiency drops with the rate's fourth root."""
MEMORY_EFFICIENCY = 0.8
"""Share of the peak memory bandwidth that kernels sustain."""
KERNEL_SECONDS = 10e-6
"""Time that each kernel loses to its launch, and to the cores that idle during its last wave of tiles."""


def time_kernels(accelerator: Accelerator, flops: float, nbytes: float, dtype: object, kernels: float = 0) -> float:
    """Return the seconds of `kernels` kernels that do `flops` FLOPs of matmuls in `dtype` and move `nbytes` bytes.

    Compute-bound and memory-bound kernels run one after another, so their times add. Small matmuls move more bytes and
    launch more kernels per FLOP, and thus reach a smaller share of the peak.
    """
    peak = accelerator.get_peak_rate(dtype)
    arithmetic = flops / (MATMUL_EFFICIENCY * min(peak, peak * math.pow(POWER_LIMITED_FLOPS / peak, 0.25)))
    return arithmetic + nbytes / (MEMORY_EFFICIENCY * accelerator.memory_bandwidth) + kernels * KERNEL_SECONDS
