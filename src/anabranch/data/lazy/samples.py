"""One example, or a batch of them, as people write it for PyTorch: what a module is given, and the target."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from anabranch.data.tensors import Array
from anabranch.errors import DataError

TARGETS = ("labels", "label", "targets", "target", "y")
"""What the target is called in a dict that holds all of an example."""


@dataclass(frozen=True, eq=False)
class Sample:
    """Inputs by their places and by their names, and the target, if there is one.

    Attributes:
        places: of a module with one input it alone.
        names: further inputs, for the parameters of these names.
        target: None where there is none.
        several: whether these are the inputs of a module with several.
    """

    places: tuple[Array, ...]
    names: dict[str, Array]
    target: Array | None = None
    several: bool = False

    @property
    def inputs(self) -> tuple[Array, ...]:
        """All of them, in their order."""
        return *self.places, *self.names.values()

    @property
    def form(self) -> tuple[object, ...]:
        """What tells it from samples that cannot be in one batch with it, but for shapes."""
        return len(self.places), *self.names, self.target is None

    def __str__(self) -> str:
        names = [*(["x"] * len(self.places)), *map(repr, self.names)]
        return f"{' + '.join(names)} {'without' if self.target is None else 'with'} a label"

    def row(self, number: int) -> "Sample":
        """Of a batch, one example."""
        return self.mapped(lambda array: array[number])

    def mapped(self, function: Callable[[Array], Array]) -> "Sample":
        """`function` of all arrays."""
        target = None if self.target is None else function(self.target)
        names = {name: function(array) for name, array in self.names.items()}
        return Sample(tuple(map(function, self.places)), names, target, self.several)


def together(samples: Sequence[Sample], joined: Callable[[list[Array]], Array]) -> Sample:
    """One of several that are alike, each of whose arrays is `joined` of theirs."""
    first = samples[0]
    places = tuple(joined([sample.places[at] for sample in samples]) for at in range(len(first.places)))
    names = {name: joined([sample.names[name] for sample in samples]) for name in first.names}
    targets = [sample.target for sample in samples if sample.target is not None]
    return Sample(places, names, joined(targets) if targets else None, first.several)


def check_alike(sample: Sample, first: Sample, row: int, first_row: int, what: str, *, shapes: bool = True) -> None:
    """Refuse an item that cannot be in one batch with the first: for its fields or, if these matter, its `shapes`."""
    if sample.form != first.form:
        raise DataError(
            f"item {row} of {what} is {sample}, but item {first_row} is {first}: give all items the same fields."
        )
    pairs = [("", its, other) for its, other in zip(sample.inputs, first.inputs, strict=True)]
    if sample.target is not None and first.target is not None:
        pairs.append(("the labels of ", sample.target, first.target))
    for part, its, other in pairs:
        if shapes and its.shape != other.shape:
            raise DataError(
                f"item {row} of {part}{what} has shape {list(its.shape)} but item {first_row} has {list(other.shape)}: "
                "all items need the same shape."
            )


def sample_of(item: Any, what: str) -> Sample:
    """What `item` holds: x, (x, y), (a, b, …, y), ((a, b), y), ({"a": …}, y), or a dict with one of `TARGETS`.

    A list or tuple of plain numbers is one input, a row.
    """
    target = None
    if isinstance(item, dict):
        name = next((name for name in TARGETS if name in item), None)
        item, target = {key: value for key, value in item.items() if key != name}, item.get(name)
    elif isinstance(item, tuple | list) and len(item) > 1:
        *inputs, target = item
        item = inputs[0] if len(inputs) == 1 else tuple(inputs)
        if isinstance(item, tuple) and len(inputs) > 1:
            return Sample(tuple(map(array_of, item)), {}, array_of(target), several=True)
    elif isinstance(item, tuple | list) and len(item) == 1:
        item = item[0]
    found = None if target is None else array_of(target)
    if isinstance(item, dict):
        if not item:
            raise DataError(f"{what} has no input: give it one beside its target.")
        return Sample((), {str(name): array_of(value) for name, value in item.items()}, found, several=True)
    if isinstance(item, tuple | list) and any(isinstance(part, Tensor | np.ndarray) for part in item):
        return Sample(tuple(map(array_of, item)), {}, found, several=True)
    return Sample((array_of(item),), {}, found)


def array_of(value: Any) -> Array:
    """A tensor, or what `numpy.asarray` takes, as an array."""
    if isinstance(value, Tensor):
        value = value.detach().cpu()
        # NumPy has no bfloat16.
        return np.asarray((value.float() if value.dtype == torch.bfloat16 else value).numpy())
    if isinstance(value, list | tuple) and value and isinstance(value[0], Tensor):  # which may be on a GPU
        value = list(map(array_of, value))
    return np.asarray(value)
