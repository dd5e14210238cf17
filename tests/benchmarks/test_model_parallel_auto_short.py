"""Smoke test of the `--model-parallel auto` benchmark. It uses virtual time, so results are reproducible."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent.parent

pytestmark = [pytest.mark.benchmark, pytest.mark.usefixtures("warm_python")]


def test_automatically_chosen_parallelism_plan_is_within_ten_percent_of_the_fastest(tmp_path: Path) -> None:
    command = [
        sys.executable,
        str(ROOT / "benchmarks" / "predictions" / "model_parallel_auto.py"),
        "--out",
        str(tmp_path),
        "--processes",
        "6",
    ]
    command += ["--networks", "mlp:64-30-10,mlp:64-1000-1000-10", "--clusters", "laptop,ethernet-1g"]
    done = subprocess.run([*command, "--tasks-per-node", "4"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    rows = json.loads((tmp_path / "model_parallel_auto.json").read_text())["rows"]
    assert len(rows) == 4
    for row in rows:
        assert 1 <= row["ratio"] < 1.1, row
        assert row["chosen"] in row["ways"]
