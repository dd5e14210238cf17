"""The factor on the learning rates of a site that takes local steps on a part of each batch. It outlasts no step."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from torch.optim import Optimizer

from anabranch.optim.scaling import raising_rates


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
