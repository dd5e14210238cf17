"""Result rows of a simulated sweep."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from test_cost_wrappers import make_context

from anabranch.comm.costs import Account
from anabranch.simulation.rows import find_seconds_to_target, make_timing_row, make_training_row
from anabranch.simulation.sweep import FINISHED

ACCOUNTS = [Account(10.0, 6.0, 1.0, 3.0, 100.0), Account(9.0, 4.0, 2.0, 3.0, 300.0)]
TASKS = [
    {"task": "layer 1 (4-6)", "epochs": 3, "virtual_seconds": 6.0, "error": 0.5},
    {"task": "fine-tuning", "epochs": 1, "virtual_seconds": 2.0, "error": 0.1},
]


def test_result_row_reports_time_breakdown_as_fractions_of_total_worker_time() -> None:
    row = make_timing_row(make_context(2), ACCOUNTS, TASKS, FINISHED)
    assert (row["workers"], row["nodes"], row["oversubscribed"]) == (2, 1, False)
    assert row["virtual_seconds"] == 10.0  # the slowest worker's clock
    assert row["seconds_per_epoch"] == 2.0
    assert [row[kind] for kind in ("computing", "waiting", "communicating")] == pytest.approx([10 / 19, 3 / 19, 6 / 19])
    assert row["bytes_per_worker"] == 200.0
    assert row["tasks"][1] == {"task": "fine-tuning", "epochs": 1, "virtual_seconds": 2.0}


def test_server_ranks_are_excluded_from_worker_statistics() -> None:
    server = Account(10.0, 0.5, 9.0, 0.5, 900.0)
    row = make_timing_row(replace(make_context(2), servers=1), [server, *ACCOUNTS], TASKS, FINISHED)
    without_server = make_timing_row(make_context(2), ACCOUNTS, TASKS, FINISHED)
    assert row.pop("bytes_per_server") == 900.0
    assert row == without_server
    assert "bytes_per_server" not in without_server


def test_aborted_run_has_no_time_per_epoch() -> None:
    row = make_timing_row(make_context(2), ACCOUNTS, TASKS, "rank 1 was lost at 9 s")
    assert row["seconds_per_epoch"] is None
    assert row["outcome"] == "rank 1 was lost at 9 s"


def test_empty_run_reports_zero_time_and_no_time_breakdown() -> None:
    row = make_timing_row(make_context(1), [Account()], [], FINISHED)
    assert [row[key] for key in ("computing", "seconds_per_epoch", "virtual_seconds")] == [None, None, 0.0]


def test_more_workers_than_cores_are_marked_oversubscribed() -> None:
    row = make_timing_row(make_context(9), [Account()] * 9, [], FINISHED)
    assert row["oversubscribed"] is True


def test_result_row_copies_errors_and_epoch_counts_from_the_training_summary() -> None:
    summary = {"test_error": 0.02, "tasks": TASKS, "seconds": 4.5, "weights_sha256": "ab", "strategy": "averaging"}
    summary["measured_on"] = "validation"
    assert make_training_row(summary) == {
        "test_error": 0.02,
        "measured_on": "validation",
        "layer_errors": [0.5],
        "epochs": [3, 1],
        "seconds": 4.5,
        "weights_sha256": "ab",
    }


@pytest.mark.parametrize(("target", "seconds"), [(0.5, 2.0), (0.3, 2.0), (0.2, 5.0), (0.05, None)])
def test_time_to_target_is_the_time_of_the_first_epoch_that_reaches_the_target_error(
    tmp_path: Path, target: float, seconds: float | None
) -> None:
    lines = [
        {"kind": "step", "loss": 0.0},
        {"kind": "epoch", "virtual_clock": 1.0},  # a pretraining epoch has no test error
        {"kind": "epoch", "virtual_clock": 2.0, "test_error": 0.3},
        {"kind": "epoch", "virtual_clock": 4.0, "test_error": 0.4},
        {"kind": "epoch", "virtual_clock": 5.0, "test_error": 0.1},
    ]
    record = tmp_path / "steps.jsonl"
    record.write_text("".join(json.dumps(line) + "\n" for line in lines))
    assert find_seconds_to_target(record, target) == seconds
