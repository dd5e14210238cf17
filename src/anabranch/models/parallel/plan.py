"""Who computes what of a network: its layers in stages, between which the ranks exchange what they have.

units      Each rank computes some units of every layer, and asks for all of those below. Of pictures it computes some
           rows, and only those at the cuts are exchanged.
layers     Each has layers of its own, one rank after another.
examples   Each takes some examples through the convolutions; fully connected layers are cut by units (Krizhevsky 2014).
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Literal, NamedTuple, get_args

import torch
from torch import Tensor, nn

from anabranch.errors import UsageError, flag
from anabranch.models.modes import evaluating, hooked, hooked_weights
from anabranch.models.parallel.layers import ON_EACH_VALUE, Divisible, by_rows, by_units
from anabranch.models.parallel.layout import EXAMPLES, UNITS, Interval, Layout, Shape, evenly, given_to, is_picture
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


Cut = Literal["units", "layers", "examples"]
CUTS: tuple[Cut, ...] = get_args(Cut)
_RESHAPING = (nn.Flatten, nn.Unflatten)


@dataclass(frozen=True, eq=False)
class Stage:
    """Layers that a rank computes without asking others for anything.

    Attributes:
        wanted: of the inputs.
        held: of the outputs.
        cells: the layers.
    """

    wanted: Layout
    held: Layout
    cells: tuple[Cell, ...]


@dataclass(frozen=True, eq=False)
class SplitPlan:
    """A network as it is cut.

    Attributes:
        ranks: of each replica.
        cut: by what.
        inputs: the shape of an example.
        data: layers before the first stage, which every rank applies to all examples.
        stages: in their order.
    """

    ranks: int
    cut: Cut
    inputs: Shape
    data: tuple[Cell, ...]
    stages: tuple[Stage, ...]

    @property
    def cells(self) -> list[Cell]:
        """All layers, in the network's order."""
        found = [*self.data, *(cell for stage in self.stages for cell in stage.cells)]
        return sorted(found, key=lambda cell: cell.number)

    @property
    def outputs(self) -> Layout:
        """Of the network, as they are held."""
        return self.stages[-1].held

    @property
    def lookers(self) -> list[bool]:
        """Which ranks see all outputs, and so the loss: those that compute some."""
        return [start < stop for start, stop in self.outputs.intervals]


def plan(
    network: nn.Module, inputs: Shape, ranks: int, cut: Cut = "units", step: int = 1, *, alike: bool = False
) -> SplitPlan:
    """How `network` is cut among so many ranks.

    Args:
        network: a sequence of layers; it may be an outline.
        inputs: the shape of an example.
        ranks: of each replica.
        cut: by what.
        step: units that are not parted.
        alike: whether layers count alike where ranks have some of their own, whatever their work.
    """
    option = "parts" if alike else "split"
    cells = list(cells_of(network, inputs, option))
    if not any(map(learns, cells)):
        raise UsageError("the network has no layers with weights to train, so that there is nothing to share out.")
    check_own(cells, option)
    owners = _owners(cells, ranks, option, alike=alike) if cut == "layers" else []
    data, stages, waiting = list[Cell](), list[Stage](), list[Cell]()
    below = inputs
    for cell in cells:
        if isinstance(cell.module, _RESHAPING) and not hooked(cell.module):
            (waiting if stages else data).append(cell)
        elif type(cell.module) in ON_EACH_VALUE and not hooked(cell.module):
            if stages:  # before what only reshapes, as well as behind it
                last = stages[-1]
                cell = replace(cell, intervals=last.cells[-1].intervals)
                stages[-1] = replace(last, cells=(*last.cells, cell))
            else:
                data.append(cell)
        else:
            stages = _joined(stages, _stage(cell, below, ranks, cut, owners, step), waiting)
            waiting = []
        below = cell.above
    if waiting:
        stages = _joined(stages, _of_one(waiting, stages[-1].held.shape, ranks, owners[-1] if owners else 0), [])
    found = SplitPlan(ranks, cut, inputs, tuple(data), tuple(stages))
    if idle := sum(
        not any(cell.is_of(rank) and learns(cell) for cell in found.cells[len(data) :]) for rank in range(ranks)
    ):
        raise UsageError(
            f"the network has too few units for {ranks} ranks, of which {idle} would have nothing to train: "
            f"{fewer('split', ranks - idle)}."
        )
    return found


def _stage(cell: Cell, below: Shape, ranks: int, cut: Cut, owners: Sequence[int], step: int) -> Stage:
    """One of `cell` alone, whose inputs have the shape `below`."""
    if owners:
        return _of_one([cell], below, ranks, owners[cell.number])
    if any(map(hooked, cell.module.modules())):
        raise UsageError(
            f"layer {cell.name}, {type(cell.module).__name__}, has hooks, which would see a part of it: use "
            f"{flag('cut')} layers, which leaves layers whole."
        )
    if cut == "examples" and is_picture(below) and is_picture(cell.above):
        _check_apart(cell)
        shares = tuple((rank, rank + 1) for rank in range(ranks))
        cell = replace(cell, intervals=shares, shared=True)
        return Stage(Layout(below, EXAMPLES, shares), Layout(cell.above, EXAMPLES, shares), (cell,))
    way = by_rows(cell.module, below)
    if way is None or (cell.above[1] < ranks and work_of(cell)):
        way = by_units(cell.module, below) or way
    if way is None:
        raise UsageError(
            f"layer {cell.name}, {type(cell.module).__name__}, cannot be computed in parts: use {flag('cut')} layers, "
            "which leaves layers whole, or give it the methods of anabranch.models.parallel.layers.Divisible."
        )
    axis = way.cut_axis
    held = Layout(cell.above, axis, evenly(cell.above[axis - 1], ranks, step if axis == UNITS else 1))
    needs = [way.needs(*interval) if interval[0] < interval[1] else (0, 0) for interval in held.intervals]
    if None in needs:
        wanted = _whole(below, [start < stop for start, stop in held.intervals])
    else:
        wanted = Layout(below, axis, tuple(one or (0, 0) for one in needs))
    pieces = way.pieces(*held.intervals[0])
    shared = any(name not in pieces for name, _ in cell.module.named_parameters())
    if shared and not all(start < stop for start, stop in held.intervals):
        places = cell.above[axis - 1]
        raise UsageError(
            f"layer {cell.name} has {places} places for {ranks} ranks: {fewer('split', places)}, or {flag('cut')} "
            "layers."
        )
    return Stage(wanted, held, (replace(cell, way=way, intervals=held.intervals, shared=shared),))


def _of_one(cells: Sequence[Cell], below: Shape, ranks: int, owner: int) -> Stage:
    """A stage that one rank computes alone."""
    mine = [rank == owner for rank in range(ranks)]
    own = tuple(replace(cell, intervals=given_to(1, mine)) for cell in cells)
    return Stage(_whole(below, mine), _whole(own[-1].above, mine), own)


def _joined(stages: list[Stage], made: Stage, waiting: Sequence[Cell]) -> list[Stage]:
    """`stages` with `made` behind them, and with the cells between, which only reshape.

    Where each rank has what it wants already, `made` goes into the last stage.
    """
    if waiting:
        before = stages[-1].held.shape
        if wanted := _reshaped(made.wanted, before):
            reshaping = tuple(replace(cell, intervals=made.cells[0].intervals) for cell in waiting)
            made = replace(made, wanted=wanted, cells=(*reshaping, *made.cells))
        else:
            stages = _joined(stages, _of_one(waiting, before, len(made.held.intervals), 0), [])
    if stages and made.wanted == stages[-1].held:
        *before_last, last = stages
        return [*before_last, replace(last, held=made.held, cells=(*last.cells, *made.cells))]
    return [*stages, made]


def _reshaped(wanted: Layout, shape: Shape) -> Layout | None:
    """The same values where an example has another `shape`; None where they are no interval of it."""
    if wanted.axis == EXAMPLES:
        return replace(wanted, shape=shape)
    everything = 0, wanted.shape[wanted.axis - 1]
    if all(interval in ((0, 0), everything) for interval in wanted.intervals):
        return _whole(shape, [interval == everything for interval in wanted.intervals])
    return None


def _whole(shape: Shape, has: Sequence[bool]) -> Layout:
    return Layout(shape, UNITS, given_to(shape[0], has))


def _check_apart(cell: Cell) -> None:
    """Refuse what looks at all examples of a minibatch."""
    if isinstance(cell.module, nn.modules.batchnorm._BatchNorm):
        raise UsageError(
            f"layer {cell.name}, {type(cell.module).__name__}, needs all examples at once: use {flag('cut')} layers."
        )


def _owners(cells: Sequence[Cell], ranks: int, option: str, *, alike: bool) -> list[int]:
    """Who computes each layer: neighbours the same rank, so that the one with the most has as little as can be."""
    trained = [cell.number for cell in cells if learns(cell)]
    if len(trained) < ranks:
        otherwise = "" if option == "parts" else f", or {flag('cut')} units"
        kind = "weights" if len(trained) == sum(work_of(cell) > 0 for cell in cells) else "trained weights"
        raise UsageError(
            f"the network has {len(trained)} layers with {kind} for {ranks} ranks: "
            f"{fewer(option, len(trained))}{otherwise}."
        )
    works = [min(work_of(cell), 1) if alike else work_of(cell) for cell in cells]
    before = [0, *accumulate(works)]
    sums = [0, *(before[number] for number in trained[1:]), before[-1]]  # each has what follows it, too
    best: dict[int, tuple[int, tuple[int, ...]]] = {0: (0, ())}  # by layers so far: the most of one rank, and the cuts
    for rank in range(ranks):
        ends = range(rank + 1, len(trained) - (ranks - rank - 1) + 1)
        best = {
            end: min(
                (max(most, sums[end] - sums[start]), (*cuts, end))
                for start, (most, cuts) in best.items()
                if start < end
            )
            for end in ends
        }
    cuts = best[len(trained)][1]
    owners, first = [], 0
    for rank, (_, end) in enumerate(pairwise((0, *cuts))):
        last = trained[end] if end < len(trained) else len(works)
        owners += [rank] * (last - first)
        first = last
    return owners


class Work(NamedTuple):
    """For one example of the replica's minibatch, which may be shared out.

    Attributes:
        ahead: FLOP of the products on the way up.
        back: on the way back, where each layer has two for one; but nothing goes on below the lowest.
        units: whose activity is computed.
    """

    ahead: float
    back: float
    units: float


def work(plan: SplitPlan, rank: int) -> list[Work]:
    """Of each stage those parts that `rank` computes."""
    lowest = next(cell for cell in plan.stages[0].cells if _names(cell, rank) or not cell.is_of(rank))
    return [_of_stage(stage, rank, lowest) for stage in plan.stages]


def _of_stage(stage: Stage, rank: int, lowest: Cell) -> Work:
    parts = [(cell, *_of(cell, stage, rank)) for cell in stage.cells if cell.is_of(rank)]
    return Work(
        sum(flop for _, flop, _ in parts),
        sum(flop if cell is lowest else 2 * flop for cell, flop, _ in parts),
        sum(units for _, _, units in parts),
    )


def parameters(plan: SplitPlan, rank: int) -> int:
    """How many `rank` has."""
    return sum(_size(cell, name, rank) for stage in plan.stages for cell in stage.cells for name in _names(cell, rank))


def _of(cell: Cell, stage: Stage, rank: int) -> tuple[float, float]:
    """FLOP on the way up, and units."""
    weights = sum(_size(cell, name, rank) for name in _names(cell, rank) if name.endswith("weight"))
    places, shape = 1, list(cell.above)
    start, stop = cell.intervals[rank]
    share = (stop - start) / len(cell.intervals) if stage.held.axis == EXAMPLES else 1.0
    if cell.way is not None:
        shape[cell.way.cut_axis - 1] = stop - start
    if isinstance(cell.module, nn.Conv2d):
        places = math.prod(shape[1:])
    return 2 * weights * places * share, math.prod(shape) * share


def _names(cell: Cell, rank: int) -> list[str]:
    return [name for name, _ in cell.module.named_parameters()] if cell.is_of(rank) else []


def _size(cell: Cell, name: str, rank: int) -> int:
    whole = cell.module.get_parameter(name)
    cut = cell.way.pieces(*cell.intervals[rank]) if cell.way else {}
    if name not in cut:
        return whole.numel()
    axis, start, stop = cut[name]
    return whole.numel() // whole.shape[axis] * (stop - start)
