"""Torch's process-wide TF32 switches, in both the `allow_tf32` API and the `fp32_precision` API of torch 2.9.

Torch raises an error when an old switch is read while it contradicts a new one, so both are set and restored together.
"""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

_changed = threading.Condition()
_blocks: list[tuple[int, bool]] = []  # thread and setting of each open block; the last one applies
_restore = ExitStack()


@contextmanager
def allowing_tf32(allow: bool) -> Iterator[None]:
    """Allow or forbid TF32 in matrix products and cuDNN; restore the program's settings when the last block ends.

    Blocks may end in any order, as those of simulated ranks do. A thread waits while other threads need the opposite
    setting.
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
    """Return the GPU's and the CPU's objects whose `fp32_precision` the old API overwrites. Torch 2.8 has none."""
    backends: Any = torch.backends
    if not hasattr(backends, "fp32_precision"):
        return [], []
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
