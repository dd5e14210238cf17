"""The profile of a transformer, computed from its sizes."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from anabranch.errors import UsageError
from anabranch.models.transformer_shape import TransformerShape
from anabranch.simulation.profiles.profile import BYTES_PER_VALUE, LayerProfile, ModelProfile


@dataclass(frozen=True)
class TransformerSizes(TransformerShape):
    """The sizes of a transformer language model. Those left at 0 are derived from the others.

    Biases and position embeddings are left out.

    Attributes:
        layers: Number of blocks.
        hidden: Size of the residual stream.
        heads: Number of attention heads. Default: heads of size 128, or 64 if that does not divide `hidden`.
        kv_heads: Number of key and value heads, for grouped-query attention. Default: `heads`.
        ffn: Inner size of the MLP. Default: 4 `hidden`, or 8/3 `hidden` if it is gated.
        vocabulary: Number of distinct tokens.
        sequence_length: Tokens per example.
        gated: Whether the MLP has three matrices, as with SwiGLU.
        tied_embeddings: Whether the output layer shares the weights of the embedding.
        fused_attention: Whether attention runs in one kernel that never stores its scores, as FlashAttention does.
        head_size: Size of one head. Default: `hidden / heads`.
        qk_norm: Whether each head normalizes its queries and keys.
        window: Number of earlier tokens to which a token attends. Default: all.
        experts: Number of MLPs of size `ffn` in each block, for a mixture of experts. Default: a dense model.
        active_experts: Number of experts that process each token. Default: 2.
        lora_rank: Rank of the LoRA adapters on all matrices of the blocks, whose other weights are then frozen.

    Example:
        >>> TransformerSizes.parse("transformer:layers=12,hidden=768,vocabulary=50257").parameters
        123551232
    """

    window: int = 0
    experts: int = 0
    active_experts: int = 0
    lora_rank: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.active_experts > self.experts:
            raise UsageError(
                f"active_experts={self.active_experts} exceeds experts={self.experts}. Change one of them."
            )
        object.__setattr__(self, "active_experts", self.active_experts or min(2, self.experts))

    @property
    def parameters(self) -> int:
        """The number of parameters."""
        return self.to_profile().parameters

    def to_profile(self) -> ModelProfile:
        """Return the profile, whose layers are the embedding, each block and the output layer."""
        hidden, table = self.hidden, (self.vocabulary, self.hidden)
        embedding = self._make_layer("embedding", [table], 0, 2 * hidden, 0, hidden)
        block = self._make_block()
        output = self._make_layer(
            "output",
            [(hidden,)] if self.tied_embeddings else [(hidden,), table],
            flops=2 * math.prod(table),
            traffic=3 * hidden + 3 * self.vocabulary,  # The logits are written, and the loss normalizes them.
            stored=2 * hidden + self.vocabulary,
            output=self.vocabulary,
        )
        output = replace(output, logits=self.sequence_length * self.vocabulary)
        if self.lora_rank:
            embedding, output = _freeze(embedding), _freeze(output)
        blocks = (replace(block, name=f"block.{number}") for number in range(self.layers))
        return ModelProfile(str(self), (embedding, *blocks, output), self.sequence_length, self)

    def _make_block(self) -> LayerProfile:
        hidden, ffn, tokens, active = self.hidden, self.ffn, self.sequence_length, self.active_experts or 1
        queries, keys = self.heads * self.head_size, self.kv_heads * self.head_size
        shared = [(queries, hidden), (keys, hidden), (keys, hidden), (hidden, queries)]
        mlp = [(ffn, hidden)] * (2 if self.gated else 1) + [(hidden, ffn)]
        if self.experts:
            shared.append((self.experts, hidden))  # the router
        held = [(self.experts, *shape) for shape in mlp] if self.experts else mlp
        attention = 4 * count_attended(tokens, self.window) * queries
        scores = 0 if self.fused_attention else self.heads * tokens
        routed = active * hidden * bool(self.experts)
        # Two norms read and write the stream, two residual additions read it twice and write it, and the two halves
        # of the block each read and write it. Every inner activation is written once and read once.
        inner = 2 * queries + 2 * keys + active * (4 if self.gated else 2) * ffn + 2 * routed
        norms = [(hidden,), (hidden,)]
        if self.qk_norm:
            inner += queries + keys
            norms += [(self.head_size,), (self.head_size,)]
        block = self._make_layer(
            "block",
            [*norms, *shared, *held],
            flops=2 * sum(map(math.prod, shared + active * mlp)) + attention,
            traffic=14 * hidden + 2 * inner + 4 * scores,
            stored=4 * hidden + inner + scores,
            output=hidden,
        )
        block = replace(
            block,
            is_block=True,
            attention_flops=attention * tokens,
            key_value_bytes=2 * keys * tokens * BYTES_PER_VALUE,
            experts=self.experts,
            expert_parameters=self.experts * sum(map(math.prod, mlp)),
            routed_bytes=routed * tokens * BYTES_PER_VALUE,
        )
        return self._add_adapters(_freeze(block), shared if self.experts else shared + mlp) if self.lora_rank else block

    def _add_adapters(self, block: LayerProfile, matrices: list[tuple[int, int]]) -> LayerProfile:
        rank, tokens = self.lora_rank, self.sequence_length
        shapes = tuple(shape for rows, columns in matrices for shape in ((rank, columns), (rows, rank)))
        count = sum(map(math.prod, shapes))
        # An adapter reads the input again, and its output is written, scaled and added.
        traffic = sum(columns + 6 * rows for rows, columns in matrices) * tokens * BYTES_PER_VALUE
        return replace(
            block,
            parameters=block.parameters + count,
            trainable_parameters=count,
            forward_flops=block.forward_flops + 2 * count * tokens,
            backward_flops=block.backward_flops + 4 * count * tokens,
            traffic_bytes=block.traffic_bytes + traffic,
            shapes=shapes,
        )

    def _make_layer(
        self, name: str, shapes: Sequence[tuple[int, ...]], flops: int, traffic: int, stored: int, output: int
    ) -> LayerProfile:
        """Create a layer from its forward FLOPs and its numbers of activations, all per token."""
        parameters, tokens = sum(map(math.prod, shapes)), self.sequence_length
        size = tokens * BYTES_PER_VALUE
        costs = flops * tokens, 2 * flops * tokens, traffic * size, stored * size, output * size
        return LayerProfile(name, parameters, parameters, *costs, tuple(shapes))


def count_attended(tokens: int, window: int | None) -> int:
    """Return twice the mean number of tokens in a causal `window`, which is `tokens` for full attention."""
    width = min(window or tokens, tokens)
    return 2 * width - width**2 // tokens


def _freeze(layer: LayerProfile) -> LayerProfile:
    """Return `layer` without the gradients of its weights."""
    return replace(layer, trainable_parameters=0, backward_flops=layer.forward_flops + layer.attention_flops, shapes=())
