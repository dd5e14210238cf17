"""Speed-ups of a sweep, and the terminal table that shows them."""

import math
from collections.abc import Sequence
from typing import Any

import pytest

from anabranch.simulation.sweep import (
    BASELINE,
    OVERSUBSCRIBED,
    add_speed_ups,
    describe_nodes,
    fit_scaling_exponent,
    make_sweep_captions,
    summarize_sweep,
)
from anabranch.simulation.sweep_tables import format_sweep_tables
from anabranch.utils.formatting import format_duration, format_three_digits, format_throughput

TRAINED = {"weights_sha256": "", "layer_errors": [], "epochs": [3], "seconds": 1.0}


@pytest.fixture(autouse=True)
def _80_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


def make_row(workers: int, seconds: float | None, /, **changes: Any) -> dict[str, Any]:
    row = {
        "workers": workers,
        "nodes": 1,
        "seconds_per_epoch": seconds,
        "bytes_per_worker": 1.5e6,
        "computing": 0.5,
        "waiting": 0.25,
        "communicating": 0.25,
        "test_error": None,
        "seconds_to_target": None,
        "oversubscribed": False,
        "outcome": "finished",
        "virtual_seconds": 100.0,
    }
    return row | changes


def render_table(rows: Sequence[dict[str, Any]], target: float | None = None) -> list[str]:
    return format_sweep_tables(rows, "title [of a table]", target)


def collapse_spaces(line: str) -> str:
    return " ".join(line.split())


def test_speed_up_is_relative_to_one_worker() -> None:
    rows = add_speed_ups([make_row(4, 3.0), make_row(1, 6.0)])
    assert [(row["speed_up"], row["efficiency"]) for row in rows] == [(2.0, 0.5), (1.0, 1.0)]
    assert make_sweep_captions(rows) == ["speed-up relative to 1 worker"]


def test_speed_up_baseline_falls_back_to_the_finished_run_with_fewest_workers() -> None:
    rows = add_speed_ups([make_row(4, None, outcome="rank 3 was lost at 12.3 s"), make_row(8, 6.0), make_row(32, 2.0)])
    assert [row["speed_up"] for row in rows] == [None, 1.0, 3.0]
    assert [row["efficiency"] for row in rows] == [None] * 3  # efficiency needs the time of one worker
    assert make_sweep_captions(rows) == [
        "speed-up relative to 8 workers; add 1 to --workers to get the efficiency",
        "4 workers: rank 3 was lost at 12.3 s",
    ]


@pytest.mark.parametrize("seconds", [None, 0.0])
def test_speed_up_is_none_for_missing_or_zero_times(seconds: float | None) -> None:
    rows = add_speed_ups([make_row(1, seconds), make_row(2, seconds)])
    assert [(row["speed_up"], row["efficiency"]) for row in rows] == [(None, None)] * 2
    assert make_sweep_captions(rows) == []


def test_add_speed_ups_does_not_modify_its_input() -> None:
    row = make_row(1, 6.0)
    assert add_speed_ups([row])[0] is not row
    assert "speed_up" not in row


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.0, "0 ns"),
        (2.5e-9, "2.50 ns"),
        (1e-6, "1.00 µs"),
        (0.0456, "45.6 ms"),
        (0.9996, "1.00 s"),
        (447.4, "447 s"),
        (9999.0, "9999 s"),
        (36000.0, "10.0 h"),
    ],
)
def test_format_duration_picks_a_suitable_unit(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


@pytest.mark.parametrize(
    ("value", "text"),
    [(0.0, "0"), (1e-4, "<0.001"), (0.25, "0.250"), (1.0, "1.00"), (9.996, "10.0"), (99.96, "100"), (12345.6, "12346")],
)
def test_format_three_digits_rounds_to_three_significant_digits(value: float, text: str) -> None:
    assert format_three_digits(value) == text


def test_table_with_all_columns_fits_80_characters() -> None:
    wide = {
        "test_error": 0.9012,
        "bytes_per_worker": 1.23456e11,
        "oversubscribed": True,
        "computing": 1.0,
        "nodes": 1024,
        **TRAINED,
    }
    full_width = {"waiting": 1.0, "communicating": 1.0, "seconds_to_target": 9999.0}
    table = render_table(
        add_speed_ups([make_row(1, 9999.0, **wide, **full_width), make_row(16384, 0.61, **wide, **full_width)]),
        target=0.1,
    )
    assert max(map(len, table)) <= 80
    assert "…" not in "".join(table)
    assert collapse_spaces(table[2]) == "workers nodes time speed-up efficiency worker compute wait comm."
    assert collapse_spaces(table[5]) == "16384* 1024 610 ms 16392 100.0% 123456 100.0% 100.0% 100.0%"
    assert "16384 90.12% 9999 s 3 1.0" in map(collapse_spaces, table)


def test_table_shows_dashes_for_missing_values() -> None:
    rows = add_speed_ups(
        [make_row(1, 6.0), make_row(4, 3.0), make_row(8, None, computing=None, outcome="rank 3 was lost at 12.3 s")]
    )
    table = render_table(rows)
    assert table[0].strip() == "title [of a table]"
    assert "target" not in table[2]
    assert "error" not in table[2]
    assert collapse_spaces(table[5]) == "4 1 3.00 s 2.00 50.0% 1.50 50.0% 25.0% 25.0%"
    assert collapse_spaces(table[6]) == "8 1 - - - 1.50 - 25.0% 25.0%"
    assert [line.strip() for line in table[8:]] == [
        "speed-up relative to 1 worker",
        "8 workers: rank 3 was lost at 12.3 s",
    ]


def test_table_adds_test_error_and_target_columns_when_available() -> None:
    rows = [make_row(1, 6.0, test_error=0.0123, **TRAINED), make_row(2, 3.0, oversubscribed=True, **TRAINED)]
    table = render_table(add_speed_ups(rows), target=0.02)
    assert table[5].split()[0] == "2*"
    assert [line.split()[:3] for line in table[10:12]] == [["1", "1.23%", "-"], ["2", "-", "-"]]
    notes = table[13:]
    assert notes[1:] == ["time to target: time to reach 2.00% test error (-: not reached)", OVERSUBSCRIBED]


def test_summary_names_ordinary_training_if_every_distributed_run_is_slower() -> None:
    rows = add_speed_ups([make_row(workers, time, **{BASELINE: 4.0}) for workers, time in ((8, 8.0), (16, 5.0))])
    assert summarize_sweep(rows) == [
        "Ordinary training on 1 worker is fastest: 4.00 s per epoch.",
        "The best distributed run has 16 workers: 5.00 s per epoch, a speed-up of 0.800.",
    ]


@pytest.mark.parametrize(("last", "is_fitted"), [(2.0, True), (5.0, False)])
def test_power_law_is_not_fitted_to_times_that_fall_and_rise(last: float, is_fitted: bool) -> None:
    captions = make_sweep_captions([make_row(1, 6.0), make_row(2, 3.0), make_row(4, last)])
    assert any("power-law" in line for line in captions) == is_fitted


def test_cluster_caption_states_the_range_of_node_counts_in_a_sweep() -> None:
    rows = [make_row(1, 6.0, nodes=1), make_row(4, 3.0, nodes=1), make_row(8, 3.0, nodes=2)]
    assert describe_nodes(rows[:2], "lab") == "1 node of lab"
    assert describe_nodes(rows, "lab") == "1 to 2 nodes of lab"
    assert describe_nodes(rows[2:], "lab") == "2 nodes of lab"
    assert describe_nodes([{"workers": 1}], "lab") == "lab"  # rows of earlier versions have no node count


def test_fitting_the_scaling_exponent_needs_at_least_three_epoch_times() -> None:
    rows = [{"workers": n, "seconds_per_epoch": 12.0 * n**-0.86} for n in (1, 2, 4, 8)]
    exponent = fit_scaling_exponent(rows)
    assert exponent is not None
    assert math.isclose(exponent, -0.86)
    assert fit_scaling_exponent(rows[:2]) is None
    assert fit_scaling_exponent([*rows[:2], rows[2] | {"seconds_per_epoch": None}]) is None


@pytest.mark.parametrize(("rate", "text"), [(0.372, "0.37"), (1.44, "1.4"), (9.96, "10"), (12345.6, "12,346")])
def test_low_throughput_is_not_rounded_to_zero(rate: float, text: str) -> None:
    assert format_throughput(rate) == text
