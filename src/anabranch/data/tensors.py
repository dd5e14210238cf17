"""Helpers that convert arrays to tensors, move batches to a device and track where examples came from."""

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

_MAX_LABEL = 2.0**62  # Class counts must fit in int64.
# torch has no arithmetic for these; the wider type holds every value.
_WIDER: dict[str, type] = {"uint16": np.int32, "uint32": np.int64, "uint64": np.int64, "longdouble": np.float64}


def feature_tensor(array: Array, data_name: str) -> tuple[Tensor, ImageShape]:
    """Convert a feature array to a tensor of shape [n, features], with one flat row per example.

    Also return (h, w) if the examples are grayscale images.

    Arrays [n, h, w] and [n, 1, h, w] count as grayscale images. A memory-mapped array in C order stays mapped, unless
    torch does not support its dtype.
    """
    _check_real(array, data_name)
    if array.ndim < 2:
        raise DataError(
            f"Features must have shape [n, features] or [n, height, width], but {data_name} has shape "
            f"{list(array.shape)}."
        )
    pixels = array.shape[2:] if array.ndim == 4 and array.shape[1] == 1 else array.shape[1:]
    image_shape = (int(pixels[0]), int(pixels[1])) if len(pixels) == 2 else None
    # The width is computed since numpy cannot infer it for zero rows.
    flat = array.reshape(array.shape[0], int(np.prod(array.shape[1:], dtype=np.int64)))
    return _tensor(flat, data_name), image_shape


def example_shape_of(array: Array) -> tuple[int, ...] | None:
    """Return the shape of one example in `array`, or None if the examples are flat vectors.

    A channel axis is added to 2-D images.
    """
    shape = tuple(int(size) for size in array.shape[1:])
    return (1, *shape) if len(shape) == 2 else shape if len(shape) > 1 else None


def looks_like_classes(array: Array) -> bool:
    """Return whether targets look like class indices: one non-negative integer per row."""
    is_vector = array.ndim == 1 or (array.ndim == 2 and 1 in array.shape)
    return is_vector and array.dtype.kind in "biu" and not (array < 0).any()


def label_tensor(array: Array, data_name: str) -> Tensor:
    """Convert integer-valued labels to a one-dimensional int64 tensor.

    The labels may have any real dtype, and the shape [n], [n, 1] or [1, n].
    """
    _check_real(array, data_name)
    if array.ndim == 0 or array.ndim > 2 or (array.ndim == 2 and 1 not in array.shape):
        raise DataError(f"Labels must have shape [n], one per row, but {data_name} has shape {list(array.shape)}.")
    flat = array.reshape(-1)
    if flat.dtype.kind == "f":
        bad = np.flatnonzero(~np.isfinite(flat) | (flat != np.round(flat)))
        if bad.size:
            hint = f" For a regression, use {flag('problem', 'regression')}." if np.isfinite(flat[bad[0]]) else ""
            raise DataError(
                f"Row {bad[0]} of {data_name} has the label {flat[bad[0]]}, but labels must be integers.{hint}"
            )
    if (large := np.flatnonzero(np.abs(flat.astype(np.float64)) >= _MAX_LABEL)).size:
        raise DataError(
            f"Row {large[0]} of {data_name} has the label {flat[large[0]]}, which is too large. "
            "Number the classes from 0."
        )
    return torch.from_numpy(flat.astype(np.int64))


def target_tensor(array: Array, data_name: str) -> Tensor:
    """Convert the targets of a custom loss function to a tensor, keeping their dtype and shape."""
    if array.ndim == 0:
        raise DataError(f"Targets must have shape [n] or [n, ...], one entry per row, but {data_name} is a scalar.")
    return tensor_of(array, data_name)


def tensor_of(array: Array, data_name: str) -> Tensor:
    """Convert a real array of any shape to a tensor, keeping its dtype if torch supports it."""
    _check_real(array, data_name)
    return _tensor(array, data_name)


def _check_real(array: Array, data_name: str) -> None:
    if array.dtype.kind not in "biuf":
        raise DataError(f"Unsupported dtype {array.dtype} in {data_name}. Convert the values to real numbers.")


def _tensor(array: Array, data_name: str) -> Tensor:
    if array.dtype.name == "uint64" and array.size and array.max() > np.iinfo(np.int64).max:
        raise DataError(f"The value {array.max()} in {data_name} is too large. Integers must be below 2^63.")
    name = "longdouble" if array.dtype == np.longdouble and array.dtype.itemsize > 8 else array.dtype.name
    native = array.astype(_WIDER.get(name, array.dtype.newbyteorder("=")), copy=False)
    # torch warns about read-only memory and rejects negative strides.
    usable = np.require(native, requirements=["C", "W"])
    return torch.from_numpy(usable)


def tensor_to_device(x: Tensor, device: torch.device) -> Tensor:
    """Move `x` to `device`. Copies from the CPU to a GPU use pinned memory and do not block."""
    if device.type != "cuda" or x.device.type != "cpu":
        return x.to(device)
    try:
        x = x.pin_memory()
    except RuntimeError as error:
        from anabranch.utils.memory import is_out_of_memory

        if not is_out_of_memory(error):  # A job's buckets may have taken the last pinned memory.
            raise
    return x.to(device, non_blocking=True)


def batch_to_device(batch: Batch, device: torch.device) -> Batch:
    """Move all tensors of `batch` to `device`."""
    if batch.x.device.type == device.type:
        return batch
    inputs = batch.inputs
    if inputs is not None:
        args, kwargs = inputs
        inputs = (
            tuple(tensor_to_device(x, device) for x in args),
            {name: tensor_to_device(x, device) for name, x in kwargs.items()},
        )
    first = tensor_to_device(batch.x, device) if inputs is None else next(iter((*inputs[0], *inputs[1].values())))
    return Batch(first, None if batch.y is None else tensor_to_device(batch.y, device), inputs, batch.size)


@dataclass(frozen=True, eq=False)
class Origin:
    """The file name, line number or array index from which each example came.

    It is used to report predictions and errors.

    Attributes:
        kind: Type of location: a file name, a line in a table, or a zero-based index in an array.
        places: Location of each example, [n].
    """

    kind: Literal["file", "line", "index"]
    places: Array

    def select(self, rows: Tensor) -> "Origin":
        """Return the source locations (file names, line numbers or indices) of the examples at `rows`."""
        return replace(self, places=self.places[rows.numpy()])


def index_origin(n: int) -> Origin:
    """Return an `Origin` that identifies each of `n` examples by its array index."""
    return Origin("index", np.arange(n))
