"""The part of a model that one GPU holds: its pipeline stage, and its share of each layer."""

import math
from collections import Counter
from dataclasses import dataclass, replace
from itertools import groupby

from anabranch.errors import UsageError
from anabranch.simulation.parallelism.layout import WorkerLayout
from anabranch.simulation.profiles import LayerProfile, ModelProfile

# Values per token of the residual stream that a block moves and stores outside its tensor-parallel matmuls.
_STREAM_TRAFFIC = 14
_STREAM_STORED = 4
# Unfused attention writes its scores, normalizes them and reads them, which the profile counts. Its mask and dropout
# move and store the further values below.
_SCORE_TRAFFIC, _DROPOUT_TRAFFIC = 4, 3
_SCORE_STORED, _DROPOUT_STORED = 1, 1.5
# Under autocast the inputs of both norms stay in fp32, and each matmul keeps a cast of its own input.
_AUTOCAST_STORED = 5
# A cross-entropy in fp32 holds the log-probabilities, their gradient and that of the logits. Under
# autocast the logits themselves are widened too.
_LOSS_BYTES, _LOSS_TRAFFIC = 12, 8


@dataclass(frozen=True)
class Work:
    """The FLOPs and the bytes of activations per example, and the bytes of weights and the kernels per pass.

    `attention` is the part of the FLOPs that fp8 does not speed up.
    """

    flops: float = 0.0
    traffic: float = 0.0
    weights: float = 0.0
    kernels: float = 0.0
    attention: float = 0.0


@dataclass(frozen=True)
class Shard:
    """One GPU's share of a layer. Bytes are per example.

    Attributes:
        parameters: Number of parameters.
        trainable: Number of values in the gradient.
        forward: Work of the forward pass.
        backward: Work of the backward pass.
        recomputed: Work that the backward pass repeats.
        stored: Bytes kept from the forward until the backward pass.
        transient: Further bytes that exist while the backward pass works on the layer.
        output: Bytes of the whole activation that GPUs exchange.
        allreduces: Number of tensor-parallel allreduces of `output` in one pass.
        is_block: Whether the layer is a repeated block.
        experts: The part of `parameters` in experts that expert parallelism has split.
        key_values: Bytes of the keys and values of the whole sequence.
        routed: Bytes that this GPU sends to experts.
    """

    parameters: float
    trainable: float
    forward: Work
    backward: Work
    recomputed: Work
    stored: float
    transient: float
    output: float
    allreduces: float
    is_block: bool
    experts: float
    key_values: float
    routed: float

    def split(self, *, trainable: bool) -> tuple[float, float]:
        """Return the numbers of all or of the trainable parameters, outside and inside the split experts."""
        count = self.trainable if trainable else self.parameters
        experts = self.experts if count >= self.experts else 0.0  # They are frozen otherwise.
        return count - experts, experts


Stage = tuple[tuple[Shard, int], ...]
"""The layers of a pipeline stage in forward order, as runs of equal layers with their lengths."""


def count_splittable_layers(profile: ModelProfile) -> int:
    """Return the number of layers that a pipeline can distribute."""
    return profile.transformer.layers if profile.transformer else len(profile.layers)


class Splitter:
    """Splits one model for any number of layouts, and remembers what they have in common."""

    def __init__(self, profile: ModelProfile) -> None:
        self.profile = profile
        self._layers = [replace(layer, name="") for layer in profile.layers]
        self._splits: dict[tuple[object, ...], list[tuple[int, Stage, int]]] = {}
        self._stream_bytes = next((layer.output_bytes for layer in self._layers if layer.is_block), None)
        first: dict[LayerProfile, int] = {}
        self._kinds = [first.setdefault(layer, index) for index, layer in enumerate(self._layers)]

    def split(self, layout: WorkerLayout) -> list[tuple[int, Stage, int]]:
        """Return each distinct stage as its first position in the pipeline, its layers and how often it occurs.

        Raises:
            UsageError: If the model has too few layers or attention heads for `layout`.
        """
        sizes, layers = self.profile.transformer, count_splittable_layers(self.profile)
        if layout.pipeline * layout.chunks > layers:
            raise UsageError(
                f"A pipeline of {layout.pipeline} stages with {layout.chunks} chunk(s) each needs at least "
                f"{layout.pipeline * layout.chunks} layers, but the model has {layers}. Use fewer stages or chunks."
            )
        if sizes and sizes.heads % layout.tensor:
            raise UsageError(
                f"Tensor parallelism over {layout.tensor} GPUs cannot split {sizes.heads} attention heads evenly. "
                f"Use a divisor of {sizes.heads}."
            )
        if layout.context > 1 and not any(layer.attention_flops for layer in self._layers):
            raise UsageError(f"Context parallelism needs fused attention, which {self.profile.name} lacks. Remove it.")
        if layout.experts > 1 and (math.gcd(self.profile.experts or 1, layout.replicas) % layout.experts):
            raise UsageError(
                f"Expert parallelism over {layout.experts} GPUs must divide the model's {self.profile.experts} experts "
                f"and the {layout.replicas} data-parallel replicas. Use a common divisor."
            )
        degrees = layout.pipeline, layout.tensor, layout.context, layout.experts, layout.loss_chunks
        key = *degrees, layout.sequence_parallel, layout.recomputation, layout.value_bytes, layout.autocast
        if key not in self._splits:
            shards = {kind: self._make_shard(kind, layout) for kind in set(self._kinds)}
            self._splits[key] = [
                (position, tuple((shards[kind], length) for kind, length in runs), count)
                for position, runs, count in self._partition(layout.pipeline)
            ]
        return self._splits[key]

    def _partition(self, stages: int) -> list[tuple[int, tuple[tuple[int, int], ...], int]]:
        layers = self._layers
        if sizes := self.profile.transformer:
            # The embedding and the output layer join the first and the last blocks.
            cuts = [1 + -(-sizes.layers * stage // stages) for stage in range(1, stages)]
        else:
            cuts, done, end, total = [], 0.0, 0, self.profile.flops
            for stage in range(1, stages):
                start = end
                while end < len(layers) - (stages - stage):
                    flops = layers[end].forward_flops + layers[end].backward_flops
                    if end > start and done + flops / 2 > total * stage / stages:
                        break
                    done, end = done + flops, end + 1
                cuts.append(end)
        runs = [
            tuple((kind, len(list(run))) for kind, run in groupby(self._kinds[start:end]))
            for start, end in zip([0, *cuts], [*cuts, len(layers)], strict=True)
        ]
        return [(runs.index(stage), stage, count) for stage, count in Counter(runs).items()]

    def _make_shard(self, index: int, layout: WorkerLayout) -> Shard:
        layer, sizes, ways = self._layers[index], self.profile.transformer, layout.tensor * layout.context
        scale = layout.value_bytes / self.profile.bytes_per_value
        flops, traffic, stored = layer.forward_flops, layer.traffic_bytes * scale, layer.stored_bytes * scale
        traffic += _LOSS_TRAFFIC * layer.logits
        is_block = 0 < index <= sizes.layers if sizes else layer.is_block
        has_blocks, has_attention = bool(sizes or self._stream_bytes), is_block and bool(sizes or layer.attention_flops)
        output = scale * (layer.output_bytes if is_block else self._stream_bytes or layer.output_bytes)
        matrices = sum(len(shape) > 1 for shape in layer.shapes)
        # Megatron-LM's pairs of matmuls need one allreduce each: two for a block with attention and an MLP.
        allreduces = 2 if matrices >= 4 or has_attention else int(layer.parameters > 0)
        copies = 1 if layout.sequence_parallel else layout.tensor
        is_cast = layout.weight_bytes > layout.value_bytes
        if sizes:
            output = sizes.sequence_length * sizes.hidden * layout.value_bytes
        if has_attention:
            traffic += _STREAM_TRAFFIC * output * (copies - 1)
            stored += (_STREAM_STORED * (copies - 1) + _AUTOCAST_STORED * is_cast) * output
        scores = 0.0
        if sizes and is_block and not sizes.fused_attention:
            scores = sizes.heads * sizes.sequence_length**2 * layout.value_bytes
            traffic, stored = traffic + _DROPOUT_TRAFFIC * scores, stored + _DROPOUT_STORED * scores

        experts = layer.expert_parameters * (layout.experts > 1)
        elsewhere = experts * (1 - 1 / layout.experts)
        parameters, trainable = (
            (count - elsewhere * (count >= experts)) / layout.tensor
            for count in (layer.parameters, layer.trainable_parameters)
        )
        weights, kernels, attention = parameters * layout.value_bytes, 1 + 2 * matrices, layer.attention_flops / ways
        forward = Work(flops / ways, traffic / ways, weights, kernels, attention)
        ratio = layer.backward_flops / flops if flops else 2.0
        # The backward pass of an elementwise operation reads a gradient and the input, where the forward read one.
        moved = 0.75 * ratio * forward.traffic
        again = attention / 2 if is_block and not scores else 0.0  # Fused attention computes its scores again.
        backward = Work(
            layer.backward_flops / ways + again, moved, ratio * weights, ratio * kernels, 2 * attention + again
        )
        recomputed, saved = Work(), stored
        if layout.recomputation == "full" and (is_block or not has_blocks):
            recomputed, saved = forward, min(stored, output * copies * (1 + is_cast))
        elif layout.recomputation == "selective" and scores:
            recomputed = Work(attention, (_SCORE_TRAFFIC + _DROPOUT_TRAFFIC) * scores / ways, 0, 4, attention)
            saved = stored - (_SCORE_STORED + _DROPOUT_STORED) * scores
        elif layout.recomputation == "selective" and is_block:
            # The block's input and the output of attention stay. Matmuls produce about half of the rest.
            recomputed = Work((forward.flops - attention) / 2, forward.traffic, weights / 2, kernels / 2)
            saved = min(stored, (1 + copies) * output + stored / 4)
        # The gradients of a block's widest activations exist beside them.
        transient = stored - saved + is_block * stored / 3
        if layer.logits:
            chunks, logits = layout.loss_chunks, min(saved, layer.logits * layout.value_bytes)
            saved -= logits * (1 - 1 / chunks)
            if chunks == 1 or layout.value_bytes < 4:  # A chunk in float32 becomes its gradient in place.
                transient += (_LOSS_BYTES + 2 * is_cast) * layer.logits / chunks
        return Shard(
            parameters,
            trainable,
            forward,
            backward,
            recomputed,
            saved / ways,
            transient / ways,
            output / layout.context,
            allreduces if layout.tensor > 1 else 0,
            is_block,
            experts / layout.experts / layout.tensor,
            layer.key_value_bytes * scale / layout.tensor,
            layer.routed_bytes * scale / ways,
        )
