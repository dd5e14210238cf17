"""The hooks that give the gradient of a microbatch the weight that `weighing.py` has found for it."""

from contextlib import ExitStack

import torch
from torch import Tensor, nn


class GradientWeight:
    """The factor on the gradients of `module` in the present backward pass, until `undo` closes.

    It acts before they are accumulated, and before DDP averages them.
    """

    def __init__(self, module: nn.Module, undo: ExitStack) -> None:
        self._unhooked = [p for p in module.parameters() if p.requires_grad]
        self._undo = undo
        self._weight = 1.0

    def set(self, weight: float) -> None:
        """Multiply the following gradients by `weight`."""
        self._weight = weight
        if weight != 1:  # Most loops never need the hooks.
            for parameter in (p for p in self._unhooked if p.requires_grad):
                self._undo.enter_context(parameter.register_hook(self._scale))  # type: ignore[no-untyped-call]
            self._unhooked = [p for p in self._unhooked if not p.requires_grad]

    def _scale(self, gradient: Tensor | None) -> Tensor | None:
        if gradient is None or self._weight == 1:
            return None
        return gradient * self._weight if self._weight else torch.zeros_like(gradient)
