"""A drawing of a network that is cut: its layers, and which part of each a rank has.

Where the ranks exchange what they have, between two stages, there is a dotted line.
"""

import textwrap

from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch
from torch import nn

from anabranch.models.parallel.layout import ROWS, is_picture
from anabranch.models.parallel.plan import Cell, SplitPlan
from anabranch.simulation.drawing import new_figure

LETTERS = 90  # of a title that have room in a line
MOST_NAMED = 16  # ranks whose parts have room for a number
_DARK = 0.55  # of a colour scale from dark to light: up to there letters are white


def draw(plan: SplitPlan, title: str) -> Figure:
    """The layers with weights of their own, or that are computed in parts, the lowest at the bottom."""
    layers = [(number, cell) for number, stage in enumerate(plan.stages) for cell in stage.cells if _is_shown(cell)]
    figure = new_figure(8.0, 1.3 + 0.42 * len(layers))
    axes = figure.add_subplot()
    for place, (stage, cell) in enumerate(layers):
        _draw_layer(axes, place, cell, plan.ranks)
        if place and layers[place - 1][0] != stage:
            axes.axhline(place - 0.5, color="#555555", linewidth=1.0, linestyle=":")
    figure.suptitle(textwrap.fill(title, LETTERS), fontsize="medium")
    axes.set_xlim(0.0, 1.0)
    axes.set_ylim(-0.5, len(layers) - 0.5)
    axes.set_xticks([])
    axes.set_yticks(range(len(layers)), [f"{_name(cell)}, {_cut(cell)}" for _, cell in layers])
    axes.tick_params(length=0)
    axes.spines[:].set_visible(False)
    axes.set_ylabel("layer")
    axes.set_xlabel("each rank's part of a layer's outputs; at dotted lines they are exchanged")
    if plan.ranks > MOST_NAMED:
        ends = [Patch(color=_colour(rank, plan.ranks), label=f"rank {rank}") for rank in (0, plan.ranks - 1)]
        figure.legend(handles=ends, loc="outside lower center", ncols=2)
    return figure


def _draw_layer(axes: Axes, place: int, cell: Cell, ranks: int) -> None:
    whole = max(stop for _, stop in cell.intervals)
    for rank, (start, stop) in enumerate(cell.intervals):
        if start == stop:
            continue
        left, width = start / whole, (stop - start) / whole
        axes.barh(place, width, 0.72, left, color=_colour(rank, ranks), edgecolor="white", linewidth=1.0)
        if ranks <= MOST_NAMED:
            letters = "white" if rank / ranks < _DARK else "black"
            axes.text(left + width / 2, place, str(rank), color=letters, ha="center", va="center")


def _is_shown(cell: Cell) -> bool:
    return cell.way is not None or any(True for _ in cell.module.parameters())


def _colour(rank: int, ranks: int) -> tuple[float, float, float, float]:
    return colormaps["viridis"](0.1 + 0.85 * rank / ranks)


def _name(cell: Cell) -> str:
    shape = " x ".join(map(str, cell.above))
    kind = type(cell.module).__name__
    return f"{'fully connected' if isinstance(cell.module, nn.Linear) else kind} {shape}"


def _cut(cell: Cell) -> str:
    """By what."""
    if cell.way is None:
        return "by examples" if cell.shared else "whole"
    return "by rows" if is_picture(cell.above) and cell.way.cut_axis == ROWS else "by units"
