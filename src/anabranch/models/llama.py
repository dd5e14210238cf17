"""The transformer that a `TransformerShape` describes, with the architecture and the parameter names of Llama.

Without a gate, the MLP uses the squared ReLU, which makes it the model that transformers calls Arcee. With
`qk_norm`, each head normalizes its queries and keys before their rotation, as in Qwen3 and Apertus.
"""

import math
from collections.abc import Iterator

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from anabranch.models.chunked_loss import NO_LABEL, chunked_cross_entropy
from anabranch.models.transformer import INIT_STD
from anabranch.models.transformer_shape import TransformerShape

NORM_EPSILON = 1e-5
ROTARY_BASE = 10_000.0


class Transformer(nn.Module):
    """Language model with rotary positions and RMSNorm, and without biases or buffers. It is called like `GPT`.

    This is the model `transformer:SIZES`. Within `torch.device("meta")` it gets no weights.

    Example:
        >>> import torch
        >>> from anabranch.models.llama import Transformer, TransformerShape
        >>> model = Transformer(TransformerShape.parse("transformer:layers=1,hidden=16,vocabulary=256"))
        >>> text = torch.tensor([list(b"to be")])
        >>> output = model(text, labels=text)
        >>> output["logits"].shape, output["loss"].shape
        (torch.Size([1, 5, 256]), torch.Size([]))
    """

    def __init__(self, shape: TransformerShape) -> None:
        super().__init__()
        self.shape = shape
        with torch.device("meta"):  # The layers must not draw weights of their own.
            self.model = _Decoder(shape)
            # A tied output layer has no module, so moving or sharding the model cannot untie it.
            self.lm_head = None if shape.tied_embeddings else nn.Linear(shape.hidden, shape.vocabulary, bias=False)
        if (device := torch.get_default_device()).type != "meta":
            for name, values in self.iter_initial_weights():
                self.get_submodule(name.removesuffix(".weight")).weight = nn.Parameter(values.to(device))

    def iter_initial_weights(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the name and the initial values of each parameter, in the order of `named_parameters()`.

        The values are whole float32 tensors on the CPU, drawn from the global RNG one at a time. The module may be on
        the meta device or sharded, and does not change.
        """
        for name, size in [(name, parameter.shape) for name, parameter in self.named_parameters()]:
            # Residual projections are scaled down with depth (Radford et al. 2019).
            is_residual = name.endswith(("o_proj.weight", "down_proj.weight"))
            std = INIT_STD / math.sqrt(2 * self.shape.layers) if is_residual else INIT_STD
            values = torch.empty(size, dtype=torch.float32, device="cpu")
            yield name, values.normal_(std=std) if len(size) > 1 else values.fill_(1)

    def forward(
        self, input_ids: Tensor, labels: Tensor | None = None, *, return_logits: bool = True
    ) -> dict[str, Tensor]:
        """Return the next-token "logits" for `input_ids` [batch, time], and with `labels` also their mean "loss".

        The labels are shifted here, so pass the text itself: position t is scored against `labels[:, t + 1]`. Without
        `return_logits`, only the loss is returned. It is then computed in chunks, which takes far less memory.
        """
        stream = self.model(input_ids)
        table = (self.model.embed_tokens if self.lm_head is None else self.lm_head).weight
        if labels is None:
            return {"logits": self._compute_logits(stream)}
        targets = F.pad(labels[:, 1:], (0, 1), value=NO_LABEL).flatten()  # Shifting the logits would copy them.
        if not return_logits and len(targets) > self.shape.loss_chunk and not table.is_meta:
            return {"loss": chunked_cross_entropy(stream.flatten(0, 1), table, targets, self.shape.loss_chunk)}
        logits = self._compute_logits(stream)
        scores = logits.flatten(0, 1).to(torch.promote_types(logits.dtype, torch.float32))
        loss = F.cross_entropy(scores, targets, ignore_index=NO_LABEL)
        return {"loss": loss, "logits": logits} if return_logits else {"loss": loss}

    def _compute_logits(self, stream: Tensor) -> Tensor:
        return F.linear(stream, self.model.embed_tokens.weight) if self.lm_head is None else self.lm_head(stream)


class _Decoder(nn.Module):
    def __init__(self, shape: TransformerShape) -> None:
        super().__init__()
        self.head_size = shape.head_size
        table = torch.empty(shape.vocabulary, shape.hidden)  # Drawing it on the meta device would load the compiler.
        self.embed_tokens = nn.Embedding(shape.vocabulary, shape.hidden, _weight=table)
        self.layers = nn.ModuleList(_Block(shape) for _ in range(shape.layers))
        self.norm = nn.RMSNorm(shape.hidden, NORM_EPSILON)

    def forward(self, input_ids: Tensor) -> Tensor:
        stream = self.embed_tokens(input_ids)
        dtype = torch.promote_types(stream.dtype, torch.float32)
        pairs = torch.arange(self.head_size // 2, dtype=dtype, device=stream.device)
        positions = torch.arange(input_ids.shape[1], dtype=dtype, device=stream.device)
        angles = positions[:, None] * ROTARY_BASE ** (-2 * pairs / self.head_size)
        cos, sin = angles.cos(), angles.sin()
        for layer in self.layers:
            stream = layer(stream, cos, sin)
        normalized: Tensor = self.norm(stream)
        return normalized


class _Block(nn.Module):
    def __init__(self, shape: TransformerShape) -> None:
        super().__init__()
        self.self_attn, self.mlp = _Attention(shape), _MLP(shape)
        self.input_layernorm = nn.RMSNorm(shape.hidden, NORM_EPSILON)
        self.post_attention_layernorm = nn.RMSNorm(shape.hidden, NORM_EPSILON)

    def forward(self, stream: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        stream = stream + self.self_attn(self.input_layernorm(stream), cos, sin)
        return torch.add(stream, self.mlp(self.post_attention_layernorm(stream)))


class _Attention(nn.Module):
    def __init__(self, shape: TransformerShape) -> None:
        super().__init__()
        self.head_size, self.group_size = shape.head_size, shape.heads // shape.kv_heads
        self.is_fused = shape.fused_attention
        queries, keys = shape.heads * shape.head_size, shape.kv_heads * shape.head_size
        self.q_proj = nn.Linear(shape.hidden, queries, bias=False)
        self.k_proj = nn.Linear(shape.hidden, keys, bias=False)
        self.v_proj = nn.Linear(shape.hidden, keys, bias=False)
        self.o_proj = nn.Linear(queries, shape.hidden, bias=False)
        if shape.qk_norm:
            self.q_norm = nn.RMSNorm(shape.head_size, NORM_EPSILON)
            self.k_norm = nn.RMSNorm(shape.head_size, NORM_EPSILON)

    def forward(self, x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        projections = self.q_proj, self.k_proj, self.v_proj
        q, k, v = (project(x).unflatten(2, (-1, self.head_size)).transpose(1, 2) for project in projections)
        if hasattr(self, "q_norm"):  # Autocast leaves the gains in float32, and the norm needs one precision.
            q, k = (norm(x.to(norm.weight.dtype)).to(x.dtype) for norm, x in ((self.q_norm, q), (self.k_norm, k)))
        q, k = _rotate(q, cos, sin), _rotate(k, cos, sin)
        if self.group_size > 1:  # Not every fused kernel takes `enable_gqa`, and the fallback stores the scores.
            k, v = k.repeat_interleave(self.group_size, 1), v.repeat_interleave(self.group_size, 1)
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=True) if self.is_fused else _attend(q, k, v)
        output: Tensor = self.o_proj(attended.transpose(1, 2).flatten(2))
        return output


class _MLP(nn.Module):
    def __init__(self, shape: TransformerShape) -> None:
        super().__init__()
        self.gate_proj = nn.Linear(shape.hidden, shape.ffn, bias=False) if shape.gated else None
        self.up_proj = nn.Linear(shape.hidden, shape.ffn, bias=False)
        self.down_proj = nn.Linear(shape.ffn, shape.hidden, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        inner = self.up_proj(x)
        if self.gate_proj is None:
            inner = F.relu(inner)
        output: Tensor = self.down_proj(inner * (inner if self.gate_proj is None else F.silu(self.gate_proj(x))))
        return output


def _rotate(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Rotate feature i of each head with feature i + size / 2. The last feature of an odd size stays as it is."""
    half, cos, sin = cos.shape[1], cos.to(x.dtype), sin.to(x.dtype)
    first, second, rest = torch.split(x, [half, half, x.shape[-1] - 2 * half], dim=-1)
    return torch.cat([first * cos - second * sin, second * cos + first * sin, rest], dim=-1)


def _attend(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    """Return causal attention from separate operations, which store the scores for the backward pass."""
    scores = q @ k.transpose(2, 3) / math.sqrt(q.shape[3])
    future = torch.ones(scores.shape[2:], dtype=torch.bool, device=q.device).triu(1)
    return scores.masked_fill(future, -math.inf).softmax(3) @ v
