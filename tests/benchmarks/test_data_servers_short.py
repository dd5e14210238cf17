"""Smoke test of the benchmark of data servers, which replaces a method of the training loop's shard."""

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parent.parent.parent / "benchmarks" / "speed" / "data_servers.py"

pytestmark = pytest.mark.benchmark


def test_data_servers_benchmark_times_an_epoch_of_each_case():
    small = ["--data", "digits", "--model", "mlp:64-20-10", "--epochs", "1", "--rounds", "1"]
    done = subprocess.run([sys.executable, str(SCRIPT), *small], capture_output=True, text=True, check=False)
    # The exit code depends on measured times.
    rows = [line.split(" | ") for line in done.stdout.splitlines() if line.endswith("% |")]
    assert [row[0] for row in rows] == ["| none", "| on the worker", "| on a data server"], done.stdout + done.stderr
    assert all(float(row[2]) > 0 for row in rows)
