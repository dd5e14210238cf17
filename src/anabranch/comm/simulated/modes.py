"""Saving and restoring torch's thread-local grad and inference modes, which greenlets would otherwise share.

Autocast, the default RNG and the number of threads remain shared between greenlets.
"""

import threading
from typing import NamedTuple

import torch


class Modes(NamedTuple):
    """The thread-local flags that `torch.no_grad()` and `torch.inference_mode()` set."""

    grad: bool
    inference: bool


class _Guard(threading.local):
    """Thread-local storage for the active `torch.inference_mode` context manager.

    Destroying a guard would reset the mode, so each guard is kept alive until the next one replaces it.
    """

    held: torch.inference_mode | None = None


_guard = _Guard()


def get_modes() -> Modes:
    """Return this thread's grad and inference modes."""
    return Modes(torch.is_grad_enabled(), torch.is_inference_mode_enabled())


def restore(modes: Modes) -> None:
    """Set this thread's grad and inference modes to `modes`."""
    if torch.is_inference_mode_enabled() != modes.inference:
        _enter_inference(modes.inference)
    if torch.is_grad_enabled() != modes.grad:
        torch.set_grad_enabled(modes.grad)


def _enter_inference(on: bool) -> None:
    if _guard.held is not None:
        _guard.held.__exit__(None, None, None)
    _guard.held = torch.inference_mode(on)
    _guard.held.__enter__()
