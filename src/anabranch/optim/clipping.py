"""Clipping of a flat gradient by its norm."""

from collections.abc import Callable

import torch
from torch import Tensor

NormFunction = Callable[[Tensor], Tensor]
"""A function that returns the scalar L2 norm of a flat vector [P], including any shards on other ranks."""


def clip(gradient: Tensor, norm: float, length: NormFunction) -> Tensor:
    """Clip the flat `gradient` in place to a maximum `norm`, like `clip_grad_norm_`, and return the factor applied.

    `length` is the function that computes the gradient's norm.
    """
    factor = torch.clamp(norm / (length(gradient) + 1e-6), max=1.0)
    if not gradient.is_cpu or factor.item() != 1:  # On a GPU, `item` would force a synchronization.
        gradient.mul_(factor)
    return factor


def compute_total_norm(sizes: list[int], x: Tensor) -> Tensor:
    """Return the L2 norm of the flat tensor `x` by combining the norms of its segments, whose lengths are `sizes`."""
    norms = torch.stack(torch._foreach_norm(x.split_with_sizes(sizes)))
    total_norm: Tensor = torch.linalg.vector_norm(norms)
    return total_norm


length_of_parts = compute_total_norm  # deprecated
