"""Checksums of Python objects, which detect that a comparison is resumed with a different model, loss or strategy."""

import hashlib
import site
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from anabranch.utils.fields import find_unset_switches

_MAX_DEPTH = 4  # Further references lead into the state of libraries, which changes from process to process.
_LIBRARIES = (*site.getsitepackages(), site.getusersitepackages())
_PLAIN = (str, bytes, int, float, complex, type(None), Enum, np.generic, torch.dtype, range)


def compute_checksum(value: object) -> str:
    """Return a checksum of `value` that is the same in every process that creates it with the same code.

    It covers numbers, tensors, public attributes, and the code of the user's own functions and classes together with
    the variables that it reads. It does not cover files, or the code of installed libraries.
    """
    digest = hashlib.sha256()
    for part in _walk(value, _MAX_DEPTH):
        digest.update(f"{part}\0".encode(errors="replace") if isinstance(part, str) else part)
    return digest.hexdigest()[:16]


def find_variables(function: FunctionType) -> dict[str, Any]:
    """Return the global and enclosing variables that `function`, or a function nested in it, refers to."""
    names = [name for code in _list_code(function.__code__) for name in code.co_names]
    variables = {name: function.__globals__[name] for name in names if name in function.__globals__}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable is not assigned yet.
            variables[name] = cell.cell_contents
    return variables


def _list_code(code: CodeType) -> list[CodeType]:
    return [code, *(inner for value in code.co_consts if isinstance(value, CodeType) for inner in _list_code(value))]


def _walk(value: Any, depth: int) -> Iterator[str | memoryview]:
    if isinstance(value, _PLAIN):
        yield repr(value)
    elif isinstance(value, Tensor | np.ndarray):
        yield from _walk_array(value)
    elif isinstance(value, ModuleType):
        yield value.__name__
    elif isinstance(value, type | FunctionType):
        yield from _walk_definition(value, depth)
    elif isinstance(value, set | frozenset):
        yield from sorted(repr(item) for item in value if isinstance(item, _PLAIN))
    else:
        yield from _walk_definition(type(value), depth)
        if isinstance(value, nn.Module):
            for name, part in value.named_modules():
                tensors = [*part.parameters(recurse=False), *part.buffers(recurse=False)]
                yield name
                yield from _walk_definition(type(part), depth)
                yield from (piece for tensor in tensors for piece in _walk_array(tensor))
                yield from _walk(_get_attributes(part), depth - 1)
        elif depth > 0:
            yield from (piece for member in _list_members(value) for piece in _walk(member, depth - 1))


def _list_members(value: Any) -> list[Any]:
    if isinstance(value, Mapping):
        return [member for item in value.items() for member in item]
    if isinstance(value, list | tuple):
        return list(value)
    if isinstance(value, partial):
        return [value.func, *value.args, value.keywords]
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    return [getattr(value, "__name__", None), *_list_members(_get_attributes(value))]


def _get_attributes(value: object) -> dict[str, Any]:
    attributes = {name: item for name, item in getattr(value, "__dict__", {}).items() if not name.startswith("_")}
    return attributes | find_unset_switches(value)


def _walk_array(array: Tensor | np.ndarray[Any, Any]) -> Iterator[str | memoryview]:
    if isinstance(array, np.ndarray):
        yield f"{array.dtype}{array.shape}"
        yield repr(array.tolist()) if array.dtype.kind in "OmM" else np.ascontiguousarray(array).data
    elif not nn.parameter.is_lazy(array):
        yield f"{array.dtype}{tuple(array.shape)}{array.requires_grad}"
        if array.layout == torch.strided and not (array.is_meta or array.is_quantized):
            yield array.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data


def _walk_definition(definition: type | FunctionType, depth: int) -> Iterator[str | memoryview]:
    """Yield the name of a class or function and, if it is the user's own, its code."""
    yield definition.__name__
    if depth <= 0:
        return
    if isinstance(definition, type):
        for kind in filter(_is_own, definition.__mro__):
            for name, method in vars(kind).items():
                # Dataclasses generate the other special methods.
                if isinstance(method, FunctionType) and (not name.startswith("__") or name == "__call__"):
                    yield from _walk_definition(method, depth - 1)
    elif _is_own(definition):
        for code in _list_code(definition.__code__):
            yield code.co_code.hex() + repr(code.co_names)
            yield from _walk([value for value in code.co_consts if not isinstance(value, CodeType)], 2)
        for value in (definition.__defaults__, definition.__kwdefaults__, *find_variables(definition).values()):
            yield from _walk(value, depth - 1)
    else:  # A library's closure, such as a schedule, holds the user's settings.
        for name, value in find_variables(definition).items():
            if name in definition.__code__.co_freevars:
                yield from _walk(value, depth - 1)


def _is_own(definition: type | FunctionType) -> bool:
    """Return whether a class or function was written by the user, and not installed."""
    name = definition.__module__ or ""
    path = getattr(sys.modules.get(name), "__file__", None) or ""
    package = name.partition(".")[0]
    if name == "__main__":
        return True
    return package != "anabranch" and package not in sys.stdlib_module_names and not path.startswith(_LIBRARIES)
