"""The numbers that a user's running loop holds in its variables, and in their attributes, items and tensors."""

import inspect
import linecache
import math
import sys
import sysconfig
from collections import OrderedDict
from collections.abc import Callable, MutableMapping
from contextlib import suppress
from functools import partial
from numbers import Integral, Real
from pathlib import Path
from textwrap import shorten
from types import FrameType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

_PACKAGE = str(Path(__file__).parents[1])
_MAX_DEPTH = 3
_MAX_ITEMS = 4096
_MAX_VALUES = 1 << 20  # A confusion matrix may have that many.
_MAX_VISITS = 20_000
_MAX_QUOTED = 160


class Variable(NamedTuple):
    """The `value` of a variable, which `assign` replaces. It is a number, or a list, array or tensor of those."""

    value: Any
    assign: Callable[[Any], None]

    @property
    def total(self) -> float:
        """The sum of its numbers."""
        return sum(map(_read_number, self.value if isinstance(self.value, list) else [self.value]))

    def fill(self, number: float) -> None:
        """Give each of its numbers that value, in a type that can hold it."""
        self.assign(_fill(self.value, number))


def find_variables() -> dict[str, Variable]:
    """Return the variables of the user's functions that have led to this call. Each name begins with its function."""
    walk = _Walk()
    frame: FrameType | None = sys._getframe()
    while frame:
        if not frame.f_code.co_filename.startswith(_PACKAGE):
            walk.visit_items(frame.f_locals, f"{frame.f_code.co_qualname} {{}}", 0)
            walk.visit_items(frame.f_globals, "<module> {}", 0)
        frame = frame.f_back
    return walk.variables


def quote_calling_line() -> str:
    """Return the place and the text of the innermost line that has led to this call, preferably in no library."""
    frames = [each for each in inspect.stack(0) if not each.filename.startswith(_PACKAGE)]
    libraries = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib"))
    frame = next((each for each in frames if not each.filename.startswith(libraries)), frames[0])
    numbers = range(frame.lineno, ((frame.positions and frame.positions.end_lineno) or frame.lineno) + 1)
    text = shorten(" ".join(linecache.getline(frame.filename, x) for x in numbers), _MAX_QUOTED, placeholder=" ...")
    return f"line {frame.lineno} of {Path(frame.filename).name}, `{text}`,"


class _Walk:
    def __init__(self) -> None:
        self.variables = dict[str, Variable]()
        self._seen = dict[int, object]()  # Holding each keeps its ID from being used again.

    def visit_items(self, items: MutableMapping[Any, Any], template: str, depth: int) -> None:
        """Note the `items`, each of whose keys gives a name with the `template`."""
        if id(items) in self._seen or len(self._seen) > _MAX_VISITS or len(items) > _MAX_ITEMS:
            return
        self._seen[id(items)] = items
        for key, value in list(items.items()):
            if isinstance(key, int) or (isinstance(key, str) and not key.startswith("__")):
                name = (repr(key) if template.endswith("]") else str(key)).join(template.rsplit("{}", 1))
                if _holds_numbers(value):
                    self.variables.setdefault(name, Variable(value, partial(items.__setitem__, key)))
                elif depth < _MAX_DEPTH:
                    self._visit_inner(value, name, depth + 1)

    def _visit_inner(self, value: object, name: str, depth: int) -> None:
        if getattr(type(value), "items", None) in (dict.items, OrderedDict.items):  # Another may load its items.
            self.visit_items(value, f"{name}[{{}}]", depth)  # type: ignore[arg-type]
        elif _may_keep_metrics(value):
            self.visit_items(vars(value), f"{name}.{{}}", depth)


def _may_keep_metrics(value: Any) -> bool:
    """Return whether `value` could be a meter. Asking only its type leaves lazy objects alone."""
    kind = type(value)
    if issubclass(kind, type | ModuleType | Tensor | Optimizer | Dataset | DataLoader) or not kind.__dictoffset__:
        return False
    has_weights = issubclass(kind, nn.Module) and next(value.parameters(), None) is not None
    return not (has_weights or kind.__module__.partition(".")[0] in ("anabranch", "builtins"))


def _holds_numbers(value: Any) -> bool:
    if type(value) is list:
        return len(value) <= _MAX_ITEMS and all(map(_is_number, value))
    if type(value) is np.ndarray:
        return value.dtype.kind in "iuf" and value.size <= _MAX_VALUES
    return _is_number(value) or (_is_plain_tensor(value) and value.numel() <= _MAX_VALUES)


def _is_number(value: Any) -> bool:
    if _is_plain_tensor(value):
        return bool(value.numel() == 1)
    if issubclass(type(value), np.generic):
        return value.dtype.kind in "iuf"
    return type(value) is float or (type(value) is int and abs(value) < sys.float_info.max)


def _is_plain_tensor(value: Any) -> bool:
    if type(value) is not Tensor:
        return False
    return value.layout is torch.strided and not (value.is_meta or value.is_quantized or value.is_complex())


def _read_number(value: Any) -> float:
    if not isinstance(value, Tensor):
        return float(value.sum() if isinstance(value, np.ndarray) else value)
    with suppress(RuntimeError):  # A CUDA graph may have reused its memory.
        return float(value.detach().sum(dtype=torch.float32 if value.is_mps else torch.float64))
    return math.nan


def _fill(value: Any, number: float) -> Any:
    if isinstance(value, list):
        return [_fill(each, number) for each in value]
    if isinstance(value, Tensor):
        return torch.full_like(value, number, dtype=torch.float32)
    if isinstance(value, Integral):
        return int(number)
    return number if isinstance(value, Real) else np.full_like(value, number, dtype=float)
