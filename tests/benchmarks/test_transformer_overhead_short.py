"""Smoke test of the benchmark of time and memory on a transformer, with a small model."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parent.parent.parent / "benchmarks" / "transformer_overhead.py"

pytestmark = pytest.mark.benchmark


def run(*options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, str(SCRIPT), *options], capture_output=True, text=True, check=False)


# Each candidate starts two new Pythons, because a forked one would share memory with its parent.
def test_every_candidate_reports_time_and_memory_and_spread_trains_like_ddp(tmp_path: Path) -> None:
    done = run("--rounds=2", "--steps=2", "--every=4", "--width=256", "--layers=2", "--out", str(tmp_path))
    assert done.returncode == 0, done.stdout + done.stderr
    rows = {row["name"]: row for row in json.loads((tmp_path / "transformer_overhead.json").read_text())["rows"]}
    assert len(rows) == 11
    for row in rows.values():
        assert len(row["rounds"]) == 2
        assert row["of_baseline"] > 0
        assert 2 < row["peak"] <= row["peak_rss"]
    assert rows["plain"]["peak"] > 4  # weights, gradients and AdamW's two moments
    assert rows["spread"]["loss"] == pytest.approx(rows["ddp"]["loss"], rel=1e-4)
    assert rows["bf16"]["loss"] == pytest.approx(rows["ddp-bf16"]["loss"], rel=1e-2)


def test_unknown_candidate_exits_with_usage_error() -> None:
    done = run("--candidates", "ddp,fsdp")
    assert done.returncode == 2
    assert "--candidates value fsdp" in done.stderr
