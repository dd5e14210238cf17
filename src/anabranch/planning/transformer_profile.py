"""The profile of a transformer, computed from its sizes."""

import math
from dataclasses import dataclass, replace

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

    Example:
        >>> TransformerSizes.parse("transformer:layers=12,hidden=768,vocabulary=50257").parameters
        123551232
    """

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
        blocks = (replace(block, name=f"block.{number}") for number in range(self.layers))
        return ModelProfile(str(self), (embedding, *blocks, output), self.sequence_length, self)

    def _make_block(self) -> LayerProfile:
        hidden, ffn = self.hidden, self.ffn
        queries, keys = self.heads * self.head_size, self.kv_heads * self.head_size
        matrices = [(queries, hidden), (keys, hidden), (keys, hidden), (hidden, queries)]
        matrices += [(ffn, hidden)] * (1 + self.gated) + [(hidden, ffn)]
        scores = 0 if self.fused_attention else self.heads * self.sequence_length
        # Two norms read and write the stream, two residual additions read it twice and write it, and the two halves
        # of the block each read and write it. Every inner activation is written once and read once.
        inner = 2 * queries + 2 * keys + (4 if self.gated else 2) * ffn
        return self._make_layer(
            "block",
            [(hidden,), (hidden,), *matrices],
            flops=2 * sum(map(math.prod, matrices)) + 4 * self.sequence_length * queries,
            traffic=14 * hidden + 2 * inner + 4 * scores,
            stored=4 * hidden + inner + scores,
            output=hidden,
        )

    def _make_layer(
        self, name: str, shapes: list[tuple[int, ...]], flops: int, traffic: int, stored: int, output: int
    ) -> LayerProfile:
        """Create a layer from its forward FLOPs and its numbers of activations, all per token."""
        parameters, tokens = sum(map(math.prod, shapes)), self.sequence_length
        size = tokens * BYTES_PER_VALUE
        costs = flops * tokens, 2 * flops * tokens, traffic * size, stored * size, output * size
        return LayerProfile(name, parameters, parameters, *costs, tuple(shapes))
