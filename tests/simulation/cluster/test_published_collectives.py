"""The collective model against published times, and the reading of their hardware columns."""

import csv
import runpy
from pathlib import Path
from statistics import median
from typing import Any

import pytest

BENCHMARKS = Path(__file__).parents[3] / "benchmarks"
PUBLISHED = BENCHMARKS / "published" / "scaling" / "collectives.csv"
HELD_OUT = BENCHMARKS / "published" / "held_out_collectives.csv"
ROW = {"nodes": "2", "ranks_per_node": "4", "bytes": "1e9", "network_gbit_per_node": "200"}


@pytest.fixture(scope="module")
def script() -> dict[str, Any]:
    return runpy.run_path(str(BENCHMARKS / "predictions" / "published_hardware.py"))


@pytest.mark.parametrize("path", [PUBLISHED, HELD_OUT], ids=["fitted", "held-out"])
def test_median_error_from_one_megabyte_is_at_most_a_fifth(script: dict[str, Any], path: Path) -> None:
    rows = [row for row in csv.DictReader(path.read_text().splitlines()) if float(row["bytes"]) >= 1e6]
    predictions = script["predict_collectives"]([{**row, "source": "", "group": "", "seconds": ""} for row in rows])
    assert median(abs(time / float(row["seconds"]) - 1) for row, time in zip(rows, predictions, strict=True)) <= 0.2


@pytest.mark.parametrize(
    "cells",
    [
        {},
        {"device": "MI250X", "library": "RCCL", "intra_node_link": "xGMI", "network": "Slingshot, 4 NICs"},
        {"device": "RTX 3090", "operation": "all_gather", "intra_node_link": "", "added_delay_ms": ""},
        {"device": "Xeon", "library": "MVAPICH2", "operation": "MPI_Reduce_scatter", "network": "Omni-Path"},
    ],
)
def test_unknown_names_and_empty_cells_get_plausible_times(script: dict[str, Any], cells: dict[str, str]) -> None:
    (seconds,) = script["predict_collectives"]([ROW | cells])
    assert 0.02 < seconds < 1


def test_rows_that_cannot_be_expressed_are_reported(script: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> None:
    rows = [ROW | {"operation": "alltoall"}, ROW | {"network_gbit_per_node": ""}, ROW | {"bytes": ""}]
    assert script["predict_collectives"](rows) == [None] * 3
    assert capsys.readouterr().err.count("cannot be expressed") == 3
