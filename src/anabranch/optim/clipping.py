"""Clipping of a flat gradient by its norm."""

from collections.abc import Callable, Sequence
from typing import Literal

import torch
from torch import Tensor

from anabranch.utils.torch_compat import compute_norms

NormFunction = Callable[[Tensor], Tensor]
"""A function that returns the scalar L2 norm of a flat vector [P], including any shards on other ranks."""

NormMode = Literal["clipped", "local", "collective"]
"""When and how an optimizer records the norm of its gradient.

- "clipped": Only if clipping computes it anyway.
- "local": In every step. This rank holds the whole model.
- "collective": In every step, always with the `NormFunction`, which all ranks of a sharded model must call equally.
"""


def clip(gradient: Tensor, norm: float, length: NormFunction) -> Tensor:
    """Clip the flat `gradient` in place to a maximum `norm`, like `clip_grad_norm_`, and return the factor applied.

    `length` is the function that computes the gradient's norm.
    """
    return scale_to_norm(gradient, norm, length(gradient))


def scale_to_norm(gradient: Tensor, max_norm: float, norm: Tensor) -> Tensor:
    """Clip the flat `gradient`, whose `norm` is known, in place to `max_norm`, and return the factor applied."""
    factor = torch.clamp(max_norm / (norm + 1e-6), max=1.0)
    if not gradient.is_cpu or factor.item() != 1:  # On a GPU, `item` would force a synchronization.
        gradient.mul_(factor)
    return factor


def compute_total_norm(sizes: list[int], x: Tensor) -> Tensor:
    """Return the L2 norm of the flat tensor `x` by combining the norms of its segments, whose lengths are `sizes`."""
    return combine_norms(x.split_with_sizes(sizes))


def combine_norms(parts: Sequence[Tensor]) -> Tensor:
    """Return the L2 norm of all elements of `parts`, with the rounding of `clip_grad_norm_`."""
    norms = compute_norms(parts)
    total_norm: Tensor = torch.linalg.vector_norm(norms)
    return total_norm
