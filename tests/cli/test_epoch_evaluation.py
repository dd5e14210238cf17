"""`--test-each-epoch` evaluates the model that the run would return at that epoch, not one worker's replica."""

import json
from pathlib import Path
from typing import Any

import pytest

from anabranch.cli.main import main

STRATEGIES = [
    ["averaging", "--every", "16"],
    ["averaging"],
    ["post-local", "--local-after", "1"],
    ["bmuf", "--every", "16", "--outer-momentum", "0.5"],
    ["diloco", "--every", "50"],
    ["easgd-sync", "--every", "7"],
    ["allreduce"],
]
TRAINING_OPTIONS = ["--model", "mlp:64-16-10", "--epochs", "3", "--learning-rate", "0.05"]


def train_and_read_log(out: Path, *options: str) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Train, and return the summary and the epoch entries of the step log."""
    assert main(["train", *TRAINING_OPTIONS, *options, "--out", str(out)]) == 0
    lines = [json.loads(line) for line in (out / "steps.jsonl").read_text().splitlines()]
    return json.loads((out / "summary.json").read_text()), [line for line in lines if line["kind"] == "epoch"]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES, ids=" ".join)
def test_logged_epoch_error_equals_final_error_of_training_stopped_there(strategy: list[str], tmp_path: Path) -> None:
    """bmuf and diloco are not compared, because they take an extra outer optimizer step when training ends."""
    options = ["--workers", "3", "--strategy", *strategy, "--test-each-epoch"]
    summary, epochs = train_and_read_log(tmp_path / "long", *options)
    assert len(epochs) == 3
    if strategy[0] not in ("bmuf", "diloco"):
        assert epochs[-1]["test_error"] == summary["test_error"]
        shorter, _ = train_and_read_log(tmp_path / "short", *options, "--epochs", "2")
        assert epochs[1]["test_error"] == shorter["test_error"]
    baseline, baseline_epochs = train_and_read_log(tmp_path / "baseline", *options[:-1])
    assert baseline["weights_sha256"] == summary["weights_sha256"]
    assert "test_error" not in baseline_epochs[0]


@pytest.mark.slow
def test_per_epoch_evaluation_adds_no_simulated_time_or_traffic(tmp_path: Path) -> None:
    clocks = []
    for evaluation in (["--test-each-epoch"], []):
        out = tmp_path / f"sweep{len(evaluation)}"
        simulate = ["simulate", "--workers", "3", "--cluster", "ethernet-1g", "--tasks-per-node", "1"]
        options = [*simulate, "--strategy", "averaging", "--every", "16", *evaluation, "--out", str(out)]
        assert main([*options, *TRAINING_OPTIONS]) == 0
        (row,) = json.loads((out / "sweep.json").read_text())
        clocks.append((row["virtual_seconds"], row["bytes_per_worker"]))
    assert clocks[0] == clocks[1]


@pytest.mark.usefixtures("warm_python")
@pytest.mark.skipif(not Path("/dev/shm").is_dir(), reason="Open MPI shares memory in /dev/shm here")
def test_per_epoch_test_error_is_same_on_mpi_and_simulated_backend(tmp_path: Path) -> None:
    options = ["--workers", "2", "--strategy", "averaging", "--every", "16", "--test-each-epoch", "--backend"]
    simulated, simulated_epochs = train_and_read_log(tmp_path / "simulated", *options, "simulated")
    mpi, mpi_epochs = train_and_read_log(tmp_path / "mpi", *options, "mpi")
    assert simulated["weights_sha256"] == mpi["weights_sha256"]
    assert [line["test_error"] for line in simulated_epochs] == [line["test_error"] for line in mpi_epochs]
