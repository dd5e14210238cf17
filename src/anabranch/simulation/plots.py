"""Plots of a simulation: the charts of a sweep, a timeline of the ranks, and the partition of a network.

Each `draw_*` function takes a path without a suffix, writes a PNG and an SVG file, and returns both paths. The output
is bitwise reproducible. Importing this module does not import matplotlib.
"""

from __future__ import annotations

import math
import textwrap
from collections.abc import Sequence
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch import nn

from anabranch.comm.costs import KINDS, Span
from anabranch.models.parallel.layout import ROWS, is_image_shape
from anabranch.models.parallel.plan import PlannedLayer, SplitPlan
from anabranch.simulation import charts
from anabranch.simulation.sweep import OVERSUBSCRIBED, Row, get_evaluation_split, make_sweep_captions
from anabranch.utils.formatting import choose_time_unit, format_duration
from anabranch.utils.plotting import BLUE, VERMILLION, YELLOW, draw_chart, save_figure, styled_figure, wrap_text

if TYPE_CHECKING:
    from matplotlib.axes import Axes

ACTIVITY_COLORS = {"computing": BLUE, "waiting": YELLOW, "communicating": VERMILLION}  # distinct in grayscale too
MAX_NOTES = 5
MAX_HISTOGRAMS = 6
MAX_TIMELINE_RANKS = 32
MAX_TIMELINE_BARS = 3000
MAX_LABELED_RANKS = 16  # With more ranks, a shard is too narrow for its label.
PARTITION_TITLE_WIDTH = 90  # characters
DARK_FRACTION = 0.55  # Labels are white on this dark fraction of the color scale.


def draw_sweep(rows: Sequence[Row], title: str, path: Path) -> list[Path]:
    """Plot the results of runs with different worker counts in one figure, and save it to `path`.

    It shows time per epoch, speed-up, efficiency, time breakdown, error and staleness.

    `rows` must come from `add_speed_ups` and must not be empty.
    """
    rows = sorted(rows, key=lambda row: int(row["workers"]))
    top = [charts.epoch_time_chart(rows), charts.speed_up_chart(rows), charts.efficiency_chart(rows)]
    shares, error = charts.time_shares_chart(rows), charts.error_chart(rows, get_evaluation_split(rows))
    grid = [top, [shares, shares, error if error.values else shares]]
    histograms = list(charts.staleness_histograms(rows).items())[-MAX_HISTOGRAMS:]
    if staleness := charts.staleness_chart(dict(histograms)):
        grid.append([staleness] * 3)
    with styled_figure(11.0, 9.2 if staleness else 6.6) as figure:
        figure.suptitle(wrap_text(title))
        mosaic: list[Any] = [[chart.name for chart in line] for line in grid]
        axes = figure.subplot_mosaic(mosaic)
        for name, chart in {chart.name: chart for line in grid for chart in line}.items():
            draw_chart(axes[name], chart, ACTIVITY_COLORS)
        figure.supxlabel("\n".join(map(wrap_text, _sweep_notes(rows))), fontsize="small", x=0.01, ha="left")
        return save_figure(figure, path)


def _sweep_notes(rows: Sequence[Row]) -> list[str]:
    notes = [
        line.replace("*", "hollow markers:", 1) if line == OVERSUBSCRIBED else line
        for line in make_sweep_captions(rows)
    ]
    omitted = len(notes) - MAX_NOTES
    return notes if omitted <= 0 else [*notes[:MAX_NOTES], f"and {omitted} more that did not finish"]


def draw_timeline(spans: Sequence[Span], size: int, title: str, path: Path, cut: float = math.inf) -> list[Path]:
    """Draw a Gantt chart of the activities of `size` simulated ranks over time.

    A large run is truncated to its first ranks and activities, as the title notes.

    `cut` is the time in seconds after which spans were not recorded, as in `Ledger.cut`.
    """
    from matplotlib.patches import Patch

    merged = merge_spans([span for span in spans if span.rank < MAX_TIMELINE_RANKS])
    bars, until = truncate_spans(merged, MAX_TIMELINE_BARS, cut)
    ranks = min(size, MAX_TIMELINE_RANKS)
    unit, scale = choose_time_unit(until)
    with styled_figure(11.0, 1.9 + 0.26 * ranks) as figure:
        axes = figure.add_subplot()
        for kind in KINDS:
            for rank in range(ranks):
                rank_bars = [bar for bar in bars if (bar.rank, bar.kind) == (rank, kind)]
                ranges = [(scale * bar.begin, scale * (bar.end - bar.begin)) for bar in rank_bars]
                axes.broken_barh(ranges, (rank - 0.4, 0.8), color=ACTIVITY_COLORS[kind], linewidth=0)
        axes.set_title("\n".join([wrap_text(title), *describe_truncation(spans, size, until, cut)]))
        axes.set_xlim(0.0, scale * until or 1.0)
        axes.set_xlabel(f"virtual time ({unit})")
        axes.set_ylim(ranks - 0.4, -0.6)
        axes.set_yticks(range(ranks))
        axes.set_ylabel("rank")
        axes.xaxis.set_major_formatter(lambda value, _: f"{value:,g}")
        patches = [Patch(color=ACTIVITY_COLORS[kind], label=kind) for kind in KINDS]
        figure.legend(handles=patches, loc="outside lower center", ncols=len(KINDS))
        return save_figure(figure, path)


def merge_spans(spans: Sequence[Span]) -> list[Span]:
    """Sort the time intervals of a timeline by start, and merge adjacent ones with the same rank and activity."""
    last_index: dict[int, int] = {}  # by rank
    merged: list[Span] = []
    for span in sorted(spans, key=attrgetter("begin", "rank")):
        index = last_index.get(span.rank)
        if index is not None and merged[index].kind == span.kind and merged[index].end == span.begin:
            merged[index] = merged[index]._replace(end=span.end)
        else:
            last_index[span.rank] = len(merged)
            merged.append(span)
    return merged


def truncate_spans(spans: Sequence[Span], limit: int, cut: float = math.inf) -> tuple[list[Span], float]:
    """Shorten a timeline to at most `limit` intervals so that it can be plotted.

    `spans` must be sorted. Return the remaining intervals and the cutoff time.

    The cutoff is no later than the time `cut`.
    """
    until = spans[limit].begin if len(spans) > limit else max((span.end for span in spans), default=0.0)
    until = min(until, cut)
    return [span._replace(end=min(span.end, until)) for span in spans if span.begin < until], until


def describe_truncation(spans: Sequence[Span], size: int, until: float, cut: float = math.inf) -> list[str]:
    """Return a subtitle that says which ranks and times a truncated timeline plot shows.

    The result is a list of one line, or an empty list if the timeline is complete.
    """
    ranks = [f"ranks 0 to {MAX_TIMELINE_RANKS - 1} of {size}"] if size > MAX_TIMELINE_RANKS else []
    end = min(cut, max((span.end for span in spans), default=0.0))
    total = f"more than {format_duration(end)}" if cut < math.inf else format_duration(end)
    time = [f"the first {format_duration(until)} of {total}"] if until < end or cut < math.inf else []
    return [", ".join(ranks + time)] if ranks or time else []


def draw_partition(plan: SplitPlan, title: str, path: Path) -> list[Path]:
    """Draw a diagram of how the layers of a model-parallel network are sharded across ranks.

    The first layer is at the bottom.

    Layers without weights are shown only if they are partitioned. A dotted line between two stages marks where the
    ranks exchange their outputs.
    """
    from matplotlib.patches import Patch

    layers = [(index, cell) for index, stage in enumerate(plan.stages) for cell in stage.layers if _is_drawn(cell)]
    with styled_figure(8.0, 1.3 + 0.42 * len(layers)) as figure:
        axes = figure.add_subplot()
        for row, (stage, cell) in enumerate(layers):
            _draw_layer(axes, row, cell, plan.ranks)
            if row and layers[row - 1][0] != stage:
                axes.axhline(row - 0.5, color="#555555", linewidth=1.0, linestyle=":")
        figure.suptitle(textwrap.fill(title, PARTITION_TITLE_WIDTH), fontsize="medium")
        axes.set_xlim(0.0, 1.0)
        axes.set_ylim(-0.5, len(layers) - 0.5)
        axes.set_xticks([])
        axes.set_yticks(range(len(layers)), [_layer_label(cell) for _, cell in layers])
        axes.tick_params(length=0)
        axes.spines[:].set_visible(False)
        axes.set_ylabel("layer")
        axes.set_xlabel("shard of the layer's outputs on each rank (dotted lines: ranks exchange outputs)")
        if plan.ranks > MAX_LABELED_RANKS:
            ends = [Patch(color=_rank_color(rank, plan.ranks), label=f"rank {rank}") for rank in (0, plan.ranks - 1)]
            figure.legend(handles=ends, loc="outside lower center", ncols=2)
        return save_figure(figure, path)


def _is_drawn(cell: PlannedLayer) -> bool:
    return cell.sharding is not None or any(True for _ in cell.module.parameters())


def _draw_layer(axes: Axes, row: int, cell: PlannedLayer, ranks: int) -> None:
    total = max(stop for _, stop in cell.intervals)
    for rank, (start, stop) in enumerate(cell.intervals):
        if start == stop:
            continue
        left, width = start / total, (stop - start) / total
        axes.barh(row, width, 0.72, left, color=_rank_color(rank, ranks), edgecolor="white", linewidth=1.0)
        if ranks <= MAX_LABELED_RANKS:
            text_color = "white" if rank / ranks < DARK_FRACTION else "black"
            axes.text(left + width / 2, row, str(rank), color=text_color, ha="center", va="center")


def _rank_color(rank: int, ranks: int) -> tuple[float, float, float, float]:
    from matplotlib import colormaps

    return colormaps["viridis"](0.1 + 0.85 * rank / ranks)


def _layer_label(cell: PlannedLayer) -> str:
    kind = "fully connected" if isinstance(cell.module, nn.Linear) else type(cell.module).__name__
    if cell.sharding is None:
        partition = "split by examples" if cell.shared else "not split"
    else:
        partition = (
            "split by rows"
            if is_image_shape(cell.output_shape) and cell.sharding.cut_axis == ROWS
            else "split by units"
        )
    return f"{kind} {' x '.join(map(str, cell.output_shape))}, {partition}"
