"""Trial passes through a user's model and loss, which leave no trace and draw as few random numbers as possible."""

import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from anabranch.models.modes import fixed_noise
from anabranch.models.state import preserving
from anabranch.utils.copy_on_write import is_identical
from anabranch.utils.torch_compat import is_compiler_loaded

_MAX_DEPTH = 4
_MAX_ENTRIES = 1000  # A longer container holds data, whose entries a pass does not change.
_MAX_VALUES = 1 << 22
_OF_EVERY_MODULE = frozenset(vars(nn.Module()))
_CONTAINERS = (list, dict, set, deque)


@contextmanager
def leaving_no_trace(module: nn.Module, *owners: object, on_host: bool = False) -> Iterator[None]:
    """Restore the tensors, modes and attributes of `module`, and the random state, when the block exits.

    That includes the contents of its lists, tensors and simple objects, and the attributes of the `owners`.
    `on_host` is that of `preserving`.
    """
    with preserving(module, on_host=on_host), fixed_noise(module), ExitStack() as undo:
        seen = set[int]()
        for part in module.modules():
            for name in vars(part).keys() - _OF_EVERY_MODULE:
                _keep_contents(vars(part)[name], undo, seen)
        for owner in owners:
            _keep_contents(vars(owner), undo, seen)
        yield


@contextmanager
def training_on_trial(module: nn.Module, *owners: object) -> Iterator[None]:
    """Like `leaving_no_trace`, for backward passes. They begin without gradients, dropout or batch statistics."""
    with leaving_no_trace(module, *owners, on_host=True), ExitStack() as stack, torch.enable_grad():
        for parameter in module.parameters():
            stack.callback(setattr, parameter, "grad", parameter.grad)
            parameter.grad = None
        if not module.training:
            module.train()
        stack.enter_context(without_noise(module))
        yield


@contextmanager
def without_noise(module: nn.Module) -> Iterator[None]:
    """Turn off dropout and batch statistics in `module`. The caller must be `preserving` it, which turns them on."""
    with ExitStack() as stack:
        if is_compiler_loaded():  # Each other mode and shape would be compiled.
            stack.enter_context(torch.compiler.set_stance("force_eager"))
        for part in module.modules():
            _silence(part, is_root=part is module)
            vars(part)["train"] = lambda *_, part=part, **__: part  # A trainer calls it before each pass.
            stack.callback(vars(part).pop, "train", None)
        yield


def _silence(part: nn.Module, *, is_root: bool) -> None:
    """Turn off the noise of a single layer. A module with layers keeps its mode, since that may select its loss."""
    if isinstance(part, nn.RNNBase | nn.MultiheadAttention):  # cuDNN differentiates only in training mode.
        part.dropout = 0.0
    elif not is_root and next(part.children(), None) is None:
        part.training = False
    if isinstance(part, nn.Dropout):  # Attention reads this for a fused kernel.
        part.p = 0.0


def evaluate_inner_modules(module: nn.Module, undo: ExitStack) -> None:
    """Put everything inside `module` in evaluation mode until `undo` closes, unless that would cost memory."""
    for part in module.modules():
        if not (part is module or isinstance(part, nn.RNNBase) or getattr(part, "gradient_checkpointing", False)):
            undo.callback(setattr, part, "training", part.training)
            part.training = False


def _keep_contents(value: Any, undo: ExitStack, seen: set[int], depth: int = 0) -> None:
    """Let `undo` restore whatever can change inside `value` without a new object taking its place."""
    if id(value) in seen or depth > _MAX_DEPTH or isinstance(value, nn.Module | nn.Parameter):
        return
    seen.add(id(value))
    if restore := _save_state(value):
        undo.callback(restore)
    elif isinstance(value, (*_CONTAINERS, tuple)):
        entries = list(value.values() if isinstance(value, dict) else value)
        if not isinstance(value, tuple):
            undo.callback(_refill, value, dict(value) if isinstance(value, dict) else entries)
        for entry in entries if len(entries) <= _MAX_ENTRIES else ():
            _keep_contents(entry, undo, seen, depth + 1)
    elif _is_simple(value):
        _keep_contents(vars(value), undo, seen, depth + 1)


def _save_state(value: Any) -> Callable[[], object] | None:
    """Return a function that restores `value`, if that is a generator or a small array."""
    if isinstance(value, torch.Generator):
        return partial(value.set_state, value.get_state())
    if isinstance(value, np.random.RandomState):
        return partial(value.set_state, value.get_state())
    if isinstance(value, np.random.Generator):
        return partial(setattr, value.bit_generator, "state", value.bit_generator.state)
    if type(value) is random.Random:
        return partial(value.setstate, value.getstate())
    if type(value) is np.ndarray and value.flags.writeable and value.size <= _MAX_VALUES:
        return partial(np.copyto, value, value.copy())
    if type(value) is Tensor and value.layout is torch.strided and value.numel() <= _MAX_VALUES:
        return partial(_restore_tensor, value.detach(), value.detach().clone())
    return None


def _restore_tensor(tensor: Tensor, content: Tensor) -> None:
    if not is_identical(content, tensor):
        tensor.copy_(content)


def _refill(container: Any, content: Any) -> None:
    """Give `container` its earlier `content`, unless it still has that."""
    pairs = [(container, content), *([(container.values(), content.values())] if isinstance(content, dict) else [])]
    if all(list(map(id, now)) == list(map(id, before)) for now, before in pairs):
        return
    container.clear()
    if isinstance(container, dict):  # A `Counter` would add in its `update`.
        for key, value in content.items():
            container[key] = value
    else:
        (container.update if isinstance(container, set) else container.extend)(content)


def _is_simple(value: object) -> bool:
    """Return whether `value` only holds numbers, as a running mean does. Other objects may be shared with threads."""
    attributes = getattr(value, "__dict__", None)
    if not (isinstance(attributes, dict) and attributes) or callable(value):
        return False
    return all(x is None or isinstance(x, (Number, str, Tensor, np.ndarray, *_CONTAINERS)) for x in attributes.values())
