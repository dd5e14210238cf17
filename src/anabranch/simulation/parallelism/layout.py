"""The division of a training step among the GPUs of one worker."""

from dataclasses import dataclass
from typing import Literal, get_args

from anabranch.errors import UsageError
from anabranch.simulation.cluster import checks

Schedule = Literal["1f1b", "gpipe"]
Recomputation = Literal["none", "selective", "full"]

DTYPE_BYTES = {"fp64": 8, "fp32": 4, "tf32": 4, "bf16": 2, "fp16": 2, "fp8": 2}
"""Bytes per stored value. With fp8 only the operands of matmuls have 8 bits."""


@dataclass(frozen=True)
class WorkerLayout:
    """The parallelism inside one worker, which has `data * context * tensor * pipeline` GPUs.

    GPUs are assigned as in Megatron-LM: a tensor-parallel group has adjacent GPUs, and pipeline stages are farthest
    apart. On a cluster without accelerators, read "process" for "GPU".

    Attributes:
        data: Number of data-parallel replicas.
        tensor: Number of GPUs that split each layer.
        pipeline: Number of pipeline stages.
        chunks: Number of interleaved parts of the model on each stage. More chunks shrink the pipeline bubble.
        schedule: Pipeline schedule. "gpipe" runs all forward passes first, and so stores all their activations.
        zero: ZeRO stage. 1 shards the optimizer state over the replicas, 2 also the gradients, and 3 (FSDP) also the
            weights.
        microbatch: Examples that a replica processes in one pass. Gradients accumulate over the passes of a step.
            Default: the replica's whole batch, or 1 in a pipeline.
        recomputation: Activations that the backward pass computes again. "selective" recomputes attention scores, or
            with fused attention all of a block but attention and every second matmul. "full" stores only the input of
            each block.
        sequence_parallel: Whether a tensor-parallel group also splits normalization, dropout and residuals.
        overlap: Whether communication runs beside computation where the schedule allows it.
        dtype: Type of matmuls: "fp64", "fp32", "tf32", "bf16", "fp16" or "fp8". Types below 32 bits keep an fp32 copy
            of the weights in the optimizer.
        gradient_dtype: Type in which gradients are stored and sent. Default: that of the weights.
        optimizer_states: Values that the optimizer keeps per parameter: 2 for Adam, 1 for SGD with momentum.
        context: Number of GPUs that split each sequence. They hold the weights as data-parallel replicas do.
        experts: Number of those replicas that split the experts of each layer.
        autocast: Whether weights are kept and gathered in fp32 and cast for each matmul, as in `anabranch train`.
        loss_chunks: Number of parts of a microbatch for which the logits and the loss are computed in turn.

    Raises:
        UsageError: If a value is invalid, or the values do not work together.
    """

    data: int = 1
    tensor: int = 1
    pipeline: int = 1
    chunks: int = 1
    schedule: Schedule = "1f1b"
    zero: int = 0
    microbatch: int | None = None
    recomputation: Recomputation = "none"
    sequence_parallel: bool = False
    overlap: bool = True
    dtype: str = "bf16"
    gradient_dtype: str | None = None
    optimizer_states: int = 2
    context: int = 1
    experts: int = 1
    autocast: bool = False
    loss_chunks: int = 1

    def __post_init__(self) -> None:
        for name in ("data", "tensor", "pipeline", "chunks", "microbatch", "context", "experts", "loss_chunks"):
            value = getattr(self, name)
            if (value is not None or name != "microbatch") and not (isinstance(value, int) and value >= 1):
                raise UsageError(f"A layout's '{name}' must be an integer of at least 1, got {value!r}.")
        checks.check_name("pipeline schedule", self.schedule, get_args(Schedule))
        checks.check_name("recomputation", self.recomputation, get_args(Recomputation))
        checks.check_name("dtype", self.dtype, DTYPE_BYTES)
        checks.check_name("gradient dtype", self.gradient_dtype or self.dtype, DTYPE_BYTES)
        checks.check_at_least("The number of optimizer states", self.optimizer_states, 0)
        if self.zero not in (0, 1, 2, 3):
            raise UsageError(f"The ZeRO stage must be 0, 1, 2 or 3, got {self.zero!r}. Use 3 for FSDP.")
        if self.chunks > 1 and self.pipeline == 1:
            raise UsageError(
                f"Interleaving {self.chunks} chunks needs a pipeline, but the layout has one stage. "
                "Add pipeline stages, or use one chunk."
            )

    @property
    def gpus(self) -> int:
        """The number of GPUs in the worker."""
        return self.replicas * self.tensor * self.pipeline

    @property
    def replicas(self) -> int:
        """The number of GPUs over which ZeRO shards a weight outside the experts."""
        return self.data * self.context

    @property
    def gathers_each_pass(self) -> bool:
        """Whether weights are gathered for every microbatch. A pipeline gathers them once per step."""
        return self.zero == 3 and self.pipeline == 1

    @property
    def weight_bytes(self) -> int:
        """Bytes per weight, as it is stored and gathered."""
        return max(self.value_bytes, 4 * self.autocast)

    @property
    def value_bytes(self) -> int:
        """Bytes per activation."""
        return DTYPE_BYTES[self.dtype]

    @property
    def gradient_bytes(self) -> int:
        """Bytes per value of a gradient."""
        return DTYPE_BYTES[self.gradient_dtype] if self.gradient_dtype else self.weight_bytes

    @property
    def optimizer_bytes(self) -> int:
        """Bytes of optimizer state per parameter, including the fp32 copy of mixed precision."""
        return max(4, self.value_bytes) * (self.optimizer_states + (self.value_bytes < 4))

    def describe(self) -> str:
        """Return a short description, such as "data parallelism 4 (ZeRO-1) x tensor parallelism 2, bf16"."""
        degrees = []
        if self.replicas > 1:
            sharding = {0: "", 3: " (FSDP or ZeRO-3)"}.get(self.zero, f" (ZeRO-{self.zero})")
            degrees.append(f"data parallelism {self.data}{sharding}")
        if self.context > 1:
            degrees.append(f"context parallelism {self.context}")
        if self.tensor > 1:
            degrees.append(f"tensor parallelism {self.tensor}")
        if self.pipeline > 1:
            chunks = f", {self.chunks} chunks" if self.chunks > 1 else ""
            degrees.append(f"pipeline parallelism {self.pipeline} ({self.schedule}{chunks})")
        parts = [" x ".join(degrees) or "one device"]
        if self.experts > 1:
            parts.append(f"experts over {self.experts}")
        if self.microbatch is not None:
            parts.append(f"microbatch {self.microbatch}")
        if self.recomputation != "none":
            parts.append(f"{self.recomputation} recomputation")
        if self.loss_chunks > 1:
            parts.append(f"loss in {self.loss_chunks} chunks")
        return ", ".join([*parts, self.dtype + ("-mixed" if self.weight_bytes > self.value_bytes else "")])
