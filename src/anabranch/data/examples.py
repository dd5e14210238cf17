"""The `Examples` class: features and labels in memory or in a memory-mapped file, read in batches."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal, Protocol

import numpy as np
import torch
from torch import Tensor

from anabranch.data.tensors import Origin
from anabranch.errors import DataError
from anabranch.kernels import Array, Memory, gather_scaled
from anabranch.types import Batch

IdType = Literal["int64", "int32", "int16", "int8", "uint8", "float"]
"""The dtype in which a module takes ids: features such as tokens or category indices, which are never scaled.

"float" means the dtype of the run, for a module that converts the ids itself.
"""


def cast_ids(stored: Tensor, ids: IdType, dtype: torch.dtype) -> Tensor:
    """Cast ID features, such as token IDs, to the dtype that the model expects.

    `ids` names that dtype. If it is "float", `dtype` is used.
    """
    if ids == "float":
        return stored.to(dtype)
    target: torch.dtype = getattr(torch, ids)
    x = stored.to(target)
    if torch.promote_types(stored.dtype, target) != target and bool((changed := x != stored).any()):
        raise DataError(
            f"The model takes {ids} inputs, but the data contain the value {stored[changed][0].item()}, which that "
            "dtype cannot represent. Pass token or category IDs as unscaled integers."
        )
    return x


CHUNK_ROWS = 4096
FLOAT32_LIMIT_BYTES = 1 << 30  # Narrow dtypes are kept if the data would exceed this size as float32.


class Rows(Protocol):
    """Protocol for a collection of examples that can be read in batches by index.

    It is implemented by `Examples` and by sources that compute examples on demand.
    """

    def __len__(self) -> int: ...

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """Return the batch of examples selected by the int64 tensor `index`."""
        ...

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """Yield all examples in order, in batches of at most `size`."""
        ...


def _zero() -> Tensor:
    return torch.zeros((), dtype=torch.float64)


def _one() -> Tensor:
    return torch.ones((), dtype=torch.float64)


@dataclass(frozen=True, eq=False)
class Examples:
    """Rows of features with their labels. The model sees each row as `features * scale + shift`.

    Use `in_memory` to scale data that fit in memory once. The constructor keeps the features as they are stored.

    Attributes:
        features: Stored features [stored rows, features] of any real dtype, possibly memory-mapped.
        labels: Class indices ([n], int64), regression targets [n, …], or None.
        scale: Factor applied to the features ([] or [features], float64).
        shift: Offset added after scaling ([] or [features], float64).
        mapped: Whether the features are in a file and have not been checked for NaN and infinite values yet.
        rows: Indices ([n], int64) of the rows of `features` that belong to this set. None means all rows.
        shape: Shape of one example in a batch, such as (channels, height, width). None means a flat row.
        uncounted: Whether the labels are targets for a custom loss even if they are integers, such as masks or
            labels with -100 for ignored positions.
        origin: Location of each example in its source. None means the row order of an array.
        weights: Weight of each example in the loss ([n], float64).
        ids: Dtype in which batches hold the features, unscaled, if they are ids such as tokens.
        max_batch: Maximum number of examples in one forward pass of a user's module. None for built-in models.
    """

    features: Tensor
    labels: Tensor | None = None
    scale: Tensor = field(default_factory=_one)
    shift: Tensor = field(default_factory=_zero)
    mapped: bool = False
    rows: Tensor | None = None
    shape: tuple[int, ...] | None = None
    uncounted: bool = False
    origin: Origin | None = None
    weights: Tensor | None = None
    ids: IdType | None = None
    max_batch: int | None = None

    def __len__(self) -> int:
        return int((self.features if self.rows is None else self.rows).shape[0])

    @property
    def width(self) -> int:
        """The number of features."""
        return int(self.features.shape[1])

    @property
    def is_coded(self) -> bool:
        """Whether `features` holds a table's columns, from which the inputs of a batch are computed."""
        return False

    @property
    def has_targets(self) -> bool:
        """Whether the labels are targets for a regression or a custom loss rather than class indices."""
        return self.labels is not None and (self.uncounted or self.labels.is_floating_point())

    @property
    def holds_labels(self) -> bool:
        """Whether `labels` has the values of the labels, and not only their shape and dtype."""
        return True

    def select_labels(self, index: Tensor) -> Tensor | None:
        """Return the `labels` of the examples selected by the int64 tensor `index`."""
        if self.labels is None:
            return None
        return self.labels[index] if self.holds_labels else self.labels[:1].expand(len(index), *self.labels.shape[1:])

    def take(self, index: Tensor, dtype: torch.dtype = torch.float32) -> Batch:
        """Return the batch of examples selected by the int64 tensor `index`, converted to `dtype` and scaled.

        The examples are in the order of `index`.

        Raises:
            DataError: The features are memory-mapped, and one of these rows has a NaN or an infinite value.
        """
        rows = self._rows(index)
        x = self._bytes(rows, dtype) if self._stores_bytes else self._values(self.features.index_select(0, rows), dtype)
        if self.mapped:
            check_finite(x, rows, "the memory-mapped data")
        return Batch(
            self._shaped(x), None if self.labels is None else self._targets(self.labels.index_select(0, index), dtype)
        )

    def chunks(self, size: int = CHUNK_ROWS, dtype: torch.dtype = torch.float32) -> Iterator[Batch]:
        """Yield all examples in order, in batches of at most `size`.

        Batches may be views of the data, so do not modify them.

        Raises:
            DataError: The features are memory-mapped and contain a NaN or an infinite value.
        """
        for start in range(0, len(self), size):
            stop = min(start + size, len(self))
            yield self.take(torch.arange(start, stop), dtype) if self.mapped else self._view(start, stop, dtype)

    def subset(self, index: Tensor) -> "Examples":
        """Return an in-memory copy of the examples selected by the int64 tensor `index`, such as a worker's shard.

        The features keep their stored dtype.

        Raises:
            DataError: The features are memory-mapped, and one of these rows has a NaN or an infinite value.
        """
        rows = self._rows(index)
        labels = None if self.labels is None else self.labels.index_select(0, index)
        origin = self.origin and self.origin.select(index)
        weights = None if self.weights is None else self.weights[index]
        features = self.features.index_select(0, rows)
        copied = replace(
            self, features=features, labels=labels, mapped=False, rows=None, origin=origin, weights=weights
        )
        if self.mapped:
            for start, batch in zip(range(0, len(rows), CHUNK_ROWS), copied.chunks(), strict=True):
                check_finite(batch.x.flatten(1), rows[start : start + CHUNK_ROWS], "the memory-mapped data")
        return copied

    def _rows(self, index: Tensor) -> Tensor:
        return index if self.rows is None else self.rows.index_select(0, index)

    def _view(self, start: int, stop: int, dtype: torch.dtype) -> Batch:
        if self._stores_bytes:
            return self.take(torch.arange(start, stop), dtype)
        stored = self.features[start:stop] if self.rows is None else self.features[self.rows[start:stop]]
        labels = None if self.labels is None else self._targets(self.labels[start:stop], dtype)
        return Batch(self._shaped(self._values(stored, dtype)), labels)

    def _shaped(self, x: Tensor) -> Tensor:
        return x if self.shape is None else x.view(-1, *self.shape)

    def _targets(self, labels: Tensor, dtype: torch.dtype) -> Tensor:
        return labels.to(dtype) if labels.is_floating_point() else labels

    def _values(self, stored: Tensor, dtype: torch.dtype) -> Tensor:
        if self.ids:
            return cast_ids(stored, self.ids, dtype)
        converted = stored.to(dtype)
        return converted if self._unscaled else converted * self.scale.to(dtype) + self.shift.to(dtype)

    def _bytes(self, rows: Tensor, dtype: torch.dtype) -> Tensor:
        out = torch.empty(len(rows), self.width, dtype=dtype)
        scale, shift = self._by_feature[dtype == torch.float64]
        gather_scaled(self._array, rows.numpy(), scale, shift, Memory(out).array)
        return out

    @property
    def _stores_bytes(self) -> bool:
        return self.features.dtype == torch.uint8 and self.ids is None

    @cached_property
    def _array(self) -> Array:
        return self.features.numpy()

    @cached_property
    def _by_feature(self) -> tuple[tuple[Array, Array], tuple[Array, Array]]:
        """The scale and shift of each feature as NumPy arrays, cached in both float32 and float64."""
        scale, shift = (x.double().expand(self.width).numpy() for x in (self.scale, self.shift))
        return (scale.astype(np.float32), shift.astype(np.float32)), (scale.copy(), shift.copy())

    @cached_property
    def _unscaled(self) -> bool:
        return bool((self.scale == 1).all()) and bool((self.shift == 0).all())


def in_memory(
    features: Tensor, labels: Tensor | None, scale: Tensor, shift: Tensor, dtype: torch.dtype = torch.float32
) -> Examples:
    """Build in-memory `Examples`, scaling the features and converting them to `dtype` in advance.

    `features` has shape [n, features]. Converting them once leaves `take` with only a gather.

    `scale` and `shift` are float64, [] or [features]. uint8 features are kept and scaled per batch, because gathering
    them needs a quarter of the memory bandwidth, which outweighs the scaling. Other narrow dtypes are kept if they
    would exceed `FLOAT32_LIMIT_BYTES` as float32.
    """
    if features.dtype == torch.uint8 or (features.element_size() < 4 and features.numel() * 4 > FLOAT32_LIMIT_BYTES):
        return Examples(features, labels, scale, shift)
    if features.dtype == dtype and bool((scale == 1).all()) and bool((shift == 0).all()):
        return Examples(features, labels)
    values = torch.empty(features.shape, dtype=dtype)
    for start in range(0, len(features), CHUNK_ROWS):
        stored = features[start : start + CHUNK_ROWS]
        values[start : start + CHUNK_ROWS] = stored.double() * scale + shift
    return Examples(values, labels)


def join_features(first: Examples, second: Examples | None) -> Examples:
    """Return the rows of two sets with the same scaling, without labels. Return `first` if `second` is None."""
    if second is None:
        return first
    features = torch.cat([part.features if part.rows is None else part.features[part.rows] for part in (first, second)])
    return replace(first, features=features, labels=None, weights=None, rows=None, origin=None)


def check_finite(x: Tensor, rows: Tensor | None, data_name: str) -> None:
    """Raise `DataError` if the feature matrix `x` contains a NaN or an infinite value.

    `rows` [n] gives the row numbers to report. None means 0, 1, 2, …
    """
    if not x.is_floating_point():
        return
    # Work in chunks, because isfinite allocates a temporary of the size of its argument.
    for start in range(0, len(x), CHUNK_ROWS):
        chunk = x[start : start + CHUNK_ROWS]
        if chunk.sum().isfinite():  # many times faster than a test of each value
            continue
        finite = torch.isfinite(chunk)
        if not bool(finite.all()):
            first = int((~finite).any(1).nonzero()[0, 0])
            row = start + first if rows is None else int(rows[start + first])
            raise _not_finite_error(row, float(chunk[first][~finite[first]][0]), data_name)


def _not_finite_error(row: int, value: float, data_name: str) -> DataError:
    return DataError(
        f"Row {row} of {data_name} contains {value}, but all values must be finite float32 numbers. "
        "Fix or remove that row."
    )
