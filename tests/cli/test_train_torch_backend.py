"""Tests of `anabranch train --backend torch`: results, output and failure handling."""

import json
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from cli_helpers import TINY, assert_same_result, checkpoints, error_message_of, resume, train, write_data
from time_limits import scale_timeout
from torch_ranks import run_torch

Captured = pytest.CaptureFixture[str]
RUNS = {
    "allreduce": ["--strategy", "allreduce"],
    "averaging": ["--every", "8"],
    "diloco": ["--strategy", "diloco", "--every", "2", "--optimizer", "adamw", "--learning-rate", "0.01"],
}

pytestmark = pytest.mark.usefixtures("warm_python")


@pytest.fixture
def data(tmp_path: Path) -> str:
    return write_data(tmp_path / "data")


@pytest.mark.core
@pytest.mark.parametrize("ranks", [2, 4])
def test_torch_backend_is_bitwise_identical_to_simulated_backend(ranks: int, tmp_path: Path, data: str) -> None:
    runs = []
    for name, options in RUNS.items():
        assert train(data, tmp_path / name, "--workers", str(ranks), *options) == 0
        runs.append(["train", "--data", data, *TINY, *options, "--out", str(tmp_path / f"torch {name}")])
    (tmp_path / "runs.json").write_text(json.dumps(runs))
    done = run_torch(ranks, [str(Path(__file__).parent / "mpi_runs.py"), str(tmp_path / "runs.json")], tmp_path)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count(f"{ranks} workers, torch backend, 1 thread per process, float32") == len(RUNS)
    for name in RUNS:
        assert_same_result(tmp_path / name, tmp_path / f"torch {name}")


FAILING = """\
import os
import signal

from torch import nn


class Net(nn.Linear):
    calls = 0

    def forward(self, x):
        Net.calls += 1
        if os.environ.get("RANK") == "1" and Net.calls > 12:
            {how}
        return super().forward(x)


def net():
    return Net(16, 3)
"""


@pytest.mark.parametrize(
    ("how", "begins", "ends"),
    [
        pytest.param("raise ValueError('the root cause')", "Unexpected ValueError in ", " (rank 1)\n", id="exception"),
        pytest.param(
            "os.kill(os.getpid(), signal.SIGKILL)", "The run stopped because rank 1 failed", "/run\n", id="killed"
        ),
    ],
)
def test_failed_rank_ends_run_with_one_line_naming_the_cause(
    how: str, begins: str, ends: str, tmp_path: Path, data: str, capfd: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "failing.py").write_text(FAILING.format(how=how))
    monkeypatch.chdir(tmp_path)
    options = ["--model", "failing:net", "--epochs", "50", "--workers", "3", "--backend", "torch"]
    assert train(data, tmp_path / "run", *options) == 1
    stderr = capfd.readouterr().err
    assert stderr.startswith(f"anabranch: {begins}")
    assert stderr.endswith(ends)
    assert stderr.count("\n") == 1


@pytest.mark.core
def test_sigint_saves_checkpoint_that_resumes_on_simulated_backend(tmp_path: Path, data: str) -> None:
    options = ["--workers", "2", "--epochs", "30", "--every", "8", "--finetune-epochs", "1"]
    often, out = ["--checkpoint-seconds", "0"], tmp_path / "torch"
    command = [
        sys.executable,
        "-m",
        "anabranch",
        "train",
        "--data",
        data,
        *TINY,
        *options,
        *often,
        "--backend",
        "torch",
    ]
    process = subprocess.Popen([*command, "--out", str(out)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert train(data, tmp_path / "simulated", *options) == 0
    while not checkpoints(out) and process.poll() is None:
        time.sleep(0.01)
    process.send_signal(signal.SIGINT)
    stderr = process.communicate(timeout=scale_timeout(100))[1]
    assert process.returncode == 130, stderr
    assert stderr.count("anabranch: Stopped by a signal in layer 1 (16-8) after epoch ") == 1
    assert resume(out, "--backend", "simulated") == 0
    assert_same_result(tmp_path / "simulated", out)


def test_model_data_mismatch_is_reported_once_for_all_ranks(data: str, capfd: Captured) -> None:
    message = error_message_of(
        capfd, 2, "train", "--data", data, "--model", "dbn:64-8", "--workers", "2", "--backend", "torch"
    )
    assert message.removesuffix(" (rank 0)").endswith(" has 16 features. Use --model dbn:16-8.")


def test_hogwild_on_torch_backend_is_rejected_with_hint_to_use_mpi(data: str, capfd: Captured) -> None:
    common = ["train", "--data", data, *TINY, "--workers", "2", "--backend", "torch"]
    message = error_message_of(capfd, 1, *common, "--strategy", "hogwild")
    assert "one-sided windows. Use a dedicated server with --server ranks:1, or use --backend mpi" in message
