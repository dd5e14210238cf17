"""Smoke test of the benchmark of time and memory on a transformer, with a small model."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

SCRIPT = Path(__file__).parent.parent.parent / "benchmarks" / "speed" / "transformer_overhead.py"
# Each candidate starts two new Pythons, because a forked one would share memory with its parent. All of them in one
# test would come close to the time limit. The first of each group is the baseline of the others.
LOCAL = "plain", "diloco", "streaming-diloco", "ddp"
SYNCHRONOUS = "ddp", "ddp-default", "spread", "fit"
COMPRESSED = "ddp", "ddp-bf16", "bf16", "ddp-powersgd", "powersgd"

pytestmark = pytest.mark.benchmark


def run(*options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, str(SCRIPT), *options], capture_output=True, text=True, check=False)


def measure(names: tuple[str, ...], out: Path) -> dict[str, Any]:
    """Run the candidates `names`, check what all have in common, and return their rows by name."""
    sizes = ["--rounds=2", "--steps=2", "--every=4", "--width=256", "--layers=2"]
    done = run(*sizes, "--candidates", ",".join(names), "--out", str(out))
    assert done.returncode == 0, done.stdout + done.stderr
    rows = {row["name"]: row for row in json.loads((out / "transformer_overhead.json").read_text())["rows"]}
    assert tuple(rows) == names
    for row in rows.values():
        assert len(row["rounds"]) == 2
        assert 2 < row["peak"] <= row["peak_rss"]
    assert all(rows[name]["of_baseline"] > 0 for name in names[1:])
    return rows


def test_local_steps_report_time_and_memory(tmp_path: Path) -> None:
    rows = measure(LOCAL, tmp_path)
    assert rows["plain"]["of_baseline"] > 0
    assert rows["plain"]["peak"] > 4  # weights, gradients and AdamW's two moments


def test_spread_trains_like_ddp(tmp_path: Path) -> None:
    rows = measure(SYNCHRONOUS, tmp_path)
    assert rows["spread"]["loss"] == pytest.approx(rows["ddp"]["loss"], rel=1e-4)


def test_compression_trains_like_the_hook_of_ddp(tmp_path: Path) -> None:
    rows = measure(COMPRESSED, tmp_path)
    assert rows["bf16"]["loss"] == pytest.approx(rows["ddp-bf16"]["loss"], rel=1e-2)


def test_unknown_candidate_exits_with_usage_error_that_lists_the_tested_ones() -> None:
    done = run("--candidates", "ddp,fsdp")
    assert done.returncode == 2
    assert "--candidates value fsdp" in done.stderr
    assert set(done.stderr.partition("Choose from ")[2].strip(".\n").split(", ")) == {*LOCAL, *SYNCHRONOUS, *COMPRESSED}
