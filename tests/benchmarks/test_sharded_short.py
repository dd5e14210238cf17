"""Smoke test of the benchmark of time and memory on a sharded model."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parent.parent.parent / "benchmarks" / "speed" / "sharded.py"

pytestmark = pytest.mark.benchmark


def test_diloco_needs_about_three_shards_more_than_fsdp_alone(tmp_path: Path) -> None:
    command = [sys.executable, str(SCRIPT), "--short", "--out", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    content = json.loads((tmp_path / "sharded.json").read_text())
    assert [len(rounds) for rounds in content["time"][0]["rounds"]] == [5, 5]
    one, two = content["memory"]
    assert two["diloco"] < one["diloco"]
    assert all(2.5 < row["extra_shards"] <= 3.5 for row in (one, two))
