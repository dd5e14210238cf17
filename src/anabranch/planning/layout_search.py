"""The search for the fastest layout of a worker that fits into memory."""

import math
from collections.abc import Iterator
from dataclasses import fields, replace
from itertools import product
from typing import Any

from anabranch.errors import UsageError
from anabranch.simulation.cluster import Cluster, checks
from anabranch.simulation.parallelism.layout import WorkerLayout
from anabranch.simulation.parallelism.stages import count_splittable_layers
from anabranch.simulation.parallelism.step import StepEstimate, StepModel
from anabranch.simulation.profiles import ModelProfile

_TIE = 0.99  # A layout must be 1% faster to replace a simpler one.


def choose_layout(
    profile: ModelProfile, cluster: Cluster, gpus: int, batch: int, *, reserved_bytes: float = 0.0, **fixed: Any
) -> StepEstimate:
    """Return the estimate of the fastest layout that fits, or of the one with the least memory if none does.

    The search covers the degrees of parallelism, ZeRO stages, chunks, recomputation and microbatches. Tensor
    parallelism leaves a node only if the batch is too small for anything else.

    Args:
        profile: The model.
        cluster: The hardware.
        gpus: Number of GPUs in the worker.
        batch: Examples per step of the whole worker.
        reserved_bytes: Further memory that each GPU needs.
        **fixed: Fields of `WorkerLayout` that are not searched, such as `zero=3` or `dtype="fp16"`. The dtype defaults
            to the first of bf16, fp16 and fp32 that the hardware supports.

    Raises:
        UsageError: If no layout can split the model and the batch over `gpus` GPUs.
    """
    checks.check_at_least("The number of GPUs in a worker", gpus, 1)
    for name in fixed:
        checks.check_name("field of a layout", name, [field.name for field in fields(WorkerLayout)])
    model = StepModel(profile, cluster, batch, 1.0, reserved_bytes)
    fixed = {"dtype": model.hardware.default_dtype} | {key: value for key, value in fixed.items() if value is not None}
    WorkerLayout(**{**fixed, "pipeline": fixed.get("pipeline", 2)})  # Reports invalid values.
    best: StepEstimate | None = None
    smallest: tuple[float, WorkerLayout] | None = None
    reason = ""
    for family in _list_families(model, gpus, fixed):
        try:
            # The last layout of a family needs the least memory.
            memory = model.estimate_memory(family[-1])
        except UsageError as error:
            reason = f" {error.marked}"
            continue
        if smallest is None or memory.total < smallest[0]:
            smallest = memory.total, family[-1]
        if not memory.fits:
            continue
        previous = math.inf
        for layout in reversed(family):
            if not model.estimate_memory(layout).fits:
                break
            estimate = model.estimate(layout)
            if estimate.seconds > previous:
                break
            previous = estimate.seconds
            if best is None or previous < _TIE * best.seconds:
                best = estimate
    if smallest is None:
        constraints = ", ".join(f"{name}={value}" for name, value in fixed.items())
        raise UsageError(
            f"No layout with {constraints} can split {profile.name} and a batch of {batch} examples over {gpus} GPUs."
            + (reason or " Use a larger batch, or another number of GPUs per worker.")
        )
    return best or model.estimate(smallest[1])


def _list_families(model: StepModel, gpus: int, fixed: dict[str, Any]) -> Iterator[list[WorkerLayout]]:
    """Yield lists of layouts that differ only in their decreasing microbatches, with simple layouts first."""

    def choices(name: str, *values: Any) -> tuple[Any, ...]:
        return (fixed[name],) if name in fixed else values

    sizes, layers = model.profile.transformer, count_splittable_layers(model.profile)
    divisors = [number for number in range(1, gpus + 1) if gpus % number == 0]
    degrees = [
        (gpus // (pipeline * tensor), tensor, pipeline)
        for pipeline, tensor in product(choices("pipeline", *divisors), choices("tensor", *divisors))
        if gpus % (pipeline * tensor) == 0
        and gpus // (pipeline * tensor) in choices("data", gpus // (pipeline * tensor))
        and gpus // (pipeline * tensor) <= model.batch
        and ("pipeline" in fixed or pipeline <= layers)
        and ("tensor" in fixed or not sizes or sizes.heads % tensor == 0)
    ]
    widest = max(model.hardware.per_node, min((tensor for _, tensor, _ in degrees), default=1))
    has_scores = sizes is not None and not sizes.fused_attention
    for data, tensor, pipeline in degrees:
        if tensor > widest:
            continue
        examples = math.ceil(model.batch / data)
        microbatches = sorted({math.ceil(examples / 2**power) for power in range(examples.bit_length() + 1)})
        for zero, chunks, recomputation in product(
            # Stages 2 and 3 communicate for every microbatch, of which a pipeline needs many.
            choices("zero", *((0,) if data == 1 else (0, 1) if pipeline > 1 else (0, 1, 2, 3))),
            choices("chunks", 1, *(n for n in (2, 4) if 1 < pipeline <= examples and layers % (pipeline * n) == 0)),
            choices("recomputation", "none", *(("selective",) if has_scores else ()), "full"),
        ):
            if chunks > 1 and pipeline == 1:
                continue
            searched = {"data": data, "tensor": tensor, "pipeline": pipeline, "zero": zero, "chunks": chunks}
            layout = WorkerLayout(**{"sequence_parallel": tensor > 1, **fixed, **searched})
            yield [
                replace(layout, recomputation=recomputation, microbatch=microbatch)
                for microbatch in choices("microbatch", *reversed(microbatches))
            ]
