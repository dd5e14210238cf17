"""The speed of one simulated worker, which computes on a GPU or on several cores."""

from dataclasses import fields, replace
from functools import partial

from anabranch.objectives import Precision
from anabranch.simulation.cluster.description import Cluster, Nodes, Speed
from anabranch.simulation.cluster.roofline import time_kernels
from anabranch.utils.accelerators import Accelerator

# Assumed reads and writes of GPU memory per value and step.
_ACTIVATION_ACCESSES = 8  # a matmul and a nonlinearity each write it and its gradient, and all four are read
_PARAMETER_ACCESSES = 3  # both passes read a weight, and its gradient is written
_UPDATE_ACCESSES = 7  # Adam reads the gradient, and reads and writes the weight and two moments
_STEP_KERNELS, _UPDATE_KERNELS = 30, 10  # Assumed, for a small network. In a large one, launches matter little.


def get_worker_speeds(cluster: Cluster, precision: Precision) -> tuple[Speed, ...]:
    """Return the speeds of one worker: those of its GPU in `precision`, or `cluster.compute` for its threads.

    Raises:
        UsageError: If the GPU has no rate for `precision`.
    """
    if (accelerator := cluster.nodes.accelerator) is not None:
        return (_get_gpu_speed(accelerator, precision),)
    if cluster.nodes.threads == 1:
        return cluster.compute
    factor = get_thread_speedup(cluster.nodes)
    rates = [field.name for field in fields(Speed) if field.name.endswith("_per_second")]
    return tuple(
        replace(speed, **{rate: factor * getattr(speed, rate) for rate in rates if getattr(speed, rate)})
        for speed in cluster.compute
    )


def get_thread_speedup(nodes: Nodes) -> float:
    """Return how many times as fast as one core a worker's threads compute, by Amdahl's law."""
    return 1 / (1 - nodes.parallel_fraction + nodes.parallel_fraction / nodes.threads)


def _get_gpu_speed(accelerator: Accelerator, precision: Precision) -> Speed:
    seconds = partial(time_kernels, accelerator, dtype=precision)
    weight_bytes = 8 if precision == "float64" else 4
    activation_bytes = 2 if precision == "bf16-mixed" else weight_bytes
    return Speed(
        1 / seconds(1, 0),
        precision,
        activities_per_second=1 / seconds(0, _ACTIVATION_ACCESSES * activation_bytes),
        parameters_per_second=1 / seconds(0, _PARAMETER_ACCESSES * weight_bytes),
        updates_per_second=1 / seconds(0, _UPDATE_ACCESSES * weight_bytes),
        step_seconds=seconds(0, 0, kernels=_STEP_KERNELS),
        update_seconds=seconds(0, 0, kernels=_UPDATE_KERNELS),
    )
