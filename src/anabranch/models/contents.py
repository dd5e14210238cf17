"""The restoration of what a pass may change inside the attributes of a user's objects."""

import io
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.utils.copy_on_write import is_identical

_MAX_DEPTH = 4
_MAX_ENTRIES = 1000  # A longer container holds data, whose entries a pass does not change.
_MAX_VALUES = 1 << 22
_OF_EVERY_MODULE = frozenset(vars(nn.Module()))
_CONTAINERS = (list, dict, set, deque)


def keep_attributes(module: nn.Module, undo: ExitStack, seen: set[int]) -> None:
    """Call `keep_contents` for the attributes of `module`. Until `undo` closes, its iterators repeat one item."""
    attributes = vars(module)
    for name in attributes.keys() - _OF_EVERY_MODULE:
        value = attributes[name]
        if isinstance(value, Iterator) and not isinstance(value, io.IOBase):
            attributes[name] = _Repeater(value, attributes, name)
            undo.callback(attributes[name].give_back)
        else:
            keep_contents(value, undo, seen)


class _Repeater:
    """A stand-in for the `iterator` in the entry `name` of some `attributes`. It takes at most one item from that."""

    def __init__(self, iterator: Iterator[Any], attributes: dict[str, Any], name: str) -> None:
        self._iterator = iterator
        self._attributes = attributes
        self._name = name
        self._taken = list[Any]()
        self._repeats = True

    def __iter__(self) -> Iterator[Any]:
        return self._iterator if self._repeats else self  # A loop over the repeated item would never end.

    def __next__(self) -> Any:
        self._taken = self._taken or [next(self._iterator)]
        if self._repeats:
            return self._taken[0]
        if self._attributes.get(self._name) is self:
            self._attributes[self._name] = self._iterator
        return self._taken.pop()

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_iterator"), name)

    def give_back(self) -> None:
        """Put the iterator back. It cannot be rewound, so this first yields any item that it has taken."""
        self._repeats = False
        self._attributes[self._name] = self if self._taken else self._iterator


def keep_contents(value: Any, undo: ExitStack, seen: set[int], depth: int = 0) -> None:
    """Let `undo` restore whatever can change inside `value` without a new object taking its place.

    That covers lists, tensors, generators of random numbers, simple objects, schedulers and an optimizer's settings.
    """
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
            keep_contents(entry, undo, seen, depth + 1)
    elif isinstance(value, Optimizer):
        keep_contents(value.param_groups, undo, seen)
    elif _is_scheduler(value):
        keep_contents(vars(value), undo, seen)
    elif _is_simple(value):
        keep_contents(vars(value), undo, seen, depth + 1)


def _is_scheduler(value: object) -> bool:
    """Return whether `value` steps an optimizer's settings, or wraps something that does, as Accelerate's does."""
    attributes = getattr(value, "__dict__", None)
    if not (isinstance(attributes, dict) and hasattr(type(value), "step") and hasattr(type(value), "state_dict")):
        return False
    return isinstance(attributes.get("optimizer"), Optimizer) or _is_scheduler(attributes.get("scheduler"))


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
