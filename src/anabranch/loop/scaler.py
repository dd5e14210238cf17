"""A hook on `GradScaler.step`, so that all ranks skip a step if the gradients of any rank overflow."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from anabranch.utils.framework_compat import FUSED_FLAG, unscale_gradients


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
        """Unscale the gradients unless the user has already done so, and return whether any is infinite or NaN."""
        return unscale_gradients(self.scaler, self.optimizer, allow_float16=self.fused)


def is_fused(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` unscales the gradients and skips steps by itself, in place of a `GradScaler`."""
    return bool(getattr(optimizer, FUSED_FLAG, False))


@contextmanager
def watching_scaler(optimizer: Optimizer, hook: Callable[[ScalerStep], None]) -> Iterator[None]:
    """Call `hook` whenever a `GradScaler` is about to step `optimizer`.

    A scaler that finds an overflow does not call `optimizer.step()`, so no step hook runs on that rank while the other
    ranks wait for it. The only thing that `GradScaler.step` always does with an optimizer is to test its attribute
    `FUSED_FLAG`. This context turns that test into a hook, without changing its result.
    """
    previous = {name: value for name, value in vars(optimizer).items() if name == FUSED_FLAG}
    earlier = flag.hooks if isinstance(flag := previous.get(FUSED_FLAG), _HookedFlag) else ()
    setattr(optimizer, FUSED_FLAG, _HookedFlag((*earlier, hook), value=is_fused(optimizer)))
    try:
        yield
    finally:
        delattr(optimizer, FUSED_FLAG)
        vars(optimizer).update(previous)


class _HookedFlag:
    def __init__(self, hooks: Sequence[Callable[[ScalerStep], None]], *, value: bool) -> None:
        self.hooks = hooks
        self._value = value

    def __bool__(self) -> bool:
        caller = sys._getframe(1)
        if caller.f_code.co_name == "step" and isinstance(scaler := caller.f_locals.get("self"), GradScaler):
            for hook in self.hooks:
                hook(ScalerStep(scaler, caller.f_locals["optimizer"], self._value))
        return self._value

    def __reduce__(self) -> tuple[Any, ...]:
        return bool, (self._value,)
