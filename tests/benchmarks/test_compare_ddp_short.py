"""Smoke tests of the DistributedDataParallel benchmark on a small subset of MNIST."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

SCRIPT = Path(__file__).parent.parent.parent / "benchmarks" / "speed" / "compare_ddp.py"
NAMES = ["allreduce, MPI", "allreduce, Gloo", "DDP, Gloo", "DDP, Anabranch MPI backend", "no communication"]

pytestmark = [pytest.mark.benchmark, pytest.mark.usefixtures("warm_python")]


def run(*options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, str(SCRIPT), *options], capture_output=True, text=True, check=False)


def test_ddp_and_anabranch_reach_similar_losses_in_the_benchmark(tmp_path: Path) -> None:
    done = run("--rounds", "2", "--seconds", "0.01", "--examples", "400", "--out", str(tmp_path))
    assert done.returncode == 0, done.stdout + done.stderr
    assert (tmp_path / "compare_ddp.md").read_text().strip() in done.stdout
    content: dict[str, Any] = json.loads((tmp_path / "compare_ddp.json").read_text())
    rows = content["rows"]
    assert [(row["network"], row["name"]) for row in rows] == [(net, name) for net in ("mlp", "cnn") for name in NAMES]
    for row in rows:
        assert row["failure"] is None
        assert len(row["rounds"]) == 2
        assert row["samples_per_second"] > 0
        limit = {"DDP, Gloo": "of_ddp", "no communication": "of_alone"}.get(row["name"])
        assert limit is None or row[limit] == 1
    for network in ("mlp", "cnn"):
        mpi, gloo, ddp, *_ = (row["loss"] for row in rows if row["network"] == network)
        assert mpi == gloo
        assert ddp == pytest.approx(mpi, rel=0.3)  # same optimizer and data, in a different order


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--networks", "mlp,rnn"], "--networks value rnn"),
        (["--examples", "100"], "--examples must"),
        (["--rounds", "0"], "must be positive"),
    ],
)
def test_invalid_options_exit_with_usage_error(options: list[str], expected: str) -> None:
    done = run(*options)
    assert done.returncode == 2
    assert expected in done.stderr
