"""What a stage of a network that is cut asks of one rank, in comparison with others and in FLOP."""

import math
from typing import NamedTuple

from torch import nn

from anabranch.models.parallel.cells import Cell
from anabranch.models.parallel.layout import EXAMPLES
from anabranch.models.parallel.plan import SplitPlan, Stage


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
