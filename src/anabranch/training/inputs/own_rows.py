"""The examples of a process under FSDP, which reads only its own part of each of the worker's batches."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

import torch
from torch import Tensor

from anabranch.data.wrapped_rows import WrappedRows, iter_row_batches
from anabranch.types import Batch, PartialBatch


@dataclass(frozen=True, eq=False)
class OwnRows(WrappedRows):
    """A view of labeled `rows` for the process `rank` of `size`. A batch is accumulated from some `minibatches`."""

    rank: int
    size: int
    minibatches: int | Callable[[], int]

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        return self._wrap(self.rows.take(self._select(index), dtype), len(index))

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        batches = iter_row_batches(self.rows, [self._select(index) for index in indices], dtype)
        return (self._wrap(batch, len(index)) for batch, index in zip(batches, indices, strict=False))

    def _count_minibatches(self) -> int:
        return self.minibatches() if callable(self.minibatches) else self.minibatches

    def _select(self, index: Tensor) -> Tensor:
        return index[
            torch.cat(
                [positions for positions, _ in _divide(len(index), self._count_minibatches(), self.rank, self.size)]
            )
        ]

    def _wrap(self, batch: Batch, examples: int) -> Batch:
        assert batch.y is not None
        division = _divide(examples, self._count_minibatches(), self.rank, self.size)
        lengths = [len(positions) for positions, _ in division]
        pieces = zip(batch.x.split_with_sizes(lengths), batch.y.split_with_sizes(lengths), division, strict=True)
        parts = tuple(PartialBatch(x, y, size=total) for x, y, (_, total) in pieces)
        return replace(parts[0], size=examples, microbatches=parts)


@lru_cache(maxsize=8)
def _divide(examples: int, minibatches: int, rank: int, size: int) -> list[tuple[Tensor, int]]:
    """Return a process's positions in a batch and the number of all, for each minibatch.

    A process that gets no example reads the first process's, because it must take part in the passes.
    """
    groups = torch.arange(examples, device="cpu").tensor_split(min(minibatches, examples))
    return [(group.tensor_split(size)[rank if rank < len(group) else 0], len(group)) for group in groups]
