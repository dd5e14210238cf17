"""Consistency checks for the transformer benchmark with --quick, independent of machine speed."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

SCRIPT = Path(__file__).parent.parent.parent / "benchmarks" / "strategies" / "transformer.py"

pytestmark = [pytest.mark.benchmark, pytest.mark.usefixtures("warm_python")]


def run(*options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(SCRIPT), "--quick", "--threads", "1", *options]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def rows(out: Path, name: str, *options: str) -> list[dict[str, Any]]:
    """Run the benchmark, check that it succeeds and prints its table, and return the rows."""
    done = run("--epochs", "2", "--out", str(out), *options)
    assert done.returncode == 0, done.stdout + done.stderr
    assert (out / f"{name}.md").read_text().strip() in done.stdout
    results: list[dict[str, Any]] = json.loads((out / f"{name}.json").read_text())["rows"]
    return results


def test_model_averaging_sends_fewer_bytes_and_finishes_sooner_than_allreduce(tmp_path: Path) -> None:
    results = rows(tmp_path, "transformer", "--strategies", "allreduce,averaging,downpour")
    allreduce, averaging, downpour = results
    assert [row["name"] for row in results] == ["allreduce", "averaging", "downpour"]
    for row in results:
        ends = [epoch["virtual_seconds"] for epoch in row["epochs"]]
        assert len(ends) == 2
        assert 0 < ends[0] < ends[1] == row["virtual_seconds"]
        assert 0 < row["to_target"] <= row["virtual_seconds"]
        assert 0 < row["bits"] < 8
    assert averaging["sent_mb"] < allreduce["sent_mb"] / 10  # synchronizes every 16 steps
    assert averaging["virtual_seconds"] < allreduce["virtual_seconds"]
    assert downpour["sent_mb"] > averaging["sent_mb"]


def test_tune_option_reports_a_result_for_each_learning_rate(tmp_path: Path) -> None:
    (row,) = rows(tmp_path, "transformer-rates", "--strategies", "allreduce", "--tune")
    assert all(0 < row[f"{factor}"] < 8 for factor in (0.5, 1.0, 2.0))
    assert len({row[f"{factor}"] for factor in (0.5, 1.0, 2.0)}) == 3


@pytest.mark.parametrize(
    ("options", "expected"), [(["--strategies", "gossip"], "'gossip'"), (["--epochs", "1"], "--epochs at least 2")]
)
def test_invalid_options_exit_with_usage_error(options: list[str], expected: str) -> None:
    done = run(*options)
    assert done.returncode == 2
    assert expected in done.stderr
