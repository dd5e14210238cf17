"""Weights that have moved from their start, where a term such as the distance from a reference model is still zero."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from anabranch.objectives.comparison import USUAL_WEIGHT, nudge_weights
from anabranch.utils.torch_compat import compute_norms, to_local


class WeightShift:
    """A move of all trained `weights` by the same distance, each against its gradient, as in Adam's first step."""

    def __init__(self, weights: Sequence[Tensor]) -> None:
        self._weights = weights
        self._signs = dict[int, Tensor]()  # in host memory, by the index of their weight
        self._size = USUAL_WEIGHT

    @torch.no_grad()
    def aim(self, gradients: Sequence[Tensor | None]) -> None:
        """Take the direction from these `gradients` of the weights. A weight without one keeps its direction."""
        for index, gradient in enumerate(gradients):
            if gradient is not None and gradient.is_floating_point():
                values = to_local(gradient).cpu().to_dense()
                self._signs[index] = (values > 0).to(torch.int8) - (values < 0).to(torch.int8)
        weights = [to_local(each) for each in self._weights]
        norm = float(compute_norms(weights).float().norm())
        self._size = norm / math.sqrt(max(1, sum(each.numel() for each in weights))) or USUAL_WEIGHT

    @torch.no_grad()
    def apply(self, distance: float, nudge: float) -> None:
        """Move the weights by `distance` times their root mean square, and `nudge` them. The caller restores them."""
        for index, signs in self._signs.items() if distance else ():
            weight = to_local(self._weights[index])
            weight.sub_(signs.to(weight.device), alpha=distance * self._size)
        if nudge:
            nudge_weights(self._weights, nudge)
