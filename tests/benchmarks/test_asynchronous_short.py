"""Consistency checks for the asynchronous benchmarks on digits, independent of machine speed."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parent.parent.parent
TRAIN = ["--strategy", "downpour", "--data", "digits", "--model", "mlp", "--epochs", "40", "--learning-rate", "0.1"]

# No test here may use `warm_python`. It lasts for the whole file, and its ranks are not the children of the command.
pytestmark = pytest.mark.benchmark


def run(name: str, out: Path, *options: str) -> tuple[dict[str, Any], str]:
    """Run a benchmark, assert that it succeeds, and return its JSON report and stdout."""
    file = out / f"{name}.json"
    command = [sys.executable, str(ROOT / "benchmarks" / "strategies" / f"{name}.py"), "--out", str(file), *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    content: dict[str, Any] = json.loads(file.read_text())
    return content, done.stdout


def kill_one(out: Path, *options: str) -> tuple[dict[str, Any], str]:
    """Kill one of two workers, and return the result row and stdout."""
    common = ["--times", "1", "--workers", "2", "--limit", "120", "--folder", str(out / "runs"), *options]
    content, printed = run("kill_workers", out, *common, "--", *TRAIN)
    (row,) = content["rows"]
    assert row["complaints"] == []
    assert 0 < row["epoch"] < 36
    assert "1 of 1 pass" in printed
    return row, printed


def test_downpour_and_load_balancing_keep_throughput_with_a_simulated_straggler(tmp_path: Path) -> None:
    # With the small default batch of the digits, most of a step is a fixed cost that balancing cannot move.
    options = ["--backends", "simulated", "--data", "digits", "--batch-size", "100", "--epochs", "8"]
    options += ["--model", "mlp:64-100-100-100-10"]
    content, printed = run("stragglers", tmp_path, *options)
    window, served, synchronous, balanced, portions = content["rows"]
    assert [window["server"], served["server"], synchronous["server"]] == ["window", "ranks:1", "synchronous"]
    for row in (window, served):
        assert row["strategy"] == "downpour"
        assert row["of_ideal"] > 0.75
        assert row["one_slow"] < row["all_fast"]
        assert row["one_slow"] > synchronous["one_slow"]
    assert synchronous["one_slow"] < synchronous["all_fast"] / 2
    assert min(balanced["of_ideal"], portions["of_ideal"]) > 2 * synchronous["of_ideal"]
    assert synchronous["of_slowest"] == pytest.approx(4 * synchronous["one_slow"] / synchronous["all_fast"])
    assert synchronous["of_ideal"] == pytest.approx(synchronous["of_slowest"] / 3.25)
    assert content["least_of_ideal"] == min(window["of_ideal"], served["of_ideal"])
    assert f"at least {content['least_of_ideal']:.3f} of the ideal" in printed


def test_run_with_dedicated_parameter_server_survives_a_killed_worker(tmp_path: Path) -> None:
    row, _ = kill_one(tmp_path)
    assert row["victim"] in (1, 2)  # Rank 0 is the server.
    assert row["dead_workers"] == [row["victim"] - 1]
    assert row["code"] == 0
    assert row["computed"] == row["applied"] + row["lost"]
    assert row["recorded"] == row["applied"] > 0
    assert 0 <= row["error"] < 0.5


def test_killing_a_worker_aborts_a_one_sided_mpi_run_with_a_single_error_message(tmp_path: Path) -> None:
    row, printed = kill_one(tmp_path, "--server", "window")
    assert row["victim"] in (0, 1)
    assert row["code"] != 0
    (message,) = row["sentences"]
    assert f"message: {message}" in printed
    assert row["error"] is None
