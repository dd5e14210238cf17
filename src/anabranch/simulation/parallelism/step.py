"""The time of one training step of a worker, part by part."""

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

from anabranch.errors import UsageError
from anabranch.simulation.cluster import Cluster, checks
from anabranch.simulation.parallelism.hardware import Hardware
from anabranch.simulation.parallelism.layout import WorkerLayout
from anabranch.simulation.parallelism.memory import MemoryEstimate, count_held, estimate_memory
from anabranch.simulation.parallelism.stages import Shard, Splitter, Stage
from anabranch.simulation.profiles import ModelProfile

INTERFERENCE = 0.15
"""Seconds that computation loses per second of collectives beside it, which take cores and memory bandwidth."""
JITTER = 0.015
"""Relative standard deviation of the replicas' compute times. The slowest of n lags by about sqrt(2 ln n) of these."""
HOST_SECONDS = 4e-3
"""Time in which the host launches both passes of a tensor-parallel block, however small its share of the work is."""
BUCKET_BYTES = (25 * 2**20, 100 * 2**20, 400 * 2**20)
"""Sizes of gradient buckets, of which the fastest is used. The first is the default of `DistributedDataParallel`."""

_PARTS = ("forward", "backward", "optimizer", "tensor", "pipeline", "bubble", "data")


@dataclass(frozen=True)
class StepEstimate:
    """The modeled time and memory of one training step. Times are seconds on the slowest pipeline stage.

    Attributes:
        layout: The layout, with the microbatch that was used.
        forward: Computation of all forward passes.
        backward: Computation of all backward passes, including recomputation and gradient accumulation.
        optimizer: The optimizer step.
        tensor: Collectives inside the layers, for tensor, context and expert parallelism.
        pipeline: Waiting for sends between stages.
        bubble: Waiting for the pipeline to fill and drain.
        data: Data-parallel collectives, as far as computation does not hide them, and waiting for the slowest replica.
        overlap_window: Length of the last backward pass, during which the final gradients become ready.
        flops_utilization: The model's FLOPs, without recomputation, as a share of what the GPUs could do at most.
        memory: Memory of the fullest GPU.
    """

    layout: WorkerLayout
    forward: float
    backward: float
    optimizer: float
    tensor: float
    pipeline: float
    bubble: float
    data: float
    overlap_window: float
    flops_utilization: float
    memory: MemoryEstimate

    @property
    def parts(self) -> dict[str, float]:
        """The seconds of each part by name. They add up to `seconds`."""
        return {name: getattr(self, name) for name in _PARTS}

    @property
    def seconds(self) -> float:
        """The time of the whole step."""
        return sum(self.parts.values())

    @property
    def compute_seconds(self) -> float:
        """The time in which the slowest stage computes."""
        return self.forward + self.backward + self.optimizer

    @property
    def fits(self) -> bool:
        """Whether the step fits into the memory of every GPU."""
        return self.memory.fits


def estimate_step(
    profile: ModelProfile,
    cluster: Cluster,
    layout: WorkerLayout,
    batch: int,
    *,
    speed: float = 1.0,
    reserved_bytes: float = 0.0,
) -> StepEstimate:
    """Estimate the time and memory of a training step of one worker, without running anything.

    Args:
        profile: The model. If it has a measured step, compute times are scaled so that one device reproduces it.
        cluster: The hardware. The worker fills one node after another, and uses the network inside a site.
        layout: The worker's parallelism.
        batch: Examples per step of the whole worker.
        speed: Factor on the speed of computation, for calibration against a run on several GPUs.
        reserved_bytes: Further memory that each GPU needs.

    Raises:
        UsageError: If the layout cannot split the model or the batch, or the GPU does not support its dtype.
    """
    return StepModel(profile, cluster, batch, speed, reserved_bytes).estimate(layout)


class _Pass(NamedTuple):
    """Seconds of one microbatch in a layer or a stage."""

    forward: float
    backward: float
    forward_tensor: float
    backward_tensor: float


class StepModel:
    """Prices layouts for one model, cluster and batch. See `estimate_step` for the arguments."""

    def __init__(self, profile: ModelProfile, cluster: Cluster, batch: int, speed: float, reserved: float) -> None:
        checks.check_at_least("The batch size of a worker", batch, 1)
        checks.check_factor("The speed of computation", speed)
        self.profile, self.batch, self.speed, self.reserved = profile, batch, speed, reserved
        self.splitter, self.flops = Splitter(profile), profile.flops
        self.hardware = Hardware(cluster, self._count_moves())
        self._scales: dict[tuple[str, bool], float] = {}

    def _count_moves(self) -> float | None:
        """Return the values that a step reads and writes per activation, or None if the model was not traced."""
        if not self.profile.activations:
            return None
        ((_, stage, _),) = self.splitter.split(layout := WorkerLayout())
        traffic = sum((shard.forward.traffic + shard.backward.traffic) * length for shard, length in stage)
        return traffic / layout.value_bytes / self.profile.activations

    def estimate_memory(self, layout: WorkerLayout) -> MemoryEstimate:
        """Return the memory of the fullest GPU."""
        microbatch, passes = self._divide_batch(layout)
        estimates = (
            estimate_memory(stage, position, layout, microbatch, passes, self.hardware.memory, self.reserved)
            for position, stage, _ in self.splitter.split(layout)
        )
        return max(estimates, key=lambda memory: memory.total)

    def estimate(self, layout: WorkerLayout) -> StepEstimate:
        """Return the time and memory of a step."""
        microbatch, passes = self._divide_batch(layout)
        scale = self._get_time_scale(layout)
        stages = []
        for _, stage, count in self.splitter.split(layout):
            layers = self._time_layers(stage, layout, microbatch, passes, scale)
            stages.append((_Pass(*map(sum, zip(*layers, strict=True))), stage, layers, count))
        slowest = max((times for times, _, _, _ in stages), key=sum)
        # A microbatch passes through all other stages before and after the slowest one is busy.
        bubble = (sum(sum(times) * count for times, _, _, count in stages) - sum(slowest)) / layout.chunks
        lag = JITTER * math.sqrt(2 * math.log(layout.replicas)) * passes * (slowest.forward + slowest.backward)
        estimate = StepEstimate(
            replace(layout, microbatch=microbatch),
            forward=passes * slowest.forward,
            backward=passes * slowest.backward,
            optimizer=scale * max(self._time_optimizer(stage, layout) for _, stage, _, _ in stages),
            tensor=passes * (slowest.forward_tensor + slowest.backward_tensor),
            pipeline=self._time_sends(slowest, layout, microbatch, passes),
            bubble=bubble,
            data=lag + max(self._time_data(stage, layers, layout, passes) for _, stage, layers, _ in stages),
            overlap_window=slowest.backward + slowest.backward_tensor,
            flops_utilization=0.0,
            memory=self.estimate_memory(layout),
        )
        possible = estimate.seconds * layout.gpus * self.hardware.get_peak_flops(layout.dtype)
        return replace(estimate, flops_utilization=self.flops * self.batch / possible if possible else 0.0)

    def _divide_batch(self, layout: WorkerLayout) -> tuple[int, int]:
        """Return the microbatch and the number of passes of the replica with the most examples."""
        examples = math.ceil(self.batch / layout.data)
        microbatch = layout.microbatch or (1 if layout.pipeline > 1 else examples)
        if self.batch < layout.data or microbatch > examples:
            raise UsageError(
                f"A batch of {self.batch} examples is too small for {layout.data} data-parallel replica(s) with "
                f"microbatches of {microbatch}. Use a batch of at least {layout.data * microbatch}."
            )
        return microbatch, math.ceil(examples / microbatch)

    def _get_time_scale(self, layout: WorkerLayout) -> float:
        """Return the factor on modeled compute times."""
        measured = self.profile.measured_step
        if measured is None:
            return 1 / self.speed
        if (key := (layout.dtype, layout.autocast)) not in self._scales:
            alone = WorkerLayout(dtype=layout.dtype, optimizer_states=layout.optimizer_states, autocast=layout.autocast)
            ((_, stage, _),) = self.splitter.split(alone)
            modeled = sum(map(sum, self._time_layers(stage, alone, measured.batch_size, 1, 1.0)))
            self._scales[key] = measured.seconds / (modeled + self._time_optimizer(stage, alone))
        return self._scales[key] / self.speed

    def _time_layers(
        self, stage: Stage, layout: WorkerLayout, microbatch: int, passes: int, scale: float
    ) -> list[_Pass]:
        """Return the times of each run of equal layers."""
        # A traced model repeats a few kinds of layer many times.
        kinds = {(id(shard), length): shard for shard, length in stage}
        times = {key: self._time_run(shard, key[1], layout, microbatch, passes, scale) for key, shard in kinds.items()}
        return [times[id(shard), length] for shard, length in stage]

    def _time_run(
        self, shard: Shard, length: int, layout: WorkerLayout, microbatch: int, passes: int, scale: float
    ) -> _Pass:
        hardware = self.hardware
        forward, backward, again = (
            hardware.time_work(work, microbatch, layout.dtype)
            for work in (shard.forward, shard.backward, shard.recomputed)
        )
        # Every pass but the first reads two gradients and writes their sum.
        backward += again + hardware.time_traffic(3 * shard.trainable * layout.gradient_bytes * (1 - 1 / passes))
        # Sequence parallelism replaces each allreduce by a reduce-scatter and an allgather of the same volume.
        tensor = shard.allreduces * hardware.time_collective("allreduce", shard.output * microbatch, layout.tensor)
        if layout.experts > 1 and shard.routed:  # to the experts and back
            tokens = shard.output / layout.tensor
            tensor += 2 * hardware.time_dispatch(
                tokens * microbatch, shard.routed / tokens, layout.experts, layout.tensor
            )
        # The backward pass gathers the keys and values again, and scatters their gradients.
        context = hardware.time_collective("allgather", shard.key_values * microbatch, layout.context, layout.tensor)
        repeats = 2 if shard.recomputed is shard.forward else 1
        sends = tensor + context, (tensor + context) * repeats + context
        if hardware.gpu and shard.is_block and layout.tensor > 1:
            idle = max(0.0, HOST_SECONDS - forward - backward - sum(sends))
            forward, backward = forward + idle / 3, backward + 2 * idle / 3
        return _Pass(length * scale * forward, length * scale * backward, length * sends[0], length * sends[1])

    def _time_optimizer(self, stage: Stage, layout: WorkerLayout) -> float:
        values = count_held(stage, layout, level=1, trainable=True, in_use=0)
        # Gradients are cleared, unscaled, measured for clipping and applied. Weights and state are read and written.
        traffic = 5 * layout.gradient_bytes + 2 * (layout.optimizer_bytes + layout.value_bytes)
        return self.hardware.time_update(values, traffic, layout.dtype)

    def _time_sends(self, times: _Pass, layout: WorkerLayout, microbatch: int, passes: int) -> float:
        stages, chunks = layout.pipeline, layout.chunks
        if stages == 1:
            return 0.0
        # Each GPU of a tensor-parallel group sends a slice, and the receivers put the slices together.
        nbytes = microbatch * max(
            stage[-1][0].output for position, stage, _ in self.splitter.split(layout) if position < stages - 1
        )
        send, latency = (
            self.hardware.time_send(size, layout.replicas * layout.tensor, layout.gpus)
            for size in (nbytes / layout.tensor, 1)
        )
        gather = 0 if layout.sequence_parallel else self.hardware.time_collective("allgather", nbytes, layout.tensor)
        if layout.overlap and (layout.schedule == "gpipe" or chunks > 1):
            busy = chunks * (send - latency)
            halves = times.forward + times.forward_tensor, times.backward + times.backward_tensor
            waiting = sum(max(0.0, busy - half) for half in halves) + 2 * chunks * gather
        else:
            # 1F1B starts a microbatch only when an earlier one has returned, so even asynchronous sends delay it.
            waiting = 2 * (chunks - 1 / stages) * (send + gather)
        return (passes - 1) * waiting + 2 * (stages - 1) * (send + gather)

    def _time_data(self, stage: Stage, layers: list[_Pass], layout: WorkerLayout, passes: int) -> float:
        """Return the time by which data-parallel collectives lengthen the step."""
        if layout.replicas == 1:
            return 0.0
        forward = [times.forward + times.forward_tensor for times in layers]
        backward = [times.backward + times.backward_tensor for times in layers]
        # Split experts have fewer replicas, which are farther apart.
        groups = (layout.replicas, layout.tensor), (layout.replicas // layout.experts, layout.tensor * layout.experts)

        def time_buckets(operation: str, size: int, bucket: float, *, trainable: bool) -> tuple[list[float], float]:
            """Return the seconds for each run of layers, and for one bucket, with `size` bytes per value."""
            runs, longest = [0.0] * len(stage), 0.0
            for group, (ranks, stride) in enumerate(groups):
                parts = [shard.split(trainable=trainable)[group] * length * size for shard, length in stage]
                if nbytes := min(bucket, sum(parts)):
                    seconds = self.hardware.time_collective(operation, nbytes, ranks, stride)
                    runs = [run + seconds * part / nbytes for run, part in zip(runs, parts, strict=True)]
                    longest = max(longest, seconds)
            return runs, longest

        def expose(compute: list[float], sends: list[float], tail: float) -> float:
            return _time_exposed(compute, sends, tail) if layout.overlap else sum(sends)

        if not layout.gathers_each_pass:
            operation = "reduce_scatter" if layout.zero else "allreduce"
            seconds = min(
                expose(backward, *time_buckets(operation, layout.gradient_bytes, bucket, trainable=True))
                for bucket in (BUCKET_BYTES if layout.overlap else (math.inf,))
            )
            if not layout.zero:
                return seconds
            gather = sum(time_buckets("allgather", layout.weight_bytes, math.inf, trainable=True)[0])
            return seconds * (passes if layout.zero == 2 and layout.pipeline == 1 else 1) + gather
        # FSDP sends whole layers.
        mean = sum(shard.parameters * length for shard, length in stage) / sum(length for _, length in stage)
        unit = max(BUCKET_BYTES[0] / layout.weight_bytes, mean)
        gathers, head = time_buckets("allgather", layout.weight_bytes, unit * layout.weight_bytes, trainable=False)
        size = layout.gradient_bytes
        reductions, tail = time_buckets("reduce_scatter", size, unit * size, trainable=True)
        both = [gather + reduction for gather, reduction in zip(gathers, reductions, strict=True)]
        return passes * (expose(forward, gathers, head) + expose(backward, both, tail))


def _time_exposed(compute: list[float], sends: list[float], bucket: float) -> float:
    """Return the time that sends add to a backward pass, given both for each run of layers in forward order.

    A layer's send can start only after its computation. Prefetching in the forward pass is the mirror image of this,
    and takes the same time. One `bucket` always has no computation left to hide behind.
    """
    exposed, computing, sending = bucket, 0.0, 0.0
    for seconds, send in zip(compute, sends, strict=True):
        computing, sending = computing + seconds, sending + send
        exposed = max(exposed, min(sending, bucket + sending - computing))
    return exposed + INTERFERENCE * max(0.0, sending - exposed)
