"""Independence from the thread-local modes of the calling program: default device, grad mode and autocast."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import wraps
from types import FrameType
from typing import Any, ParamSpec, TypeVar

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._device import _device_constructors

P = ParamSpec("P")
R = TypeVar("R")


@contextmanager
def default_modes(device: str = "cpu") -> Iterator[None]:
    """Run a block as if the program had set no default device, grad mode, inference mode or autocast.

    Args:
        device: where the user's module computes. Unless that is the CPU, the user's own code keeps the program's
            default device, because its `forward` may rely on it. Anabranch's indices and messages stay on the CPU.
    """
    with ExitStack() as stack:
        if torch.get_default_device().type != "cpu":
            stack.enter_context(_CreateOnCpu(in_user_code=device == "cpu"))
        if torch.is_inference_mode_enabled():
            stack.enter_context(torch.inference_mode(False))
        stack.enter_context(torch.enable_grad())
        stack.enter_context(_outside_autocast())
        yield


def with_default_modes(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a public function so that it runs under `default_modes`."""

    # contextlib's decorator would add a frame outside the package, and warnings would point at that frame.
    @wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        with default_modes():
            return function(*args, **kwargs)

    return wrapper


@contextmanager
def _outside_autocast() -> Iterator[None]:
    """Leave all enclosing autocast blocks.

    `autocast(enabled=False)` is not enough: torch caches cast weights until the outermost block ends, so a
    mixed-precision run would compute with its initial weights in every step.
    """
    enabled = [kind for kind in ("cpu", "cuda") if torch.is_autocast_enabled(kind)]
    torch.autocast_increment_nesting()  # the depth has no getter
    depth = torch.autocast_decrement_nesting()
    for kind in enabled:
        torch.set_autocast_enabled(kind, False)
    for _ in range(depth):
        torch.autocast_decrement_nesting()
        torch.clear_autocast_cache()
    try:
        yield
    finally:
        for _ in range(depth):
            torch.autocast_increment_nesting()
        for kind in enabled:
            torch.set_autocast_enabled(kind, True)


class _CreateOnCpu(TorchFunctionMode):
    """A mode in which factory functions without a `device` argument create CPU tensors."""

    def __init__(self, *, in_user_code: bool) -> None:
        self._in_user_code = in_user_code

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        unplaced = func in _device_constructors() and kwargs.get("device") is None
        if unplaced and (self._in_user_code or _is_called_by_anabranch()):
            kwargs = kwargs | {"device": "cpu"}
        return func(*args, **kwargs)


def _is_called_by_anabranch() -> bool:
    """Return whether the nearest caller outside torch and `_CreateOnCpu` is a module of this package."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package != "torch" and frame.f_code.co_name != "__torch_function__":
            return bool(package == "anabranch")
        frame = frame.f_back
    return False
