"""The batches in which a model is evaluated."""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from anabranch.data import Examples
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.objectives.evaluation.measures import CHUNK
from anabranch.types import Batch

_COLLATED_BYTES = 2**24  # of the examples that are collated together


def evaluation_batches(examples: Examples, dtype: torch.dtype, rows: Tensor | None = None) -> Iterator[Batch]:
    """Yield `examples`, or their `rows`, in order and in batches of at most `examples.max_batch`."""
    size = examples.max_batch
    if size is None and rows is None:
        return examples.chunks(CHUNK, dtype)
    rows = torch.arange(len(examples)) if rows is None else rows
    if size is None:
        return (examples.take(index, dtype) for index in torch.split(rows, CHUNK))
    if isinstance(examples, Asked) and examples.loose:
        return _collated_together(examples, dtype, rows, size)
    return (examples.take(index, dtype) for index in _split_evenly(rows, size))


def count_batches(examples: Examples) -> int:
    """Return the number of `evaluation_batches` of examples in arrays."""
    return -(-len(examples) // (examples.max_batch or CHUNK))


def _split_evenly(rows: Tensor, size: int) -> Sequence[Tensor]:
    """Avoid a last batch of one example, as training does: some modules cannot take it."""
    return rows.tensor_split(-(-len(rows) // size))


def _collated_together(examples: Examples, dtype: torch.dtype, rows: Tensor, size: int) -> Iterator[Batch]:
    """Collate many batches at once and then split them.

    Only the user's `collate_fn` knows how to pad. Padded alike, outputs and targets can be joined for a loss or metric.
    """
    first = examples.take(rows[:size], dtype)
    nbytes = sum(x.nbytes for x in _tensors(first))
    together = max(size, min(CHUNK, _COLLATED_BYTES // max(nbytes, 1) * size))
    for chunk in _split_evenly(rows, together):
        batch = examples.take(chunk, dtype)
        if all(x.shape[:1] == chunk.shape for x in _tensors(batch)):
            yield from batch.split(-(-len(chunk) // size))
        else:  # the examples are not on the first axis
            yield from (examples.take(index, dtype) for index in _split_evenly(chunk, size))


def _tensors(batch: Batch) -> tuple[Tensor, ...]:
    return batch.tensors if batch.y is None else (*batch.tensors, batch.y)
