"""Tests that `simulate`, `compare` and `fit` agree on the baseline of a speed-up and on the placement of workers."""

import json
import warnings
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import anabranch
from anabranch.cli.main import main
from anabranch.errors import UsageError
from anabranch.simulation.calibration.procedure import add_update_rate
from anabranch.simulation.cluster import Load, Speed, load_cluster, step_seconds, update_seconds
from anabranch.simulation.sweep import BASELINE, add_speed_ups
from anabranch.utils.notices import Notice

JOB = ["--cluster", "ethernet-1g", "--model", "mlp:64-200-10", "--batch-size", "60", "--timing-only"]
OPTIONS: dict[str, Any] = {"strategy": "allreduce", "workers": 3, "max_steps": 2, "progress": False}


def simulate(out: Path, *options: str) -> list[dict[str, Any]]:
    assert main(["simulate", *JOB, *options, "--trace", "0", "--out", str(out)]) == 0
    rows: list[dict[str, Any]] = json.loads((out / "sweep.json").read_text())
    return rows


@pytest.mark.slow
def test_simulate_and_compare_report_the_same_speed_up(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    one, four = simulate(tmp_path / "both", "--epochs", "2", "--strategy", "allreduce", "--workers", "1,4")
    simulated = capsys.readouterr().out.splitlines()[-1]
    assert main(["compare", *JOB, "--epochs", "2", "--strategies", "allreduce", "--workers", "4"]) == 0
    compared = capsys.readouterr().out.splitlines()[-1]
    assert "times as fast" in simulated
    assert simulated.rpartition(", ")[2] == compared.rpartition(", ")[2]
    assert one["speed_up"] < 1, "allreduce pays for a separate update"
    assert simulate(tmp_path / "four", "--epochs", "2", "--strategy", "allreduce", "--workers", "4") == [four]


@pytest.mark.parametrize("length", [("--epochs", "2"), ("--max-steps", "30")])
def test_ordinary_training_on_one_worker_is_the_baseline(tmp_path: Path, length: tuple[str, str]) -> None:
    (row,) = simulate(tmp_path, *length, "--workers", "1")
    assert row[BASELINE] == pytest.approx(row["seconds_per_epoch"])


def test_stored_rows_without_a_baseline_keep_their_speed_ups() -> None:
    rows = add_speed_ups([{"workers": 2, "seconds_per_epoch": 6.0}, {"workers": 8, "seconds_per_epoch": 2.0}])
    assert [row["speed_up"] for row in rows] == [1, 3]


def test_fit_warns_of_an_unused_network_unless_workers_are_placed() -> None:
    with pytest.warns(Notice, match="All 3 workers fit on one node.*tasks_per_node=1"):
        together = anabranch.fit("mlp:64-500-10", "digits", cluster="ethernet-1g", **OPTIONS)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*network is not used")
        spread = anabranch.fit("mlp:64-500-10", "digits", cluster="ethernet-1g", tasks_per_node=1, **OPTIONS)
    wire = 2 * 4 * 37_510 / 117e6  # two steps, each of which sends at least the gradient
    assert together.virtual_seconds is not None
    assert spread.virtual_seconds is not None
    assert spread.virtual_seconds > together.virtual_seconds + wire


def test_speeds_of_a_matmul_backend_apply_only_to_runs_that_use_one() -> None:
    def predict(matmul: str, *compute: Speed) -> float | None:
        cluster = replace(load_cluster("laptop"), compute=compute)
        return anabranch.fit("mlp:64-10", "digits", cluster=cluster, matmul=matmul, **OPTIONS).virtual_seconds

    slow, fast = Speed(1e6), Speed(1e9)
    both = slow, replace(fast, matmul="tiled")
    assert predict("plain", *both) == predict("torch", slow) != predict("torch", *both) == predict("torch", fast)


def test_calibrated_autograd_speed_gives_updates_a_cost_without_changing_steps() -> None:
    fitted, load = Speed(1e9, "float32", "autograd"), Load("autograd", 10**6, 10**6, 0)
    speeds = fitted, add_update_rate(fitted)
    before, after = (update_seconds([speed], load, 10**6, "float32") for speed in speeds)
    assert before == 0 < after
    assert len({step_seconds([speed], load, 10, "float32", fused=False) for speed in speeds}) == 1


def test_fit_rejects_an_invalid_or_changed_placement(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="Pass cluster too"):
        anabranch.fit("mlp:64-10", "digits", tasks_per_node=1, **OPTIONS)
    options = OPTIONS | {"cluster": "ethernet-1g", "out": tmp_path, "resume": True}
    with pytest.raises(UsageError, match="positive integer, got 0"):
        anabranch.fit("mlp:64-10", "digits", tasks_per_node=0, **options)
    for _ in range(2):
        anabranch.fit("mlp:64-10", "digits", tasks_per_node=1, **options)
    with pytest.raises(UsageError, match="started with tasks_per_node=1, not 2"):
        anabranch.fit("mlp:64-10", "digits", tasks_per_node=2, **options)
