"""The watch that tells whether a user's loop computes in half precision, by autocast or by its weights."""

from collections.abc import Iterable
from contextlib import ExitStack

import torch
from torch import Tensor, nn

from anabranch.loop.wrappers import keeping_private


class PrecisionWatch:
    """The watch on `module`. Its hooks stay until `undo` closes, since a compiled module would notice their removal.

    Attributes:
        is_half: Whether the weights or a forward pass have shown half precision.
    """

    def __init__(self, module: nn.Module, undo: ExitStack) -> None:
        self.is_half = _has_half(module.parameters())
        layers = [each for each in module.modules() if any(p.requires_grad for p in each.parameters(recurse=False))]
        self._device = next(layers[0].parameters()).device.type
        if self.is_half or not torch.amp.is_autocast_available(self._device):
            return
        # Accelerate enters autocast inside the root's forward, and Lightning never calls that.
        for layer in dict.fromkeys([module, layers[0], layers[-1]]):
            if not isinstance(layer, torch.jit.ScriptModule):
                undo.enter_context(keeping_private(layer.register_forward_pre_hook(self._look)))

    def _look(self, layer: nn.Module, _arguments: object) -> None:
        if torch.compiler.is_compiling() or self.is_half or not torch.is_grad_enabled():
            return
        # FSDP's mixed precision gives a layer its half-precision weights only for the pass.
        self.is_half = torch.is_autocast_enabled(self._device) or _has_half(layer.parameters(recurse=False))


def _has_half(parameters: Iterable[Tensor]) -> bool:
    return any(p.dtype in (torch.float16, torch.bfloat16) for p in parameters)
