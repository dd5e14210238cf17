"""The prices of computation and communication on the devices of one worker."""

import math

from anabranch.objectives import Precision
from anabranch.simulation.cluster import Cluster, Speed, predict_collective
from anabranch.simulation.cluster.roofline import time_kernels
from anabranch.simulation.cluster.speeds import get_thread_speedup
from anabranch.simulation.cluster.workers import find_matching_speed
from anabranch.simulation.parallelism.layout import DTYPE_BYTES
from anabranch.simulation.parallelism.stages import Work

_TYPICAL_MOVES = 2.5
_PRECISIONS: dict[str, Precision] = {"fp64": "float64", "fp32": "float32", "tf32": "tf32"}


class Hardware:
    """The GPUs of a cluster, or its CPU processes if it has none, and the links inside a site.

    `moves` is how often a pass reads or writes each activation. It converts memory traffic to the unit of CPU speeds.
    """

    def __init__(self, cluster: Cluster, moves: float | None = None) -> None:
        nodes, self._moves = cluster.nodes, moves or _TYPICAL_MOVES
        self.cluster, self.gpu, self.per_node = cluster, nodes.accelerator, nodes.devices
        self.memory = self.gpu.memory if self.gpu else math.inf
        self.default_dtype = "fp32"
        if self.gpu and (self.gpu.bfloat16 or self.gpu.float16):
            self.default_dtype = "bf16" if self.gpu.bfloat16 else "fp16"
        self._thread_speedup = get_thread_speedup(nodes)
        self._collectives: dict[tuple[str, float, int, int], float] = {}

    def get_peak_flops(self, dtype: str) -> float:
        """Return the highest FLOP/s of one device."""
        if self.gpu:
            return self.gpu.get_peak_rate(dtype)
        return self._get_speed(dtype).flop_per_second * self.cluster.nodes.threads

    def time_work(self, work: Work, examples: int, dtype: str) -> float:
        """Return the seconds of one pass over `examples` examples."""
        flops, traffic = work.flops * examples, work.traffic * examples
        if self.gpu:
            wide = work.attention * examples * (dtype == "fp8")
            seconds = time_kernels(self.gpu, flops - wide, traffic + work.weights, dtype, work.kernels)
            return seconds + time_kernels(self.gpu, wide, 0, "bf16") if wide else seconds
        # A core's speeds count a weight once per step, in which the passes move it 3 times.
        speed, size = self._get_speed(dtype), DTYPE_BYTES[dtype]
        activations, weights = traffic / size / self._moves, work.weights / size / 3
        moving = activations / speed.activations_per_second + weights / speed.parameters_per_second
        return (flops / speed.flop_per_second + moving) / self._thread_speedup

    def time_traffic(self, nbytes: float) -> float:
        """Return the seconds that a device needs to read or write `nbytes` bytes of its memory."""
        if self.gpu:
            return time_kernels(self.gpu, 0, nbytes, "fp32")
        return nbytes / self.cluster.network.add_bandwidth / 3

    def time_update(self, values: float, bytes_per_value: float, dtype: str) -> float:
        """Return the seconds of an optimizer step on `values` parameters, with the fixed overhead of a step."""
        if self.gpu:
            return self.time_traffic(values * bytes_per_value)
        speed = self._get_speed(dtype)
        return speed.step_seconds + speed.update_seconds + values / speed.updates_per_second / self._thread_speedup

    def time_collective(self, operation: str, nbytes: float, ranks: int, stride: int = 1) -> float:
        """Return the seconds of a collective among every `stride`-th device, while the others do the same."""
        if ranks == 1 or not nbytes:
            return 0.0
        key = operation, nbytes, ranks, stride
        if key not in self._collectives:
            per_node, groups = max(1, min(ranks, self.per_node // stride)), min(stride, self.per_node)
            self._collectives[key] = predict_collective(
                self.cluster, operation, nbytes, ranks, per_node, concurrent=groups, sites=1
            )
        return self._collectives[key]

    def time_dispatch(self, nbytes: float, choices: float, ranks: int, stride: int) -> float:
        """Return the seconds in which every `stride`-th device sends `nbytes` of tokens to experts on `ranks` devices.

        Each token goes to `choices` experts, but only once to a node or a device that holds several of them.
        """
        near = max(1, min(ranks, self.per_node // stride))
        nodes, devices = (count * (1 - (1 - 1 / count) ** choices) for count in (ranks / near, ranks))
        inside = self.time_collective("reduce_scatter", nbytes * devices, near, stride)
        leaving = nbytes * nodes * (1 - near / ranks)
        return max(inside, self.time_send(leaving, self.per_node, ranks * stride)) if leaving else inside

    def time_send(self, nbytes: float, stage_gpus: int, gpus: int) -> float:
        """Return the seconds in which every device of a pipeline stage sends `nbytes` over the slowest boundary."""
        if gpus <= self.per_node:
            return self.time_collective("send", nbytes, 2)
        senders = min(stage_gpus, self.per_node)
        key = "send between nodes", nbytes, 2, senders
        if key not in self._collectives:
            self._collectives[key] = predict_collective(self.cluster, "send", nbytes, 2, 1, concurrent=senders, sites=1)
        return self._collectives[key]

    def _get_speed(self, dtype: str) -> Speed:
        return find_matching_speed(self.cluster.compute, "autograd", _PRECISIONS.get(dtype, "bf16-mixed"))
