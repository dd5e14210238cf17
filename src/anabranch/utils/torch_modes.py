"""Isolation from torch's global and thread-local modes: default device, autocast, grad mode and TF32."""

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import wraps
from types import FrameType
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from anabranch.utils.torch_compat import is_factory


@contextmanager
def default_modes(device: str = "cpu") -> Iterator[None]:
    """Temporarily reset torch's default device, grad mode, inference mode and autocast to their defaults.

    Args:
        device: Device of the user's module. Unless it is the CPU, the user's code keeps the program's default
            device, because its `forward` may rely on it. Anabranch's indices and messages stay on the CPU.
    """
    with ExitStack() as stack:
        if torch.get_default_device().type != "cpu":
            stack.enter_context(_CreateOnCpu(in_user_code=device == "cpu"))
        if torch.is_inference_mode_enabled():
            stack.enter_context(torch.inference_mode(False))
        stack.enter_context(torch.enable_grad())
        stack.enter_context(_outside_autocast())
        yield


def with_default_modes[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate `function` to run with torch's default device, grad mode, inference mode and autocast reset.

    See `default_modes`.
    """

    # contextlib's decorator would add a frame outside the package, and warnings would point at that frame.
    @wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        with default_modes():
            return function(*args, **kwargs)

    return wrapper


@contextmanager
def _outside_autocast() -> Iterator[None]:
    """Temporarily disable autocast, as if the code ran outside all enclosing `torch.autocast` blocks.

    `autocast(enabled=False)` is not enough: torch caches cast weights until the outermost block ends, so a
    mixed-precision run would compute with its initial weights in every step.
    """
    enabled = [kind for kind in ("cpu", "cuda", "mps", "xpu") if torch.is_autocast_enabled(kind)]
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
    """A torch function mode that makes factory functions such as `torch.zeros` create CPU tensors by default."""

    def __init__(self, *, in_user_code: bool) -> None:
        self._in_user_code = in_user_code

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        unplaced = is_factory(func) and kwargs.get("device") is None
        if unplaced and (self._in_user_code or _is_called_by_anabranch()):
            kwargs = kwargs | {"device": "cpu"}
        return func(*args, **kwargs)


def _is_called_by_anabranch() -> bool:
    """Return whether Anabranch's own code made the current torch call.

    Stack frames in torch and `_CreateOnCpu` are skipped.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package != "torch" and frame.f_code.co_name != "__torch_function__":
            return bool(package == "anabranch")
        frame = frame.f_back
    return False


_changed = threading.Condition()
_blocks: list[tuple[int, bool]] = []  # thread and setting of each open block; the last one applies
_restore = ExitStack()


@contextmanager
def allowing_tf32(allow: bool) -> Iterator[None]:
    """Temporarily allow or forbid TF32 in matmuls and cuDNN.

    The program's settings are restored when the last of these blocks ends.

    Blocks may end in any order, as happens with simulated ranks. A thread waits while other threads need the opposite
    setting.

    Torch has two APIs for these process-wide switches: the old `allow_tf32`, and `fp32_precision`.
    Reading an old switch that contradicts a new one raises an error, so both are set and restored together.
    """
    thread = threading.get_ident()
    with _changed:
        if all(other != thread for other, _ in _blocks):  # a nested block must not wait for its own thread
            _changed.wait_for(lambda: all(setting == allow for _, setting in _blocks))
        if not _blocks:
            _restore.enter_context(_preserving_settings())
        _blocks.append((thread, allow))
        _set_tf32(allow)
    try:
        yield
    finally:
        with _changed:
            _blocks.remove((thread, allow))
            if _blocks:
                _set_tf32(_blocks[-1][1])
            else:
                _restore.close()
            _changed.notify_all()


def _set_tf32(allow: bool) -> None:
    torch.set_float32_matmul_precision("high" if allow else "highest")
    torch.backends.cudnn.allow_tf32 = allow
    _set_new_switches("tf32" if allow else "ieee")


def _new_switches() -> tuple[list[Any], list[Any]]:
    """Return the GPU and the CPU `torch.backends` objects that control TF32 through the newer `fp32_precision` API.

    These are the settings that the older `allow_tf32` API overwrites.
    """
    backends: Any = torch.backends
    return [backends.cuda.matmul, backends.cudnn.conv, backends.cudnn.rnn], [backends.mkldnn.matmul]


def _set_new_switches(gpu_precision: str) -> None:
    gpu, cpu = _new_switches()
    for switch in gpu:
        switch.fp32_precision = gpu_precision
    for switch in cpu:
        switch.fp32_precision = "ieee"


@contextmanager
def _preserving_settings() -> Iterator[None]:
    new = [(switch, switch.fp32_precision) for switches in _new_switches() for switch in switches]
    # The old switches can be read only when the new ones do not contradict them.
    _set_new_switches("ieee")
    matmul = torch.get_float32_matmul_precision()
    try:
        cudnn = torch.backends.cudnn.allow_tf32
    except RuntimeError:
        cudnn = True
    try:
        yield
    finally:
        torch.set_float32_matmul_precision(matmul)
        torch.backends.cudnn.allow_tf32 = cudnn
        for switch, precision in new:
            switch.fp32_precision = "none"  # a switch that inherited its value must continue to do so
            if switch.fp32_precision != precision:
                switch.fp32_precision = precision
