"""Files of tensors: `.pt` and `.pth` as torch.save writes them, and `.safetensors`. Nothing in them is run."""

import re
import zipfile
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from pickle import UnpicklingError
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from anabranch.data.config import CURRENT, Behavior
from anabranch.data.formats.arrays.choice import in_order
from anabranch.data.formats.arrays.layout import content_of, with_others
from anabranch.data.formats.arrays.numpy_files import MAP_ABOVE_BYTES
from anabranch.data.formats.arrays.stored import Arrays, Stored, reading, shapes, stored
from anabranch.data.formats.content import Content
from anabranch.data.tensors import Array
from anabranch.errors import DataError

_LONE = ""  # the name of a tensor that is all that a file holds


def read_torch(path: Path, labels: str | None = None, /, *, behavior: Behavior = CURRENT) -> Content:
    """Tensors by their names in a dict, or by their order: (x, y), as torchvision's training.pt with test.pt beside it.

    A tensor alone has its labels and its test part beside it, as a .npy file has.

    Raises:
        DataError: the file is damaged, holds Python objects, or no features.
        UsageError: it may not be read, has no tensor `labels`, or there is not enough memory.
    """
    arrays = _arrays(path)
    mapped = _large(path)
    if _LONE in arrays:
        return with_others(arrays[_LONE], path, cache(_lone), labels, mapped=mapped)
    content = content_of(arrays, path, labels, opened=_arrays, behavior=behavior)
    return replace(_with_test(content, path, labels), mapped=mapped)


def read_safetensors(path: Path, labels: str | None = None, /) -> Content:
    """Features, labels and perhaps a test part, by the names of the tensors; only those are read.

    Raises:
        DataError: the file is damaged, or has no features.
        UsageError: it may not be read, has no tensor `labels`, or there is not enough memory.
    """
    from safetensors import safe_open

    large = _large(path)
    with reading(path), path.open("rb"):  # which tells a missing permission as such
        opened = safe_open(path, "pt")

    def member(name: str) -> Stored:
        tensor: Tensor = opened.get_tensor(name)  # type: ignore[no-untyped-call] # which stays in the file until it is used
        return _stored(tensor) if large else replace(_stored(tensor), read=lambda: _numpy(tensor).copy())

    with opened:
        with reading(path):
            arrays = {name: member(name) for name in opened.keys()}  # type: ignore[no-untyped-call] # noqa: SIM118
        return replace(content_of(arrays, path, labels), mapped=large)


def _large(path: Path) -> bool:
    """Whether the tensors of this file stay in it, and are mapped into memory."""
    with reading(path):
        return path.stat().st_size > MAP_ABOVE_BYTES and (path.suffix == ".safetensors" or zipfile.is_zipfile(path))


def _arrays(path: Path) -> Arrays:
    value = _load(path)
    if isinstance(value, Tensor | np.ndarray):
        return {_LONE: _stored(value)}
    return dict(_named(value, "", path))


def _lone(path: Path) -> Stored:
    """The tensor that is all that `path` holds; an array without examples if it holds more."""
    return _arrays(path).get(_LONE, Stored((0,), "objects", 0, lambda: np.empty(0)))


def _load(path: Path) -> Any:
    with reading(path), torch.serialization.safe_globals(_harmless()):
        try:
            return torch.load(path, map_location="cpu", weights_only=True, mmap=_large(path))
        except UnpicklingError as error:
            raise _refused(path, str(error)) from error


def _harmless() -> list[Any]:
    """What torch does not allow by itself, and needs no code of a file: arrays of NumPy, and a TensorDataset."""
    rebuild = np.zeros(0).__reduce__()[0]
    types = {type(np.dtype(code)) for code in "?bBhHiIlLqQefd"}
    names = [(rebuild, f"numpy.{core}.multiarray._reconstruct") for core in ("core", "_core")]
    return [TensorDataset, np.ndarray, np.dtype, *types, *names]


def _refused(path: Path, reason: str) -> DataError:
    strange = re.search(r"GLOBAL (\S+)|[Uu]nsupported (?:class|global) (\S+)", reason)
    if strange is None:
        return DataError(f"{path} is damaged, or was not written by torch.save: save it again.")
    return DataError(
        f"{path} holds an object of {strange[1] or strange[2]}, whose code would have to run to read it: save its "
        f"tensors alone, by torch.save({{'x': x, 'y': y}}, {path.name!r})."
    )


def _named(value: Any, name: str, path: Path) -> Iterator[tuple[str, Stored]]:
    """The arrays in nested dicts, tuples and lists, by names such as train.x."""
    if isinstance(value, TensorDataset):
        value = value.tensors
    if isinstance(value, Tensor | np.ndarray):
        yield name, _stored(value)
    elif isinstance(value, Mapping):
        for key, each in value.items():
            yield from _named(each, f"{name}.{key}" if name else str(key), path)
    elif isinstance(value, tuple | list) and value:
        yield from _sequence(value, name, path)


def _sequence(value: tuple[Any, ...] | list[Any], name: str, path: Path) -> Iterator[tuple[str, Stored]]:
    if all(isinstance(each, int | float | str) for each in value):
        yield name, stored(np.array(value))
        return
    if all(isinstance(each, tuple | list) and len(each) == 2 for each in value) and _scalar(value[0][1]):
        pairs = [(torch.as_tensor(x), torch.as_tensor(y)) for x, y in value]  # a data set, example by example
        value = tuple(map(torch.stack, zip(*pairs, strict=True)))
    flat = [each for item in value for each in (item if isinstance(item, tuple | list) else [item])]
    arrays = [_stored(each) for each in flat if isinstance(each, Tensor | np.ndarray)]
    roles = in_order(arrays) if len(arrays) == len(flat) else None
    if roles is None:
        found = shapes({str(number): array for number, array in enumerate(arrays)}) or "no tensors"
        raise DataError(
            f"{path} holds a list whose order does not tell what is what ({found}): save a dict with the names x, y, "
            "x_test and y_test."
        )
    for role, array in zip(roles, arrays, strict=True):
        yield f"{name}.{role}" if name else role, array


def _scalar(value: Any) -> bool:
    return isinstance(value, int | float) or (isinstance(value, Tensor) and value.ndim == 0)


def _stored(value: "Tensor | Array") -> Stored:
    if isinstance(value, np.ndarray):
        return stored(value)
    return Stored(tuple(value.shape), "numbers", value.numel() * value.element_size(), lambda: _numpy(value))


def _numpy(tensor: Tensor) -> Array:
    plain = tensor.detach().to_dense() if tensor.layout != torch.strided else tensor.detach()
    known = not plain.is_floating_point() or plain.dtype in (torch.float16, torch.float32, torch.float64)
    return np.asarray((plain if known else plain.float()).numpy())  # NumPy has no bfloat16


def _with_test(content: Content, path: Path, labels: str | None) -> Content:
    """With the test part that lies in a file of its own: test.pt beside training.pt."""
    name = re.sub("train(ing)?", "test", path.stem, flags=re.IGNORECASE)
    file = path.with_stem(name)
    if content.x_test is not None or name == path.stem or not file.is_file():
        return content
    try:
        test = content_of(_arrays(file), file, labels)
    except DataError:
        told = f"not used beside {path}: {file.name}, which has no test part that could be read."
        return replace(content, notes=(*content.notes, told))
    if test.x.shape[1:] != content.x.shape[1:] or (test.y is None) != (content.y is None):
        told = f"not used beside {path}: {file.name}, whose examples have another shape, or no labels."
        return replace(content, notes=(*content.notes, told))
    told = f"used beside {path}: {file.name} as its test part."
    return replace(content, x_test=test.x, y_test=test.y, notes=(*content.notes, told))
