"""The optional abilities of `Rows`, and a base class for wrappers that pass them on."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol, Self, runtime_checkable

import torch
from torch import Tensor

from anabranch.data.examples import Rows
from anabranch.types import Batch

if TYPE_CHECKING:
    from anabranch.data.lazy.streams import Stream


@runtime_checkable
class EpochVaryingRows(Protocol):
    """A data source whose examples change in every epoch, as with random augmentation."""

    @property
    def is_stream(self) -> bool:
        """Whether the source is a stream, which must be read sequentially."""
        ...

    def in_epoch(self, epoch: int) -> Rows:
        """Return the examples as they appear in `epoch`."""
        ...


@runtime_checkable
class PrefetchingRows(Protocol):
    """A slow data source that prefetches the next batches during training."""

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """Yield one batch for each index tensor in `indices`, in order."""
        ...


def iter_row_batches(rows: Rows, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
    """Return an iterator with one batch of `rows` for each index tensor, prefetching if the source supports it."""
    if isinstance(rows, PrefetchingRows):
        return rows.take_each(indices, dtype)
    return (rows.take(index, dtype) for index in indices)


def get_stream(rows: object) -> "Stream | None":
    """Return the stream that `rows` come from, or None if they can be read in any order."""
    return getattr(rows, "stream", None)


def has_computed_order(rows: Rows) -> bool:
    """Return whether the random order of `rows` is computed, because it is too large to store."""
    return getattr(rows, "has_computed_order", False)


def get_epoch_rows(epoch: int, rows: Rows) -> Rows:
    """Return the dataset `rows` with the random augmentation of `epoch`, or unchanged if it has no augmentation."""
    return rows.in_epoch(epoch) if isinstance(rows, EpochVaryingRows) else rows


@dataclass(frozen=True, eq=False)
class WrappedRows:
    """A view of `rows` that passes each of their batches through `process`."""

    rows: Rows

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def is_stream(self) -> bool:
        """Whether the examples can only be read sequentially."""
        return isinstance(self.rows, EpochVaryingRows) and self.rows.is_stream

    @property
    def stream(self) -> "Stream | None":
        """The stream that the examples come from, if any."""
        return get_stream(self.rows)

    @property
    def has_computed_order(self) -> bool:
        """Whether the random order of the examples is computed instead of stored."""
        return has_computed_order(self.rows)

    def in_epoch(self, epoch: int) -> Self:
        """Return the same view of the examples as they appear in `epoch`."""
        return replace(self, rows=get_epoch_rows(epoch, self.rows))

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """Return the batch of the examples at the 1-D tensor of indices `index`."""
        return self.process(self.rows.take(index, self.get_read_dtype(dtype)), index, dtype)

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """Return one batch for each tensor in `indices`. The wrapped rows may prefetch them."""
        batches = iter_row_batches(self.rows, indices, self.get_read_dtype(dtype))
        return (self.process(batch, index, dtype) for batch, index in zip(batches, indices, strict=False))

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """Yield all examples in order, in batches of at most `size`."""
        start = 0
        for batch in self.rows.chunks(size, self.get_read_dtype(dtype)):
            yield self.process(batch, torch.arange(start, start + len(batch), device="cpu"), dtype)
            start += len(batch)

    def get_read_dtype(self, dtype: torch.dtype) -> torch.dtype:
        """Return the dtype in which to read `rows` for a batch of `dtype`."""
        return dtype

    def process(self, batch: Batch, index: Tensor, dtype: torch.dtype) -> Batch:
        """Return the batch of `dtype` that stands for `batch`, which holds the examples at `index`."""
        return batch
