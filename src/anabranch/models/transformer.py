"""A small decoder-only transformer that predicts the next byte of a text."""

import torch
from torch import Tensor, nn
from torch.nn import functional as F

BYTES = 256
INIT_STD = 0.02  # standard deviation of the initial weights


class Decoder(nn.Module):
    """Pre-norm transformer that maps bytes [batch, time] to next-byte logits [batch, time, 256].

    Args:
        width: Size of the residual stream.
        layers: Number of transformer blocks.
        heads: Number of attention heads.
        length: Maximum sequence length in bytes.
    """

    def __init__(self, width: int, layers: int, heads: int, length: int) -> None:
        super().__init__()
        self.bytes, self.places = nn.Embedding(BYTES, width), nn.Embedding(length, width)
        self.layers = nn.Sequential(*(Layer(width, heads) for _ in range(layers)))
        self.norm, self.top = nn.LayerNorm(width), nn.Linear(width, BYTES, bias=False)
        for name, parameter in self.named_parameters():
            if parameter.dim() > 1:
                # Residual projections are scaled down with depth (Radford et al. 2019).
                nn.init.normal_(
                    parameter, std=INIT_STD / (2 * layers) ** 0.5 if name.endswith("out.weight") else INIT_STD
                )

    def forward(self, x: Tensor) -> Tensor:
        """Return the next-byte logits for the int64 input `x` of shape [batch, time]."""
        stream = self.bytes(x) + self.places(torch.arange(x.shape[1], device=x.device))
        logits: Tensor = self.top(self.norm(self.layers(stream)))
        return logits


class Layer(nn.Module):
    """Transformer block: causal self-attention and an MLP, each with a residual connection."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.attention_norm, self.perceptron_norm = nn.LayerNorm(width), nn.LayerNorm(width)
        self.queries_keys_values, self.attention_out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.perceptron_in, self.perceptron_out = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, stream: Tensor) -> Tensor:
        """Apply the block to a residual stream of shape [batch, time, width]."""
        batch, time, width = stream.shape
        qkv = self.queries_keys_values(self.attention_norm(stream))
        q, k, v = qkv.view(batch, time, 3, self.heads, -1).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        stream = stream + self.attention_out(attended.transpose(1, 2).reshape(batch, time, width))
        return torch.add(stream, self.perceptron_out(F.gelu(self.perceptron_in(self.perceptron_norm(stream)))))


class GPT(nn.Module):
    """Byte-level language model that computes its own loss, as the causal language models of transformers do.

    This is the model `gpt`. The arguments are those of `Decoder`.

    Example:
        >>> import torch
        >>> from anabranch.models.transformer import GPT
        >>> text = torch.tensor([list(b"to be")])
        >>> output = GPT(width=16, layers=1, heads=2, length=8)(text, labels=text)
        >>> output["logits"].shape, output["loss"].shape
        (torch.Size([1, 5, 256]), torch.Size([]))
    """

    def __init__(self, width: int, layers: int, heads: int, length: int) -> None:
        super().__init__()
        self.decoder = Decoder(width, layers, heads, length)

    def forward(self, input_ids: Tensor, labels: Tensor | None = None) -> dict[str, Tensor]:
        """Return the next-byte "logits" for `input_ids` [batch, time], and with `labels` also their mean "loss".

        The labels are shifted here, so pass the text itself: position t is scored against `labels[:, t + 1]`.
        """
        logits = self.decoder(input_ids)
        if labels is None:
            return {"logits": logits}
        return {"loss": F.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten()), "logits": logits}
