"""Arrays as they come from files, turned into tensors of features [n, features] and labels [n]."""

from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from anabranch.errors import DataError, flag
from anabranch.types import Batch

Array = npt.NDArray[Any]
ImageShape = tuple[int, int] | None

_LARGE = 2.0**62  # numbers of classes are counted in 63 bits
# torch has no arithmetic for these; the wider type holds every value.
_WIDER: dict[str, type] = {"uint16": np.int32, "uint32": np.int64, "uint64": np.int64, "longdouble": np.float64}


def feature_tensor(array: Array, what: str) -> tuple[Tensor, ImageShape]:
    """Features [n, ...] flattened to [n, features], and the image shape of [n, h, w] or [n, 1, h, w].

    A memory-mapped array in C order stays mapped, unless torch cannot use its type.
    """
    _check_real(array, what)
    if array.ndim < 2:
        raise DataError(f"{what} has shape {list(array.shape)}: features must be [n, features] or [n, height, width].")
    pixels = array.shape[2:] if array.ndim == 4 and array.shape[1] == 1 else array.shape[1:]
    image_shape = (int(pixels[0]), int(pixels[1])) if len(pixels) == 2 else None
    # The width is computed since numpy cannot infer it for zero rows.
    flat = array.reshape(array.shape[0], int(np.prod(array.shape[1:], dtype=np.int64)))
    return _tensor(flat, what), image_shape


def image_of(array: Array) -> tuple[int, ...] | None:
    """The shape of one of these examples, as a convolution takes it: (channels, height, width); None for rows."""
    shape = tuple(int(size) for size in array.shape[1:])
    return (1, *shape) if len(shape) == 2 else shape if len(shape) > 1 else None


def number_classes(array: Array) -> bool:
    """Whether targets of a regression are as classes are stored: integers, one for each row, and none below zero."""
    lone = array.ndim == 1 or (array.ndim == 2 and 1 in array.shape)
    return lone and array.dtype.kind in "biu" and not (array < 0).any()


def label_tensor(array: Array, what: str) -> Tensor:
    """Labels [n], [n, 1] or [1, n] of any real type that hold whole numbers, as [n] int64."""
    _check_real(array, what)
    if array.ndim == 0 or array.ndim > 2 or (array.ndim == 2 and 1 not in array.shape):
        raise DataError(f"{what} has shape {list(array.shape)}: labels must be [n], one whole number for each row.")
    flat = array.reshape(-1)
    if flat.dtype.kind == "f":
        bad = np.flatnonzero(~np.isfinite(flat) | (flat != np.round(flat)))
        if bad.size:
            more = f"; for a regression, use {flag('problem', 'regression')}" if np.isfinite(flat[bad[0]]) else ""
            raise DataError(f"row {bad[0]} of {what} has the label {flat[bad[0]]}: labels must be whole numbers{more}.")
    if (large := np.flatnonzero(np.abs(flat.astype(np.float64)) >= _LARGE)).size:
        raise DataError(f"row {large[0]} of {what} has the label {flat[large[0]]}: number the classes from 0.")
    return torch.from_numpy(flat.astype(np.int64))


def target_tensor(array: Array, what: str) -> Tensor:
    """Targets [n, ...] of a loss of the user's own, of the type that they have."""
    if array.ndim == 0:
        raise DataError(f"{what} is a single number: targets must be [n] or [n, ...], one entry for each row.")
    return tensor_of(array, what)


def tensor_of(array: Array, what: str) -> Tensor:
    """Numbers of any shape, in their own type if torch has it."""
    _check_real(array, what)
    return _tensor(array, what)


def _check_real(array: Array, what: str) -> None:
    if array.dtype.kind not in "biuf":
        raise DataError(f"{what} holds values of type {array.dtype}: it must hold real numbers.")


def _tensor(array: Array, what: str) -> Tensor:
    if array.dtype.name == "uint64" and array.size and array.max() > np.iinfo(np.int64).max:
        raise DataError(f"{what} holds the value {array.max()}: integers must be below 2^63.")
    name = "longdouble" if array.dtype == np.longdouble and array.dtype.itemsize > 8 else array.dtype.name
    native = array.astype(_WIDER.get(name, array.dtype.newbyteorder("=")), copy=False)
    # torch warns about memory that it may not write to, and refuses negative strides.
    usable = np.require(native, requirements=["C", "W"])
    return torch.from_numpy(usable)


def sent(x: Tensor, device: torch.device) -> Tensor:
    """`x` on `device`. A GPU reads it from pinned memory while this process goes on: nobody waits for the copy."""
    if device.type != "cuda" or x.device.type != "cpu":
        return x.to(device)
    return x.pin_memory().to(device, non_blocking=True)


def moved(batch: Batch, device: torch.device) -> Batch:
    """The same examples on `device`."""
    if batch.x.device.type == device.type:
        return batch
    inputs = batch.inputs
    if inputs is not None:
        places, names = inputs
        inputs = tuple(sent(x, device) for x in places), {name: sent(x, device) for name, x in names.items()}
    first = sent(batch.x, device) if inputs is None else next(iter((*inputs[0], *inputs[1].values())))
    return Batch(first, None if batch.y is None else sent(batch.y, device), inputs)


@dataclass(frozen=True, eq=False)
class Origin:
    """Of some examples.

    Attributes:
        kind: what tells one from another: its file, its line in a table, or its index in an array, from 0.
        places: [n], these.
    """

    kind: Literal["file", "line", "index"]
    places: Array

    def select(self, rows: Tensor) -> "Origin":
        """That of the examples at `rows`."""
        return replace(self, places=self.places[rows.numpy()])


def indices(n: int) -> Origin:
    """Of the examples of an array."""
    return Origin("index", np.arange(n))
