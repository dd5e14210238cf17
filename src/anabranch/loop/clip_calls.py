"""A hook on the calls by which a user's own loop clips its gradients, through torch or Accelerate."""

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any, NamedTuple, Protocol

from torch import Tensor, nn

from anabranch.utils.torch_compat import get_body_cell


class ClipCall(NamedTuple):
    """A loop's request to clip the gradients of some `parameters` at a `limit`.

    Attributes:
        run: Function that clips them at any limit, and returns what the loop's own call would.
        scaler: The loop's `GradScaler`, if it has one and the call `knows_scaler`.
    """

    run: Callable[[float], Any]
    parameters: Sequence[Tensor]
    limit: float
    scaler: Any = None
    knows_scaler: bool = False


class Clipper(Protocol):
    """The receiver of such calls."""

    def concerns(self, parameters: Sequence[Tensor]) -> bool:
        """Return whether it wants a call with these `parameters`."""

    def clip(self, call: ClipCall) -> Any:
        """Make the `call` at the right moment, and return its result."""


_lock = threading.Lock()
_clippers = list[Clipper]()
_patches = ExitStack()


@contextmanager
def watching_clipping(clipper: Clipper) -> Iterator[None]:
    """Pass the calls that `clipper` wants to it, for the duration of the context."""
    with _lock:
        if not _clippers:
            _patch()
        _clippers.append(clipper)
    try:
        yield
    finally:
        with _lock:
            _clippers.remove(clipper)
            if not _clippers:
                _patches.close()


def _patch() -> None:
    # A script may have imported these functions by name, so they must stay the same objects.
    for function, limit_name in ((nn.utils.clip_grad_norm_, "max_norm"), (nn.utils.clip_grad_value_, "clip_value")):
        cell = get_body_cell(function)
        _patches.callback(setattr, cell, "cell_contents", cell.cell_contents)
        cell.cell_contents = partial(_clip_with_torch, cell.cell_contents, limit_name)
    if module := sys.modules.get("accelerate.accelerator"):  # Its method does not use torch's function.
        _patches.callback(setattr, module.Accelerator, "clip_grad_norm_", module.Accelerator.clip_grad_norm_)
        module.Accelerator.clip_grad_norm_ = _wrap_accelerator(module.Accelerator.clip_grad_norm_)


def _find_clipper(parameters: Sequence[Tensor]) -> Clipper | None:
    return next((each for each in reversed(_clippers.copy()) if each.concerns(parameters)), None)


def _clip_with_torch(clip: Callable[..., Any], limit_name: str, /, parameters: Any, *args: Any, **keywords: Any) -> Any:
    listed = _to_list(parameters)
    if not (args or limit_name in keywords) or not (clipper := _find_clipper(listed)):
        return clip(listed or parameters, *args, **keywords)  # Torch warns of an empty generator.
    limit = args[0] if args else keywords.pop(limit_name)
    return clipper.clip(ClipCall(lambda x: clip(listed, x, *args[1:], **keywords), listed, limit))


def _wrap_accelerator(clip: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(clip)
    def clip_grad_norm_(self: Any, parameters: Any, max_norm: float, *args: Any, **keywords: Any) -> Any:
        listed = _to_list(parameters)
        if not (clipper := _find_clipper(listed)):
            return clip(self, listed, max_norm, *args, **keywords)
        self.unscale_gradients()

        def run(limit: float) -> Any:
            self.unscale_gradients = lambda *_: None  # A scaler refuses to do that twice.
            try:
                return clip(self, listed, limit, *args, **keywords)
            finally:
                del self.unscale_gradients

        return clipper.clip(ClipCall(run, listed, max_norm, self.scaler, knows_scaler=True))

    return clip_grad_norm_


def _to_list(parameters: Any) -> list[Tensor]:
    return [parameters] if isinstance(parameters, Tensor) else list(parameters)
