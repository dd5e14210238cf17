"""The papers' model-parallel scaling benchmarks: the command, its output, and the tables built from it."""

from pathlib import Path

import pytest
import shared_networks

from anabranch.cli.main import main
from anabranch.experiments.cell import Cell, finalize_cell
from anabranch.experiments.model_parallelism import ScalingBenchmark
from anabranch.experiments.papers import coates2013
from anabranch.experiments.papers.dean2012 import model_parallelism as dean2012

SMALL = ScalingBenchmark(
    "a network",
    "small",
    "mlp:64-64-10",
    ("--cluster", "ethernet-1g"),
    (1, 2, 16),
    "machine",
    paper={16: 3.0},
    paper_remarks={2: "hardly faster"},
)


def test_speed_up_table_is_built_from_output_of_split_command(tmp_path: Path) -> None:
    cell = SMALL.cell
    assert main([*cell.arguments, "--out", str(tmp_path / cell.name / "run")]) == 0
    outcome = finalize_cell(cell, tmp_path, 0, "", 1.0)
    seconds = [row["seconds"] for row in outcome.rows]
    assert len(set(seconds)) == 3
    entries = SMALL.entries({cell.name: outcome})
    assert [entry.label for entry in entries] == ["2 machines", "16 machines"]
    assert [entry.ours for entry in entries] == [(seconds[0] / each,) for each in seconds[1:]]


def test_table_rows_and_curves_show_simulated_and_published_speed_ups() -> None:
    outcomes = {"small": shared_networks.outcome_of(SMALL.cell)}
    two, sixteen = SMALL.entries(outcomes)
    assert (two.paper, two.ours, two.note) == (None, (2.0,), "simulated; paper: hardly faster")
    assert (sixteen.paper, sixteen.note) == (3.0, "simulated")
    assert sixteen.mean == pytest.approx(16 / 1.5)
    paper, ours = SMALL.lines(outcomes)
    assert (paper.x, paper.y, paper.reference) == ((16,), (3.0,), True)
    assert (ours.x, ours.y[:2], ours.reference) == ((1, 2, 16), (1, 2), False)


@pytest.mark.parametrize(
    ("cell", "weights"),
    [
        (dean2012.SPEECH.cell, 42e6),
        (dean2012.IMAGE_MODEL.cell, 1.7e9),
        (dean2012.SMALL_IMAGE_MODEL.cell, 0.13e9),
        (coates2013.LARGEST.cell, 11e9),
        (coates2013.SMALLER[0].cell, 2.8e9),
        (coates2013.SMALLER[1].cell, 0.7e9),
        (coates2013.ON_GPUS, 1.7e9),
        (coates2013.ON_MACHINES, 1.7e9),
    ],
    ids=lambda one: one.name if isinstance(one, Cell) else "",
)
def test_benchmark_networks_have_stated_parameter_count_and_partition_evenly(cell: Cell, weights: float) -> None:
    total, shares = shared_networks.weights_of(cell)
    assert total == pytest.approx(weights, rel=0.04)
    counts = [int(count) for count in shared_networks.options_of(cell).ranks.split(",")]
    for count, share in zip(counts, shares, strict=True):
        assert 1 <= share * count < 1.1, count
