"""Examples for a GPU: in its own memory, where batches are gathered; or copied there batch by batch."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from anabranch.data import Examples
from anabranch.data.examples import Rows, cast_ids
from anabranch.data.tensors import moved, sent
from anabranch.strategies.shard import Renewed, rows_in, taken_each
from anabranch.types import Batch

SHARE = 0.5  # of a GPU's free memory, up to which examples are kept there: the rest is for the model


def placed(rows: Rows, device: torch.device) -> Rows:
    """`rows` as they are read by what is trained on `device`.

    They are kept there if they are values in memory, and there is room; all workers of this process then share them.
    Those that are read from files, or computed for each batch, come from the CPU.
    """
    if device.type == "cpu":
        return rows
    if type(rows) is Examples and not rows.mapped and _has_room(rows, device):
        return _resident(rows, device)
    return Carried(rows, device)


@dataclass(frozen=True, eq=False)
class Resident:
    """Examples in the memory of `device`.

    Attributes:
        examples: what they were copied from.
        device: where they are.
        features: [n, features], of the type in which they are stored.
        labels: [n, …].
        scaling: factor and summand of the features; None where they are what they mean.
    """

    examples: Examples
    device: torch.device
    features: Tensor
    labels: Tensor | None
    scaling: tuple[Tensor, Tensor] | None

    @classmethod
    def of(cls, examples: Examples, device: torch.device) -> "Resident":
        """A copy of `examples`."""
        features = examples.features if examples.rows is None else examples.features[examples.rows]
        labels = None if examples.labels is None else examples.labels.to(device)
        known = bool((examples.scale == 1).all()) and bool((examples.shift == 0).all())
        scaling = None if known else (examples.scale.to(device), examples.shift.to(device))
        return cls(examples, device, features.to(device), labels, scaling)

    def __len__(self) -> int:
        return len(self.features)

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """The examples at `index` [batch], which may be on the CPU."""
        return self._gathered(sent(index, self.device), dtype)

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """As `take`, with one copy for all `indices`."""
        everything = sent(torch.cat(list(indices)), self.device)
        return (self._gathered(index, dtype) for index in torch.split(everything, [len(each) for each in indices]))

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """All of them in order, at most `size` at a time."""
        return self.take_each(torch.split(torch.arange(len(self)), size), dtype)

    def _gathered(self, index: Tensor, dtype: torch.dtype) -> Batch:
        x, shape = self._values(self.features.index_select(0, index), dtype), self.examples.shape
        x = x if shape is None else x.view(-1, *shape)
        y = None if self.labels is None else self.labels.index_select(0, index)
        return Batch(x, y.to(dtype) if y is not None and y.is_floating_point() else y)

    def _values(self, stored: Tensor, dtype: torch.dtype) -> Tensor:
        if self.examples.ids:
            return cast_ids(stored, self.examples.ids, dtype)
        exact = torch.float64 if dtype == torch.float64 else torch.float32
        x = stored.to(exact)
        if self.scaling is not None:
            scale, shift = self.scaling
            x = x * scale.to(exact) + shift.to(exact)
        return x.to(dtype)


@dataclass(frozen=True, eq=False)
class Carried:
    """Batches that `rows` make on the CPU, and that are copied to `device`."""

    rows: Rows
    device: torch.device

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def in_turn(self) -> bool:
        """Whether they come one after another, as of a stream."""
        return isinstance(self.rows, Renewed) and self.rows.in_turn

    def in_epoch(self, epoch: int) -> "Carried":
        """The same rows as they are in `epoch`."""
        return replace(self, rows=rows_in(epoch, self.rows))

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """The examples at `index` [batch]."""
        return moved(self.rows.take(index, dtype), self.device)

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """As `take`, where all `indices` are known."""
        return (moved(batch, self.device) for batch in taken_each(self.rows, indices, dtype))

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """All of them in order, at most `size` at a time."""
        return (moved(batch, self.device) for batch in self.rows.chunks(size, dtype))


_KNOWN: WeakValueDictionary[tuple[int, torch.device], Resident] = WeakValueDictionary()
"""By the identity of what was copied, which lives as long as its copy."""


def _resident(examples: Examples, device: torch.device) -> Resident:
    key = id(examples), device
    found = _KNOWN.get(key)
    if found is None:
        found = _KNOWN[key] = Resident.of(examples, device)
    return found


def _has_room(examples: Examples, device: torch.device) -> bool:
    if device.type != "cuda":
        return True
    free, _ = torch.cuda.mem_get_info(device)
    return len(examples) * examples.width * examples.features.element_size() <= SHARE * free
