"""Lazy examples, which are read from their source for every batch instead of being copied into memory."""

from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from anabranch.data.examples import Examples, cast_ids, check_finite, in_memory
from anabranch.data.holdout.hashing import hash_rows
from anabranch.data.lazy.samples import Sample
from anabranch.data.lazy.streams import Stream
from anabranch.data.lazy.torch_datasets import STREAM_SCAN_LENGTH, ItemSource, StreamSource
from anabranch.data.tensors import Array, feature_tensor, tensor_of
from anabranch.errors import DataError
from anabranch.types import Batch
from anabranch.utils.formatting import format_count

MAX_SCANNED_TOKENS = 1 << 22
"""The number of token ids above which a dataset of token sequences is neither scanned nor has its labels held."""

# Higher than for a named model's files, because smaller datasets must keep the order that they have always had.
_MAX_STORED_ORDER = 1 << 23


class Source(Protocol):
    """Protocol for a data source that is read on demand, one batch at a time.

    It is implemented by `ItemSource` and `ArraySource`.
    """

    def __len__(self) -> int: ...

    def read(self, rows: Array, epoch: int) -> Sample:
        """Return the examples at the indices `rows` for the given `epoch`, as one batch."""
        ...


class LazyArray(np.ndarray[Any, Any]):
    """A placeholder array that has the shape and dtype of lazily loaded features, but holds no values."""

    source: Source
    multi_input: bool
    variable_targets: bool = False  # Whether the shape of the targets varies from batch to batch.
    description: str = ""  # See `LazyExamples`.
    is_corpus: bool = False  # See `LazyExamples`.
    hashes: Array | None = None  # See `LazyExamples`.

    @classmethod
    def of(cls, source: Source, shape: tuple[int, ...], dtype: Any, *, multi_input: bool) -> "LazyArray":
        """Create a placeholder array for the features that `source` loads on demand.

        `shape` is the shape of one example. `multi_input` says whether an example holds several model inputs.
        """
        placeholder = np.broadcast_to(np.zeros((), dtype), (len(source), *shape)).view(cls)
        placeholder.source, placeholder.multi_input = source, multi_input
        return placeholder

    def examples(self, empty: Tensor, labels: Tensor | None) -> "LazyExamples":
        """Return `LazyExamples` that load their features on demand from this array's data source.

        `empty` has shape [0, features] and gives their width and dtype.
        """
        features = empty.new_empty(()).expand(len(self), empty.shape[1])
        return LazyExamples(
            features,
            labels,
            mapped=True,
            source=self.source,
            reads_targets=labels is not None,
            variable_targets=self.variable_targets,
            description=self.description,
            is_corpus=self.is_corpus,
            hashes=self.hashes,
        )


@dataclass(frozen=True, eq=False)
class LazyExamples(Examples):
    """Examples that are loaded from their source for every batch instead of being kept in memory.

    `features` has their shape and dtype, but no storage.

    Attributes:
        source: Source from which the values are read.
        epoch: Epoch that is passed to the source, where it seeds random transforms.
        reads_targets: Whether targets are also read from the source, rather than from `labels`.
        variable_targets: Whether targets keep the shape and dtype in which the source returns them.
        description: What an example consists of, such as "token sequences", if its width does not count features.
        is_corpus: Whether the examples are token sequences that are too many to scan. Their labels are not held.
        hashes: Hash of the inputs of each item of the source, if it has been scanned.
    """

    source: Source = field(kw_only=True)
    epoch: int = 0
    reads_targets: bool = True
    variable_targets: bool = False
    description: str = ""
    is_corpus: bool = False
    hashes: Array | None = None

    @property
    def is_stream(self) -> bool:
        """Whether the examples come from a stream and should be read in order."""
        return isinstance(self.source, StreamSource)

    @property
    def stream(self) -> Stream | None:
        """The stream that the examples come from, if any."""
        return self.source.stream if isinstance(self.source, StreamSource) else None

    @property
    def has_computed_order(self) -> bool:
        """Whether the random order of the examples is computed, because the corpus is too large to store it."""
        return self.is_corpus and len(self) > _MAX_STORED_ORDER and self.can_split

    @property
    def holds_labels(self) -> bool:
        """Whether `labels` has the values of the labels, and not only their shape and dtype."""
        return not self.is_corpus

    @property
    def is_collated(self) -> bool:
        """Whether the user's collate function builds the batches."""
        return isinstance(self.source, ItemSource) and self.source.collate is not None

    @property
    def can_split(self) -> bool:
        """Whether a test or validation set can be split off from these examples.

        That requires every epoch to contain each example exactly once.
        """
        return not self.is_stream and (not isinstance(self.source, ItemSource) or self.source.order is None)

    def in_epoch(self, epoch: int) -> "LazyExamples":
        """Return a view that reads the examples for `epoch`."""
        return replace(self, epoch=epoch)

    def take(self, index: Tensor, dtype: torch.dtype = torch.float32) -> Batch:
        """Load the batch of examples selected by the int64 tensor `index`, converted to `dtype` and scaled."""
        rows = self._rows(index)
        sample = self.source.read(rows.numpy(), self.epoch)
        y = self._read_targets(sample, index, dtype)
        if sample.multi_input:
            return _multi_input_batch(sample, y, rows, dtype, widen=self.ids == "int64", collated=self.is_collated)
        stored, _ = feature_tensor(sample.args[0].reshape(len(rows), -1), "the data")
        stored = stored.to(torch.promote_types(stored.dtype, self.features.dtype))
        check_finite(stored, rows, "the data")
        if self.ids:
            return Batch(self._shaped(cast_ids(stored, self.ids, dtype)), y)
        precise = torch.promote_types(dtype, torch.float32)  # Gives the same rounding as for in-memory data.
        scaled = in_memory(stored, None, self.scale, self.shift, precise)
        return Batch(self._shaped(scaled.take(torch.arange(len(rows)), dtype).x), y)

    def subset(self, index: Tensor) -> Examples:
        """Return a lazily loaded view of the examples selected by the int64 tensor `index`."""
        origin = self.origin and self.origin.select(index)
        return replace(self, rows=self._rows(index), labels=self.select_labels(index), origin=origin)

    def _read_targets(self, sample: Sample, index: Tensor, dtype: torch.dtype) -> Tensor | None:
        if self.labels is None:
            return None
        if not self.reads_targets or sample.target is None:
            return self._targets(self.labels.index_select(0, index), dtype)
        read = tensor_of(sample.target, "the label data")
        if self.variable_targets:
            return self._targets(read, dtype)
        if read.numel() != len(index) * self.labels.shape[1:].numel():  # as if each item has several views
            return self._targets(read.to(self.labels.dtype), dtype)
        read = read.to(self.labels.dtype)
        return self._targets(read.reshape(len(index), *self.labels.shape[1:]), dtype)


def _multi_input_batch(
    sample: Sample, y: Tensor | None, rows: Tensor, dtype: torch.dtype, *, widen: bool, collated: bool
) -> Batch:
    """Build a batch for a model with several inputs, keeping the shape of each input.

    Floats are converted to `dtype`. Integers are unchanged, or widened to int64 if `widen` is set.
    """
    tensors = []
    for array in sample.inputs:
        tensor = tensor_of(array, "the data")
        _check_input(tensor, rows, collated=collated)
        if tensor.is_floating_point():
            tensor = tensor.to(dtype)
        elif widen and tensor.dtype != torch.bool:
            tensor = tensor.long()
        tensors.append(tensor)
    count = len(sample.args)
    inputs = tuple(tensors[:count]), dict(zip(sample.kwargs, tensors[count:], strict=True))
    return Batch(tensors[0], y, inputs, len(rows) if collated else None)


def _check_input(tensor: Tensor, rows: Tensor, *, collated: bool) -> None:
    """Raise `DataError` if one input of the examples `rows` has a NaN or an infinite value."""
    if not collated or len(rows) == 1:
        check_finite(tensor.reshape(len(rows), tensor.numel() // len(rows)), rows, "the data")
    elif tensor.is_floating_point() and not bool((finite := tensor.isfinite()).all()):
        raise DataError(
            f"The collated batch of the rows {', '.join(map(str, rows.tolist()))} contains "
            f"{float(tensor[~finite][0])}, but all values must be finite. Fix these rows or the collate_fn."
        )


def is_corpus(sample: Sample, count: int) -> bool:
    """Return whether `count` examples like those of the batch `sample` are a large corpus of token sequences."""
    first, target = sample.inputs[0], sample.target
    if first.ndim != 2 or first.shape[1] < 2 or any(array.dtype.kind not in "biu" for array in sample.inputs):
        return False
    has_token_labels = target is not None and target.dtype.kind in "iu" and target.shape[1:] == first.shape[1:]
    is_sequence = has_token_labels or (target is None and first.dtype.itemsize > 1)
    return is_sequence and count * first.shape[1] > MAX_SCANNED_TOKENS


def make_corpus(source: Source, sample: Sample, dtype: Any) -> tuple[LazyArray, Array | None]:
    """Return placeholders for the features and labels of a corpus, whose first batch is `sample`."""
    features, target = make_placeholder(source, sample, dtype), sample.target
    features.is_corpus = True
    if target is None:
        return features, None
    return features, np.broadcast_to(np.zeros((), target.dtype), (len(source), *target.shape[1:]))


def scan_items(items: ItemSource) -> tuple[LazyArray, Array | None]:
    """Scan the items of a PyTorch dataset to validate them and collect their labels.

    Return a placeholder array for the features, and the labels. Of a corpus, only the first items are read.
    """
    first_batch, dtypes, targets, hashes = None, set[Any](), list[Array](), list[Array]()
    for rows, sample in items.blocks():
        first_batch = first_batch or sample
        if items.collate is None and rows[-1] + 1 >= STREAM_SCAN_LENGTH and is_corpus(first_batch, len(items)):
            return make_corpus(items, first_batch, np.result_type(*dtypes, sample.inputs[0].dtype))
        for array in sample.inputs:
            _check_input(tensor_of(array, "the data"), torch.from_numpy(rows), collated=items.collate is not None)
        dtypes.add(sample.inputs[0].dtype)
        if items.collate is None:  # Holding out examples would otherwise read them all again.
            hashes.append(hash_rows(join_inputs(sample)))
        elif not (_describe_inputs(first_batch) or isinstance(items, StreamSource)):  # Those keep their splits.
            hashes.append(hash_collated(sample))
        if sample.target is not None:
            targets.append(sample.target)
            collated_sequences = items.collate is not None and sample.target.shape != (1,)
            if collated_sequences and items.cache is None and rows[-1] >= STREAM_SCAN_LENGTH:
                break  # These targets are not kept, so the rest of a large corpus need not be read.
    assert first_batch is not None  # for the type checker: there is an item
    if items.collate is None:
        features = make_placeholder(items, first_batch, np.result_type(*dtypes))
        features.hashes = np.concatenate(hashes)
    else:  # A single item does not determine the shapes of a collated batch.
        features = LazyArray.of(items, (len(first_batch.inputs),), np.float32, multi_input=True)
        features.description = (
            _describe_inputs(first_batch) or f"collated into {format_count(features.shape[1], 'input')}"
        )
        features.hashes = np.concatenate(hashes) if len(hashes) == len(items) else None
        features.variable_targets = any(array.shape != (1,) for array in targets)
        targets = [np.zeros(len(items), np.float32)] if features.variable_targets else targets
    if not targets:
        return features, None
    labels = np.concatenate(targets)
    # Only the first labels of a stream are read. They determine the classes and are repeated to the full length.
    return features, np.resize(labels, (len(items), *labels.shape[1:])) if len(labels) < len(items) else labels


def join_inputs(batch: Sample) -> Array:
    """Return all inputs of each example of `batch` as one flat row, with the keyword inputs sorted by name."""
    return np.concatenate([x.reshape(len(x), -1) for x in _order_inputs(batch)], axis=1)


def hash_collated(item: Sample) -> Array:
    """Return the hash, [1], of the inputs of one `item` that was collated on its own, in any layout."""
    return hash_rows(np.concatenate(_order_inputs(item), axis=None)[None])


def _order_inputs(batch: Sample) -> list[Array]:
    return [*batch.args, *(batch.kwargs[name] for name in sorted(batch.kwargs))]


def make_placeholder(source: Source, sample: Sample, dtype: Any) -> LazyArray:
    """Return a placeholder array for the lazily loaded features of `source`.

    Its shape is inferred from the batch `sample`.
    """
    shape = (
        sample.args[0].shape[1:] if not sample.multi_input else (sum(int(np.prod(x.shape[1:])) for x in sample.inputs),)
    )
    features = LazyArray.of(source, shape, np.float32 if sample.multi_input else dtype, multi_input=sample.multi_input)
    features.description = _describe_inputs(sample)
    return features


def _describe_inputs(sample: Sample) -> str:
    return "token sequences" if "input_ids" in sample.kwargs else ""


@dataclass(frozen=True, eq=False)
class ArraySource:
    """A source that reads batches from arrays of equal length, one array per model input."""

    arrays: Sample

    def __len__(self) -> int:
        return len(self.arrays.inputs[0])

    def read(self, rows: Array, epoch: int) -> Sample:  # noqa: ARG002 - required by the protocol
        """Return the given `rows` of all arrays as one batch. `epoch` has no effect."""
        return self.arrays.map_arrays(lambda array: array[rows])
