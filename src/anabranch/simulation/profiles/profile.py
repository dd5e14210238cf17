"""The description of a model from which its time and memory on any hardware are estimated."""

import math
from dataclasses import dataclass, field

from anabranch.errors import UsageError
from anabranch.models.operation_counter import BYTES_PER_VALUE as BYTES_PER_VALUE
from anabranch.models.transformer_shape import TransformerShape


@dataclass(frozen=True)
class LayerProfile:
    """The cost of one layer. FLOPs and bytes are per example, and a multiply-add is two FLOPs.

    Attributes:
        name: Name of the layer, such as the path of a submodule.
        parameters: Number of parameters. A shared parameter belongs to the first layer that uses it.
        trainable_parameters: Number of values in the layer's gradient.
        forward_flops: FLOPs of matmuls, convolutions and attention in the forward pass. Causal attention counts fully.
        backward_flops: The same for the backward pass. It includes recomputation only if a traced module does that.
        traffic_bytes: Bytes of activations that the forward pass reads and writes. Weights are not included.
        stored_bytes: Bytes of activations that are kept for the backward pass.
        output_bytes: Bytes of the layer's output.
        shapes: Shapes of the trainable parameters, for compression methods that treat them as matrices.
        is_block: Whether this is one of the model's repeated blocks, the unit of recomputation and of FSDP.
        attention_flops: The part of `forward_flops` in fused attention.
        key_value_bytes: Bytes of its keys and values, which context parallelism exchanges.
        logits: Number of outputs that a cross-entropy over tokens normalizes.
        experts: Number of experts, if the layer is a mixture of them.
        expert_parameters: The part of `parameters` in those experts.
        routed_bytes: Bytes that the router sends to them.
        matmul_bytes: The part of `traffic_bytes` that matmuls and attention move, if the layer was traced.
    """

    name: str
    parameters: int
    trainable_parameters: int
    forward_flops: float
    backward_flops: float
    traffic_bytes: float
    stored_bytes: float
    output_bytes: float
    shapes: tuple[tuple[int, ...], ...] = field(default=(), repr=False)
    is_block: bool = False
    attention_flops: float = 0.0
    key_value_bytes: float = 0.0
    logits: float = 0.0
    experts: int = 0
    expert_parameters: int = 0
    routed_bytes: float = 0.0
    matmul_bytes: float = 0.0


@dataclass(frozen=True)
class MeasuredStep:
    """The measured `seconds` of a training step on `batch_size` examples, on one device."""

    seconds: float
    batch_size: int

    def __post_init__(self) -> None:
        if not (math.isfinite(self.seconds) and self.seconds > 0 and self.batch_size >= 1):
            raise UsageError(
                f"A measured step needs a positive time and batch size, got {self.seconds} seconds for "
                f"{self.batch_size} examples."
            )


@dataclass(frozen=True)
class ModelProfile:
    """The cost of a model, layer by layer. Create one with `profile_model`.

    Attributes:
        name: Name of the model in tables and messages.
        layers: The layers in the order of the forward pass. Gradients become ready in the reverse order.
        sequence_length: Tokens per example, or None if the examples are not sequences of tokens.
        transformer: The sizes, if the model is known to be a transformer.
        measured_step: A measurement that replaces the estimate of the compute time.
        notes: What was assumed or left out, as sentences for the user.
        bytes_per_value: Size of a floating-point activation in the layers' byte counts.
        activations: Values per example that the submodules of a traced model produce in both passes. CPU speeds are
            calibrated in these.
    """

    name: str
    layers: tuple[LayerProfile, ...] = field(repr=False)
    sequence_length: int | None = None
    transformer: TransformerShape | None = None
    measured_step: MeasuredStep | None = None
    notes: tuple[str, ...] = ()
    bytes_per_value: int = BYTES_PER_VALUE
    activations: float | None = None

    @property
    def backward_layers(self) -> tuple[LayerProfile, ...]:
        """The layers in the order in which their gradients become ready."""
        return self.layers[::-1]

    @property
    def parameters(self) -> int:
        """The number of parameters, including frozen ones."""
        return sum(layer.parameters for layer in self.layers)

    @property
    def trainable_parameters(self) -> int:
        """The number of values in the gradient."""
        return sum(layer.trainable_parameters for layer in self.layers)

    @property
    def experts(self) -> int:
        """The number of experts in a layer, or 0 if the model is dense."""
        return math.gcd(*(layer.experts for layer in self.layers))

    @property
    def shapes(self) -> tuple[tuple[int, ...], ...]:
        """The shapes of all trainable parameters, in the order of the layers."""
        return tuple(shape for layer in self.layers for shape in layer.shapes)

    @property
    def forward_flops(self) -> float:
        """The FLOPs per example of the forward pass."""
        return sum(layer.forward_flops for layer in self.layers)

    @property
    def backward_flops(self) -> float:
        """The FLOPs per example of the backward pass."""
        return sum(layer.backward_flops for layer in self.layers)

    @property
    def flops(self) -> float:
        """The FLOPs per example of a training step, without recomputation."""
        return self.forward_flops + self.backward_flops

    @property
    def traffic_bytes(self) -> float:
        """The bytes of activations per example that the forward pass reads and writes."""
        return sum(layer.traffic_bytes for layer in self.layers)

    @property
    def stored_bytes(self) -> float:
        """The bytes of activations per example that are kept for the backward pass."""
        return sum(layer.stored_bytes for layer in self.layers)
