"""Readers for `torch.save` files (`.pt`, `.pth`) and `.safetensors` files. No code in a file is ever executed."""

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

from anabranch.data.formats.arrays.choice import infer_roles_by_order
from anabranch.data.formats.arrays.layout import content_from_arrays, read_with_sidecars
from anabranch.data.formats.arrays.numpy_files import MAP_ABOVE_BYTES
from anabranch.data.formats.arrays.stored import Arrays, StoredArray, format_shapes, translate_read_errors, wrap_array
from anabranch.data.formats.content import Content
from anabranch.data.tensors import Array
from anabranch.errors import DataError

_SINGLE_TENSOR = ""  # The name given to the tensor of a file that contains nothing else.


def read_torch(path: Path, labels: str | None = None, /) -> Content:
    """Read features, labels and an optional test set from a file written by `torch.save`.

    Tensors are identified by their keys in a dict, or by their order in a tuple such as (x, y). The test set may be in
    a neighboring file, as with torchvision's training.pt and test.pt. If the file contains a single tensor, the labels
    and test set are looked up in neighboring files, as for `.npy` files.
    """
    arrays = _load_arrays(path)
    mapped = _should_mmap(path)
    if _SINGLE_TENSOR in arrays:
        return read_with_sidecars(arrays[_SINGLE_TENSOR], path, cache(_load_single_tensor), labels, mapped=mapped)
    content = content_from_arrays(arrays, path, labels, open_arrays=_load_arrays)
    return replace(_add_test_set(content, path, labels), mapped=mapped)


def read_safetensors(path: Path, labels: str | None = None, /) -> Content:
    """Read features, labels and an optional test set from a safetensors file, selecting the tensors by name."""
    from safetensors import safe_open

    large = _should_mmap(path)
    with translate_read_errors(path), path.open("rb"):  # open() reports a permission error as a PermissionError.
        file = safe_open(path, "pt")

    def member(name: str) -> StoredArray:
        # The tensor is memory-mapped, so its values are not read until they are used.
        tensor: Tensor = file.get_tensor(name)  # type: ignore[no-untyped-call]
        return _wrap_tensor(tensor) if large else replace(_wrap_tensor(tensor), read=lambda: _to_numpy(tensor).copy())

    with file:
        with translate_read_errors(path):
            arrays = {name: member(name) for name in file.keys()}  # type: ignore[no-untyped-call] # noqa: SIM118
        return replace(content_from_arrays(arrays, path, labels), mapped=large)


def _should_mmap(path: Path) -> bool:
    """Return whether a tensor file is large enough to be memory-mapped, and in a format that allows it."""
    with translate_read_errors(path):
        return path.stat().st_size > MAP_ABOVE_BYTES and (path.suffix == ".safetensors" or zipfile.is_zipfile(path))


def _load_arrays(path: Path) -> Arrays:
    value = _load(path)
    if isinstance(value, Tensor | np.ndarray):
        return {_SINGLE_TENSOR: _wrap_tensor(value)}
    return dict(_iter_named_arrays(value, "", path))


def _load_single_tensor(path: Path) -> StoredArray:
    """Return the only tensor in `path`, or an empty placeholder if the file contains anything else."""
    return _load_arrays(path).get(_SINGLE_TENSOR, StoredArray((0,), "objects", 0, lambda: np.empty(0)))


def _load(path: Path) -> Any:
    with translate_read_errors(path), torch.serialization.safe_globals(_safe_globals()):
        try:
            return torch.load(path, map_location="cpu", weights_only=True, mmap=_should_mmap(path))
        except UnpicklingError as error:
            raise _unpickling_error(path, str(error)) from error


def _safe_globals() -> list[Any]:
    """Return the NumPy and `TensorDataset` types to allowlist for `torch.load(weights_only=True)`."""
    rebuild = np.zeros(0).__reduce__()[0]
    types = {type(np.dtype(code)) for code in "?bBhHiIlLqQefd"}
    names = [(rebuild, f"numpy.{core}.multiarray._reconstruct") for core in ("core", "_core")]
    return [TensorDataset, np.ndarray, np.dtype, *types, *names]


def _unpickling_error(path: Path, reason: str) -> DataError:
    if "not in the zipfile format" in reason:
        return DataError(
            f"{path} is corrupt, or has the format from before torch 1.6, which torch no longer loads safely. If you "
            "trust it, load it with weights_only=False, and save it again."
        )
    unsafe_global = re.search(r"GLOBAL (\S+)|[Uu]nsupported (?:class|global) (\S+)", reason)
    if unsafe_global is None:
        return DataError(f"{path} is corrupt or was not written by torch.save. Save it again.")
    return DataError(
        f"{path} contains an object of type {unsafe_global[1] or unsafe_global[2]}, which cannot be loaded without "
        f"executing code. Save only the tensors with: torch.save({{'x': x, 'y': y}}, {path.name!r})"
    )


def _iter_named_arrays(value: Any, name: str, path: Path) -> Iterator[tuple[str, StoredArray]]:
    """Yield the arrays in nested dicts, tuples and lists with dotted names, such as `train.x`."""
    if isinstance(value, TensorDataset):
        value = value.tensors
    if isinstance(value, Tensor | np.ndarray):
        yield name, _wrap_tensor(value)
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _iter_named_arrays(item, f"{name}.{key}" if name else str(key), path)
    elif isinstance(value, tuple | list) and value:
        yield from _iter_sequence_arrays(value, name, path)


def _iter_sequence_arrays(
    value: tuple[Any, ...] | list[Any], name: str, path: Path
) -> Iterator[tuple[str, StoredArray]]:
    if all(isinstance(element, int | float | str) for element in value):
        yield name, wrap_array(np.array(value))
        return
    if all(isinstance(element, tuple | list) and len(element) == 2 for element in value) and _is_scalar(value[0][1]):
        pairs = [(torch.as_tensor(x), torch.as_tensor(y)) for x, y in value]  # A list of (example, label) pairs.
        value = tuple(map(torch.stack, zip(*pairs, strict=True)))
    flat = [element for item in value for element in (item if isinstance(item, tuple | list) else [item])]
    arrays = [_wrap_tensor(element) for element in flat if isinstance(element, Tensor | np.ndarray)]
    roles = infer_roles_by_order(arrays) if len(arrays) == len(flat) else None
    if roles is None:
        contents = format_shapes({str(number): array for number, array in enumerate(arrays)}) or "no tensors"
        raise DataError(
            f"Cannot identify the features and labels in the list in {path} (found {contents}). Save a dict with the "
            "keys x, y, x_test and y_test."
        )
    for role, array in zip(roles, arrays, strict=True):
        yield f"{name}.{role}" if name else role, array


def _is_scalar(value: Any) -> bool:
    return isinstance(value, int | float) or (isinstance(value, Tensor) and value.ndim == 0)


def _wrap_tensor(value: "Tensor | Array") -> StoredArray:
    if isinstance(value, np.ndarray):
        return wrap_array(value)
    return StoredArray(tuple(value.shape), "numbers", value.numel() * value.element_size(), lambda: _to_numpy(value))


def _to_numpy(tensor: Tensor) -> Array:
    dense = tensor.detach().to_dense() if tensor.layout != torch.strided else tensor.detach()
    is_supported = not dense.is_floating_point() or dense.dtype in (torch.float16, torch.float32, torch.float64)
    return np.asarray((dense if is_supported else dense.float()).numpy())  # NumPy has no bfloat16


def _add_test_set(content: Content, path: Path, labels: str | None) -> Content:
    """Return the loaded data with a test set added from a sibling file, such as test.pt next to training.pt."""
    name = re.sub("train(ing)?", "test", path.stem, flags=re.IGNORECASE)
    file = path.with_stem(name)
    if content.x_test is not None or name == path.stem or not file.is_file():
        return content
    try:
        test = content_from_arrays(_load_arrays(file), file, labels)
    except DataError:
        note = f"Ignoring {file.name} next to {path}, because it cannot be read as a test set."
        return replace(content, notes=(*content.notes, note))
    if test.x.shape[1:] != content.x.shape[1:] or (test.y is None) != (content.y is None):
        note = f"Ignoring {file.name} next to {path}, because the example shapes differ or only one file has labels."
        return replace(content, notes=(*content.notes, note))
    note = f"Using {file.name} as the test set for {path}."
    return replace(content, x_test=test.x, y_test=test.y, notes=(*content.notes, note))
