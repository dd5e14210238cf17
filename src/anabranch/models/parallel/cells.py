"""The layers of a network one by one: their shapes, their weights, and whether these are their own."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from anabranch.errors import UsageError, flag
from anabranch.models.modes import evaluating, hooked, hooked_weights
from anabranch.models.parallel.layers import ON_EACH_VALUE, Divisible
from anabranch.models.parallel.layout import Interval, Shape
from anabranch.utils.imports import raised


@dataclass(frozen=True, eq=False)
class Cell:
    """One layer of a network.

    Attributes:
        number: in the network, from the inputs on.
        name: in the network.
        module: the whole layer; it may be an outline, without values.
        above: the shape of its outputs, of one example.
        way: how it is computed in parts; None: whoever computes it has all of it.
        intervals: of its outputs, by rank; where it is not cut, all or nothing.
        shared: whether ranks have copies of the same parameters.
    """

    number: int
    name: str
    module: nn.Module
    above: Shape
    way: Divisible | None = None
    intervals: tuple[Interval, ...] = ()
    shared: bool = False

    def is_of(self, rank: int) -> bool:
        """Whether this rank computes any of it."""
        start, stop = self.intervals[rank]
        return start < stop


def cells_of(network: nn.Module, inputs: Shape, option: str) -> Iterator[Cell]:
    """The layers of `network` in their order, with the shapes of their outputs."""
    found = list(leaves(network))
    if not found:
        raise UsageError(
            f"{type(network).__name__} is no sequence of layers, and so nobody knows what its parts are: give a "
            "torch.nn.Sequential without hooks."
        )
    parameter, shape = next(network.parameters(), torch.empty(0)), inputs
    for number, (name, module) in enumerate(found):
        dtype = torch.int64 if isinstance(module, nn.Embedding | nn.EmbeddingBag) else parameter.dtype
        zeros = parameter.new_zeros((1, *shape), dtype=dtype)
        shape = _known_shape(module, shape) or _found_shape(name, module, zeros, option)
        yield Cell(number, name, module, shape)


def _known_shape(module: nn.Module, inputs: Shape) -> Shape | None:
    """Of what usual layers make of an example; to ask outlines, torch would first import its compiler, for a second."""
    if type(module) in ON_EACH_VALUE:
        return inputs
    return (module.out_features,) if type(module) is nn.Linear and inputs == (module.in_features,) else None


def _found_shape(name: str, module: nn.Module, x: Tensor, option: str) -> Shape:
    """Of what `module` makes of an example."""
    what = f"layer {name}, {type(module).__name__}, given {list(x.shape)} zeros,"
    try:
        with evaluating(module), torch.no_grad():
            found: object = module(x)
    except Exception as error:  # a user's code may raise anything
        raise raised(what, error) from error
    if isinstance(found, Tensor) and found.dim() > 1 and len(found) == len(x):
        return tuple(found.shape[1:])
    made = list(found.shape) if isinstance(found, Tensor) else type(found).__name__
    raise UsageError(
        f"{what} makes {made}, but the parts of a network exchange tensors [examples, units, …]: {fewer(option, 1)}."
    )


def leaves(module: nn.Module, name: str = "") -> Iterator[tuple[str, nn.Module]]:
    """The layers of a sequence, which may have sequences in it, with their names; one that stands twice comes twice."""
    if isinstance(module, nn.Sequential) and type(module).forward is nn.Sequential.forward and not hooked(module):
        for key, child in zip(module._modules, module, strict=True):
            yield from leaves(child, f"{name}.{key}" if name else key)
    elif name:
        yield name, module


def check_own(cells: Sequence[Cell], option: str) -> None:
    """Refuse tensors that several layers have, or that have hooks: parts train copies, each its own."""
    owners = dict[int, str]()
    for cell in cells:
        if any(map(hooked_weights, cell.module.modules())):
            raise UsageError(
                f"weights of layer {cell.name}, {type(cell.module).__name__}, have hooks, which the parts of a network "
                f"would not call: {fewer(option, 1)}."
            )
        for tensor in (*cell.module.parameters(), *cell.module.buffers()):
            if (other := owners.setdefault(id(tensor), cell.name)) != cell.name:
                raise UsageError(
                    f"layer {cell.name}, {type(cell.module).__name__}, has the weights of layer {other}, and parts of "
                    f"a network share none: give it weights of its own, or {fewer(option, 1)}."
                )


def fewer(option: str, ranks: int) -> str:
    """The remedy for more than so many `ranks`."""
    return f"use {flag(option)} {ranks} or less" if ranks > 1 else f"use {flag(option)} 1"


def learns(cell: Cell) -> bool:
    """Whether it has weights that are trained."""
    return any(parameter.requires_grad for parameter in cell.module.parameters())


def work_of(cell: Cell) -> int:
    """What it is to compute `cell`, in comparison with others."""
    weights = sum(p.numel() for p in cell.module.parameters())
    places = 1
    if isinstance(cell.module, nn.Conv2d):
        places = cell.above[1] * cell.above[2]
    return weights * places
