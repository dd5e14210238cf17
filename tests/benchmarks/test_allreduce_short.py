"""Smoke test of the allreduce benchmark on one machine."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parent.parent.parent / "benchmarks" / "strategies" / "allreduce.py"

pytestmark = pytest.mark.benchmark


def test_allreduce_benchmark_measures_both_allreduces_on_both_backends(tmp_path: Path) -> None:
    command = [sys.executable, str(SCRIPT), "--megabytes", "0.2", "--rounds", "1", "--out", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    rows = json.loads((tmp_path / "allreduce.json").read_text())["rows"]
    expected = [(backend, name) for backend in ("MPI", "Gloo") for name in ("rank order", "library")]
    assert [(row["backend"], row["name"]) for row in rows] == expected
