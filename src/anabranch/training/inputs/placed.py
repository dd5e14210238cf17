"""Placement of training examples for a GPU: stored in GPU memory, or copied from the CPU batch by batch."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from anabranch.data import Examples
from anabranch.data.examples import Rows, cast_ids
from anabranch.data.tensors import batch_to_device, tensor_to_device
from anabranch.data.wrapped_rows import WrappedRows
from anabranch.types import Batch
from anabranch.utils.portable import is_portable

MAX_MEMORY_FRACTION = 0.5  # examples may use this fraction of a GPU's free memory; the rest is left for the model


def place_on_device(rows: Rows, device: torch.device) -> Rows:
    """Wrap `rows` so that their batches arrive on `device`.

    In-memory examples are copied to the device once if they fit, and all workers of this process share that copy.
    Examples that are read from files, or computed for each batch, are copied from the CPU batch by batch.
    """
    if device.type == "cpu":
        return rows
    if type(rows) is Examples and not rows.mapped and _fits_in_memory(rows, device):
        return _get_device_copy(rows, device)
    return TransferredRows(rows, device)


@dataclass(frozen=True, eq=False)
class DeviceExamples:
    """A copy of the training examples in GPU memory, from which minibatches are built directly on the GPU.

    Attributes:
        examples: The original examples on the CPU.
        device: Device that holds the copy.
        features: Unscaled features [n, features], in their stored dtype.
        labels: Labels or targets [n, …].
        scaling: Scale and shift to apply to the features, or None if they need no scaling.
    """

    examples: Examples
    device: torch.device
    features: Tensor
    labels: Tensor | None
    scaling: tuple[Tensor, Tensor] | None

    @classmethod
    def from_examples(cls, examples: Examples, device: torch.device) -> "DeviceExamples":
        """Copy `examples` to `device`."""
        features = examples.features if examples.rows is None else examples.features[examples.rows]
        labels = None if examples.labels is None else examples.labels.to(device)
        is_identity = bool((examples.scale == 1).all()) and bool((examples.shift == 0).all())
        scaling = None if is_identity else (examples.scale.to(device), examples.shift.to(device))
        return cls(examples, device, features.to(device), labels, scaling)

    def __len__(self) -> int:
        return len(self.features)

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """Return the batch of examples at the 1-D tensor of indices `index`, which may be on the CPU."""
        return self._gather_batch(tensor_to_device(index, self.device), dtype)

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """Return one batch for each tensor in `indices`, copying all indices to the device in one transfer."""
        all_indices = tensor_to_device(torch.cat(list(indices)), self.device)
        return (
            self._gather_batch(index, dtype)
            for index in torch.split(all_indices, [len(batch_index) for batch_index in indices])
        )

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """Iterate over all examples in order, in batches of at most `size`."""
        return self.take_each(torch.split(torch.arange(len(self)), size), dtype)

    def _gather_batch(self, index: Tensor, dtype: torch.dtype) -> Batch:
        x, shape = self._convert_features(self.features.index_select(0, index), dtype), self.examples.shape
        x = x if shape is None else x.view(-1, *shape)
        y = None if self.labels is None else self.labels.index_select(0, index)
        return Batch(x, y.to(dtype) if y is not None and y.is_floating_point() else y)

    def _convert_features(self, stored: Tensor, dtype: torch.dtype) -> Tensor:
        if self.examples.ids:
            return cast_ids(stored, self.examples.ids, dtype)
        compute_dtype = torch.float64 if dtype == torch.float64 else torch.float32
        x = stored.to(compute_dtype)
        if self.scaling is not None:
            scale, shift = self.scaling
            x = x * scale.to(compute_dtype) + shift.to(compute_dtype)
        return x.to(dtype)


@dataclass(frozen=True, eq=False)
class TransferredRows(WrappedRows):
    """A wrapper that builds batches on the CPU from `rows` and copies each one to `device`."""

    device: torch.device

    def process(self, batch: Batch, index: Tensor, dtype: torch.dtype) -> Batch:
        return batch_to_device(batch, self.device)


_DEVICE_COPIES: WeakValueDictionary[tuple[int, torch.device], DeviceExamples] = WeakValueDictionary()
"""Cache of GPU copies, keyed by the `id` of the original examples. A copy keeps its original, and so its key, alive."""


def _get_device_copy(examples: Examples, device: torch.device) -> DeviceExamples:
    key = id(examples), device
    device_copy = _DEVICE_COPIES.get(key)
    if device_copy is None:
        device_copy = _DEVICE_COPIES[key] = DeviceExamples.from_examples(examples, device)
    return device_copy


def _fits_in_memory(examples: Examples, device: torch.device) -> bool:
    if device.type != "cuda":
        return not is_portable(device)  # Its free memory is not known.
    free, _ = torch.cuda.mem_get_info(device)
    return len(examples) * examples.width * examples.features.element_size() <= MAX_MEMORY_FRACTION * free
