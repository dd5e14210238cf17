"""A hook on `GradScaler.step`, so that all ranks skip a step if the gradients of any rank overflow."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch.amp.grad_scaler import GradScaler, OptState
from torch.optim import Optimizer

_ATTRIBUTE = "_step_supports_amp_scaling"


@dataclass(frozen=True)
class ScalerStep:
    """An intercepted call of `GradScaler.step(optimizer)`, before the scaler has inspected the gradients.

    Attributes:
        fused: Whether the scaler calls `optimizer.step()` even after an overflow, and leaves skipping to the optimizer.
    """

    scaler: Any
    optimizer: Optimizer
    fused: bool

    def unscale(self) -> bool:
        """Unscale the gradients, unless the loop has done so. Return whether any is infinite or NaN."""
        state, scale = self._state, self.scaler._scale
        if state["stage"] is OptState.READY:  # `unscale_` would reject float16 gradients, which fused optimizers take
            inverse, flag = scale.double().reciprocal().float(), torch.zeros_like(scale)
            state["found_inf_per_device"] = self.scaler._unscale_grads_(self.optimizer, inverse, flag, self.fused)
            state["stage"] = OptState.UNSCALED
        return any(flag.item() for flag in state["found_inf_per_device"].values())

    def report_overflow(self) -> None:
        """Make the scaler skip this step and lower its scale."""
        self._state["found_inf_per_device"][self.scaler._scale.device] = torch.ones_like(self.scaler._scale)

    @property
    def _state(self) -> dict[str, Any]:
        state: dict[str, Any] = self.scaler._per_optimizer_states[id(self.optimizer)]
        return state


def is_fused(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` unscales the gradients and skips steps by itself, in place of a `GradScaler`."""
    return bool(getattr(optimizer, _ATTRIBUTE, False))


@contextmanager
def watching_scaler(optimizer: Optimizer, hook: Callable[[ScalerStep], None]) -> Iterator[None]:
    """Call `hook` whenever a `GradScaler` is about to step `optimizer`.

    A scaler that finds an overflow does not call `optimizer.step()`, so no step hook runs on that rank while the other
    ranks wait for it. The only thing that `GradScaler.step` always does with an optimizer is to test its attribute
    `_step_supports_amp_scaling`. This context turns that test into a hook, without changing its result.
    """
    previous = {name: value for name, value in vars(optimizer).items() if name == _ATTRIBUTE}
    earlier = flag.hooks if isinstance(flag := previous.get(_ATTRIBUTE), _HookedFlag) else ()
    setattr(optimizer, _ATTRIBUTE, _HookedFlag((*earlier, hook), value=is_fused(optimizer)))
    try:
        yield
    finally:
        delattr(optimizer, _ATTRIBUTE)
        vars(optimizer).update(previous)


class _HookedFlag:
    def __init__(self, hooks: Sequence[Callable[[ScalerStep], None]], *, value: bool) -> None:
        self.hooks, self._value = hooks, value

    def __bool__(self) -> bool:
        caller = sys._getframe(1)
        if caller.f_code.co_name == "step" and isinstance(scaler := caller.f_locals.get("self"), GradScaler):
            for hook in self.hooks:
                hook(ScalerStep(scaler, caller.f_locals["optimizer"], self._value))
        return self._value

    def __reduce__(self) -> tuple[Any, ...]:
        return bool, (self._value,)
