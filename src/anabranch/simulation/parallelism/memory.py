"""The memory that training takes on each GPU of a worker."""

import math
from dataclasses import dataclass

from anabranch.simulation.parallelism.layout import WorkerLayout
from anabranch.simulation.parallelism.stages import Stage

USABLE_MEMORY = 0.92
"""Share of a device's memory that a prediction may fill. The rest is a margin for its error."""
FRAGMENTATION = 0.1
"""Memory that a GPU's allocator reserves beyond its peak, as a share of that peak."""
RUNTIME_BYTES = 2**30
"""Memory of a GPU's runtime and of the workspaces of its libraries."""


@dataclass(frozen=True)
class MemoryEstimate:
    """The bytes in use on the fullest GPU of a worker.

    Attributes:
        weights: Weights, including those that ZeRO-3 has gathered and autocast has cast.
        gradients: Gradients, including the fp32 buffer in which 16-bit ones accumulate.
        optimizer: Optimizer state, including the fp32 weights of mixed precision.
        activations: Activations that wait for the backward pass, and the temporaries of that pass and of the loss.
        capacity: Memory of the device. Infinite if it is unknown.
        reserved: Memory set aside by the caller, such as the buffers of a strategy.
        overhead: Memory of the runtime, and what the allocator reserves but cannot use.
    """

    weights: float
    gradients: float
    optimizer: float
    activations: float
    capacity: float
    reserved: float = 0.0
    overhead: float = 0.0

    @property
    def total(self) -> float:
        """The sum of all parts."""
        return self.weights + self.gradients + self.optimizer + self.activations + self.reserved + self.overhead

    @property
    def fits(self) -> bool:
        """Whether the total leaves 8% of the capacity free, as a margin."""
        return self.total <= USABLE_MEMORY * self.capacity


def estimate_memory(
    stage: Stage, position: int, layout: WorkerLayout, microbatch: int, passes: int, capacity: float, reserved: float
) -> MemoryEstimate:
    """Return the memory of a GPU at `position` in the pipeline, in a step of `passes` microbatches."""
    weights = count_held(stage, layout, level=3, trainable=False, in_use=2) * layout.weight_bytes
    gradients = count_held(stage, layout, level=2, trainable=True, in_use=1) * layout.gradient_bytes
    state_bytes = layout.optimizer_bytes
    if layout.weight_bytes > layout.value_bytes:  # The weights are their own fp32 copy, and matmuls keep their casts.
        state_bytes -= layout.weight_bytes
        is_freed = layout.recomputation == "full" and layout.zero == 3  # Without FSDP, autocast caches them.
        resident = [shard.parameters * (1 if is_freed and shard.is_block else length) for shard, length in stage]
        weights += sum(resident) * layout.value_bytes
    if layout.gradient_bytes < 4 and passes > 1 and not layout.gathers_each_pass:  # Those keep only fp32 shards.
        gradients += 4 * count_held(stage, layout, level=2, trainable=True, in_use=0)
    optimizer = count_held(stage, layout, level=1, trainable=True, in_use=0) * state_bytes

    in_flight: float = layout.pipeline - position
    if layout.schedule == "gpipe" and layout.pipeline > 1:
        in_flight = passes
    elif layout.chunks > 1:
        in_flight = (2 * (in_flight - 1) + (layout.chunks - 1) * layout.pipeline + 1) / layout.chunks
    stored = min(in_flight, passes) * sum(shard.stored * length for shard, length in stage)
    activations = microbatch * (stored + max(shard.transient for shard, _ in stage))
    peak = weights + gradients + optimizer + activations
    overhead = RUNTIME_BYTES + FRAGMENTATION * peak if math.isfinite(capacity) else 0.0
    return MemoryEstimate(weights, gradients, optimizer, activations, capacity, reserved, overhead)


def count_held(stage: Stage, layout: WorkerLayout, *, level: int, trainable: bool, in_use: int) -> float:
    """Return how many values a GPU holds of something that ZeRO shards from stage `level` on.

    It exists in full for `in_use` layers: the one at work, and for weights the one that is being fetched. A pipeline
    keeps the weights and gradients of its stage in full for the whole step.
    """
    total = 0.0
    for group, replicas in enumerate((layout.replicas, layout.replicas // layout.experts)):
        counts = [(shard.split(trainable=trainable)[group], length, shard.is_block) for shard, length in stage]
        unsharded = sum(count * length for count, length, _ in counts)
        if layout.zero < level or replicas == 1 or (level > 1 and layout.pipeline > 1):
            total += unsharded
            continue
        gathered = in_use * max(count for count, _, _ in counts)
        if in_use and (blocks := [count for count, _, is_block in counts if is_block]):
            # FSDP keeps all layers outside the blocks gathered, and copies a block once more for its collective.
            gathered = (in_use + 1) * max(blocks) + sum(count * n for count, n, is_block in counts if not is_block)
        total += unsharded / replicas + min(gathered, unsharded)
    return total
