"""The cross-entropy of a language model's output layer, computed for a few tokens at a time.

The logits of a batch are often larger than all other activations together. Here each chunk's logits are turned into
gradients at once, during the forward pass, so they are neither stored nor computed a second time.
"""

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

NO_LABEL = -100


def chunked_cross_entropy(stream: Tensor, weight: Tensor, targets: Tensor, chunk: int) -> Tensor:
    """Return the mean cross-entropy of the logits `stream @ weight.T`. It can be differentiated once.

    Args:
        stream: Inputs of the output layer [tokens, hidden].
        weight: Weights of the output layer [vocabulary, hidden].
        targets: Labels [tokens]. Those that are `NO_LABEL` do not count.
        chunk: Number of tokens whose logits exist at the same time.
    """
    device, is_training = stream.device.type, torch.is_grad_enabled()
    is_cast = torch.is_autocast_enabled(device) and weight.dtype != torch.float64
    dtype = torch.get_autocast_dtype(device) if is_cast else weight.dtype
    with torch.autocast(device, enabled=False):
        loss: Tensor = _ChunkedCrossEntropy.apply(stream, weight, targets, chunk, dtype, is_training)
    return loss


class _ChunkedCrossEntropy(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, stream: Tensor, weight: Tensor, targets: Tensor, chunk: int, dtype: torch.dtype, is_training: bool
    ) -> Tensor:
        wide = torch.promote_types(dtype, torch.float32)
        is_labeled = (targets != NO_LABEL)[:, None]
        labels, table = targets[:, None].where(is_labeled, 0), weight.to(dtype)
        stream_gradient = torch.empty_like(stream) if is_training and ctx.needs_input_grad[0] else None
        weight_gradient = torch.zeros_like(weight) if is_training and ctx.needs_input_grad[1] else None
        total = stream.new_zeros((), dtype=wide)
        buffer = stream.new_empty((min(chunk, len(stream)), len(weight)), dtype=dtype)

        for start in range(0, len(stream), chunk):
            rows = slice(start, start + chunk)
            x, mask = stream[rows].to(dtype), is_labeled[rows]
            logits = torch.mm(x, table.T, out=buffer[: len(x)])
            scores = torch.log_softmax(logits, 1, out=logits) if dtype == wide else logits.log_softmax(1, dtype=wide)
            total -= scores.gather(1, labels[rows]).where(mask, 0).sum()
            if stream_gradient is None and weight_gradient is None:
                continue
            # The gradient of the logits is the probabilities, minus 1 at the label.
            scores.exp_().scatter_add_(1, labels[rows], scores.new_full((len(x), 1), -1))
            errors = logits.copy_(scores)
            if stream_gradient is not None:
                stream_gradient[rows] = (errors @ table) * mask
            if weight_gradient is not None and dtype == weight.dtype:
                weight_gradient.addmm_(errors.T, x * mask)
            elif weight_gradient is not None:
                weight_gradient += errors.T @ (x * mask)

        count = is_labeled.sum()
        ctx.save_for_backward(stream_gradient, weight_gradient, count)
        return total / count

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, output_gradient: Tensor) -> tuple[Tensor | None, ...]:
        *gradients, count = ctx.saved_tensors
        scale = output_gradient / count.clamp(min=1)
        return *(None if x is None else x.mul_(scale) for x in gradients), None, None, None, None
