"""The `Sample` class, which splits a PyTorch dataset item or batch into model inputs and a target."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from anabranch.data.tensors import Array
from anabranch.errors import DataError

TARGETS = ("labels", "label", "targets", "target", "y")
"""Keys that identify the target in a dataset item that is a mapping."""


@dataclass(frozen=True, eq=False)
class Sample:
    """The positional inputs, keyword inputs and target of one example or of a batch, as NumPy arrays.

    Attributes:
        args: Positional inputs of the module.
        kwargs: Keyword inputs of the module.
        target: Target, or None for unlabeled data.
        multi_input: Whether the inputs go to the module separately and unscaled, as for a module with multiple inputs.
    """

    args: tuple[Array, ...]
    kwargs: dict[str, Array]
    target: Array | None = None
    multi_input: bool = False

    @property
    def inputs(self) -> tuple[Array, ...]:
        """All model inputs in this sample: the positional arguments, followed by the keyword arguments."""
        return *self.args, *self.kwargs.values()

    @property
    def structure(self) -> tuple[object, ...]:
        """The layout of the sample: how many inputs it has, their keyword names, and whether it has a target.

        All samples in a batch must have the same structure.
        """
        return len(self.args), *self.kwargs, self.target is None

    def __str__(self) -> str:
        names = [*(["x"] * len(self.args)), *map(repr, self.kwargs)]
        return f"{' + '.join(names)} {'without' if self.target is None else 'with'} a label"

    def row(self, number: int) -> "Sample":
        """Return the example at index `number` of this batch."""
        return self.map_arrays(lambda array: array[number])

    def map_arrays(self, function: Callable[[Array], Array]) -> "Sample":
        """Return a sample with `function` applied to every input and to the target."""
        target = None if self.target is None else function(self.target)
        names = {name: function(array) for name, array in self.kwargs.items()}
        return Sample(tuple(map(function, self.args)), names, target, self.multi_input)


def merge_samples(samples: Sequence[Sample], join: Callable[[list[Array]], Array]) -> Sample:
    """Merge samples of the same structure into one, joining their corresponding arrays with `join`."""
    first = samples[0]
    places = tuple(join([sample.args[index] for sample in samples]) for index in range(len(first.args)))
    names = {name: join([sample.kwargs[name] for sample in samples]) for name in first.kwargs}
    targets = [sample.target for sample in samples if sample.target is not None]
    return Sample(places, names, join(targets) if targets else None, first.multi_input)


def check_same_structure(
    sample: Sample, first: Sample, row: int, first_row: int, data_name: str, *, shapes: bool = True
) -> None:
    """Raise `DataError` if two dataset items have different fields or shapes and so cannot be batched together.

    `shapes` says whether their array shapes are compared, too.
    """
    if sample.structure != first.structure:
        raise DataError(
            f"Item {row} of {data_name} has the fields {sample}, but item {first_row} has {first}. "
            "All items must have the same fields."
        )
    pairs = [("", array, other) for array, other in zip(sample.inputs, first.inputs, strict=True)]
    if sample.target is not None and first.target is not None:
        pairs.append(("the labels of ", sample.target, first.target))
    for part, array, other in pairs:
        if shapes and array.shape != other.shape:
            raise DataError(
                f"Item {row} of {part}{data_name} has shape {list(array.shape)}, but item {first_row} has shape "
                f"{list(other.shape)}. All items must have the same shape. Pad them, or pass a collate_fn "
                "that does."
            )


def sample_of(item: Any, data_name: str) -> Sample:
    """Split a dataset item into model inputs and a target.

    Supported forms are x, (x, y), (a, b, …, y), ((a, b), y), ({"a": …}, y), and a mapping with a key from `TARGETS`. An
    input that is a list or tuple of plain numbers counts as one row of features.
    """
    target = None
    if isinstance(item, Mapping):
        name = next((name for name in TARGETS if name in item), None)
        item, target = {key: value for key, value in item.items() if key != name}, item.get(name)
    elif isinstance(item, tuple | list) and len(item) > 1:
        *inputs, target = item
        item = inputs[0] if len(inputs) == 1 else tuple(inputs)
        if isinstance(item, tuple) and len(inputs) > 1:
            return Sample(tuple(map(array_of, item)), {}, array_of(target), multi_input=True)
    elif isinstance(item, tuple | list) and len(item) == 1:
        item = item[0]
    target_array = None if target is None else array_of(target)
    if isinstance(item, Mapping):
        if not item:
            raise DataError(f"Found no model input in {data_name}. Add at least one input besides the target.")
        return Sample((), {str(name): array_of(value) for name, value in item.items()}, target_array, multi_input=True)
    if isinstance(item, tuple | list) and any(isinstance(part, Tensor | np.ndarray) for part in item):
        return Sample(tuple(map(array_of, item)), {}, target_array, multi_input=True)
    return Sample((array_of(item),), {}, target_array)


def array_of(value: Any) -> Array:
    """Convert a tensor, a list of tensors, or anything that `numpy.asarray` accepts to a NumPy array."""
    if isinstance(value, Tensor):
        value = value.detach().cpu()
        # NumPy has no bfloat16.
        return np.asarray((value.float() if value.dtype == torch.bfloat16 else value).numpy())
    if isinstance(value, list | tuple) and value and isinstance(value[0], Tensor):  # which may be on a GPU
        value = list(map(array_of, value))
    return np.asarray(value)
