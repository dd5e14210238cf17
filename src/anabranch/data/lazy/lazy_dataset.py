"""Examples that are asked for when they are needed, and again in every epoch."""

from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from anabranch.data.examples import Examples, cast_ids, check_finite, in_memory
from anabranch.data.lazy.samples import Sample
from anabranch.data.lazy.torch_datasets import Items, Stream
from anabranch.data.tensors import Array, feature_tensor, tensor_of
from anabranch.types import Batch


class Source(Protocol):
    """What examples are read from, a batch at a time: `Items` or `Columns`."""

    def __len__(self) -> int: ...

    def read(self, rows: Array, epoch: int) -> Sample:
        """The examples of these numbers, as they are in `epoch`."""
        ...


class Unread(np.ndarray[Any, Any]):
    """Stands where an array of features [n, ...] would: of its shape and type, without its values."""

    source: Source
    several: bool
    loose: bool = False  # targets have shapes of their own in every batch

    @classmethod
    def of(cls, source: Source, shape: tuple[int, ...], dtype: Any, *, several: bool) -> "Unread":
        """In place of the examples of `source`, each of this shape, perhaps of `several` inputs together."""
        found = np.broadcast_to(np.zeros((), dtype), (len(source), *shape)).view(cls)
        found.source, found.several = source, several
        return found

    def examples(self, none: Tensor, labels: Tensor | None) -> "Asked":
        """The examples that it stands for; `none` [0, features] has their type."""
        features = none.new_empty(()).expand(len(self), none.shape[1])
        return Asked(
            features, labels, mapped=True, source=self.source, own_targets=labels is not None, loose=self.loose
        )


@dataclass(frozen=True, eq=False)
class Asked(Examples):
    """Examples whose `features` have a shape and a type, but take no memory: their values are those of `source`.

    Attributes:
        source: of the values.
        epoch: in which they are asked for.
        own_targets: whether targets are asked for, too; else they are `labels`.
        loose: whether targets are left in the shape and type in which they come.
    """

    source: Source = field(kw_only=True)
    epoch: int = 0
    own_targets: bool = True
    loose: bool = False

    @property
    def in_turn(self) -> bool:
        """Whether they come in an order of their own, and are best read in it."""
        return isinstance(self.source, Stream)

    @property
    def divisible(self) -> bool:
        """Whether some can be held out: an epoch has each of them once."""
        return not self.in_turn and (not isinstance(self.source, Items) or self.source.order is None)

    def in_epoch(self, epoch: int) -> "Asked":
        """The same examples as they are in `epoch`."""
        return replace(self, epoch=epoch)

    def take(self, index: Tensor, dtype: torch.dtype = torch.float32) -> Batch:
        """As of `Examples`."""
        rows = self._rows(index)
        sample = self.source.read(rows.numpy(), self.epoch)
        y = self._read_targets(sample, index, dtype)
        if sample.several:
            return _of_several(sample, y, rows, dtype, widen=self.ids == "int64")
        stored, _ = feature_tensor(sample.places[0].reshape(len(rows), -1), "the data")
        stored = stored.to(torch.promote_types(stored.dtype, self.features.dtype))
        check_finite(stored, rows, "the data")
        if self.ids:
            return Batch(self._shaped(cast_ids(stored, self.ids, dtype)), y)
        precise = torch.promote_types(dtype, torch.float32)  # the bits of data that lie in memory
        scaled = in_memory(stored, None, self.scale, self.shift, precise)
        return Batch(self._shaped(scaled.take(torch.arange(len(rows)), dtype).x), y)

    def subset(self, index: Tensor) -> Examples:
        """The examples at `index` [k] int64, which are asked for as these are."""
        labels, origin = self.labels, self.origin and self.origin.select(index)
        return replace(self, rows=self._rows(index), labels=None if labels is None else labels[index], origin=origin)

    def _read_targets(self, sample: Sample, index: Tensor, dtype: torch.dtype) -> Tensor | None:
        if self.labels is None:
            return None
        if not self.own_targets or sample.target is None:
            return self._targets(self.labels.index_select(0, index), dtype)
        read = tensor_of(sample.target, "the labels of the data")
        if self.loose:
            return self._targets(read, dtype)
        read = read.to(self.labels.dtype)
        return self._targets(read.reshape(len(index), *self.labels.shape[1:]), dtype)


def _of_several(sample: Sample, y: Tensor | None, rows: Tensor, dtype: torch.dtype, *, widen: bool) -> Batch:
    """Build a batch with each input in its own shape: floats in `dtype`, integers unchanged or widened to int64."""
    found = []
    for array in sample.inputs:
        tensor = tensor_of(array, "the data")
        check_finite(tensor.reshape(len(rows), -1), rows, "the data")
        if tensor.is_floating_point():
            tensor = tensor.to(dtype)
        elif widen and tensor.dtype != torch.bool:
            tensor = tensor.long()
        found.append(tensor)
    count = len(sample.places)
    return Batch(found[0], y, (tuple(found[:count]), dict(zip(sample.names, found[count:], strict=True))))


def asked_once(items: Items) -> tuple[Unread, Array | None]:
    """What stands for the features of `items`, and their labels: each is asked for once, for its label and its shape.

    Raises:
        DataError: as `Items.blocks`; or a value is not finite.
    """
    some, kinds, targets = None, set[Any](), list[Array]()
    for rows, sample in items.blocks():
        some = some or sample
        for array in sample.inputs:
            check_finite(tensor_of(array, "the data").reshape(len(rows), -1), torch.from_numpy(rows), "the data")
        kinds.add(sample.inputs[0].dtype)
        if sample.target is not None:
            targets.append(sample.target)
    assert some is not None  # for the type checker: there is an item
    features = standing_for(items, some, np.result_type(*kinds))
    if items.collate is not None:  # an item alone does not tell the shapes of a batch
        features = Unread.of(items, (len(some.inputs),), np.float32, several=True)
        features.loose = any(array.ndim > 1 for array in targets)
        targets = [np.zeros(len(items), np.float32)] if features.loose else targets
    if not targets:
        return features, None
    labels = np.concatenate(targets)
    # Of a stream only the first are known; those repeated say which classes there are.
    return features, np.resize(labels, (len(items), *labels.shape[1:])) if len(labels) < len(items) else labels


def standing_for(source: Source, some: Sample, dtype: Any) -> Unread:
    """In place of the features of `source`, of which `some` are known."""
    shape = some.places[0].shape[1:] if not some.several else (sum(int(np.prod(x.shape[1:])) for x in some.inputs),)
    return Unread.of(source, shape, np.float32 if some.several else dtype, several=some.several)


@dataclass(frozen=True, eq=False)
class Columns:
    """Arrays of one length: the rows of each are one input of the examples, and the same in every epoch."""

    whole: Sample

    def __len__(self) -> int:
        return len(self.whole.inputs[0])

    def read(self, rows: Array, epoch: int) -> Sample:  # noqa: ARG002 - as that of `Items`
        """These rows of all arrays."""
        return self.whole.mapped(lambda array: array[rows])
