"""The factors that let a step on a part of a batch keep its meaning. Neither outlasts the step."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.optim.flat import raising_rates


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


class RaisedRates:
    """The hooks that multiply the rates of `optimizers` by `get_factor()` within their steps, until `undo` closes."""

    def __init__(self, optimizers: Sequence[Optimizer], get_factor: Callable[[], float], undo: ExitStack) -> None:
        self._get_factor = get_factor
        self._raised = undo.enter_context(ExitStack())
        for optimizer in optimizers:
            undo.enter_context(optimizer.register_step_pre_hook(self._on_step))

    def restore(self) -> None:
        """Give the optimizer that has just stepped the script's settings back."""
        self._raised.close()

    def _raise(self, optimizer: Optimizer) -> None:
        self.restore()  # A subclass's step may run the hooks again.
        if (factor := self._get_factor()) != 1:
            self._raised.enter_context(raising_rates([optimizer], factor))

    def _on_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is None:
            self._raise(optimizer)
            return None

        def evaluate() -> Any:  # Lightning's closure runs the user's code, which may log the rate.
            self.restore()
            loss = closure()
            self._raise(optimizer)
            return loss

        return args[:1], kwargs | {"closure": evaluate}
