"""A run that is interrupted and resumed is bitwise identical to an uninterrupted one."""

import json
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from cli_helpers import (
    SIZES,
    assert_same_result,
    checkpoints,
    error_message_of,
    interrupting_training,
    read_step_log,
    resume,
    summary,
    train,
    write_data,
)
from safetensors.torch import load_file
from time_limits import scale_timeout

from anabranch.training.run_directory import RunDirectory

RUNS = {
    "single": [],
    "every 7": ["--every", "7"],
    "simulated": ["--workers", "3"],
    "simulated every 7": ["--workers", "3", "--every", "7"],
    "allreduce": ["--strategy", "allreduce"],
    "simulated allreduce": ["--workers", "3", "--strategy", "allreduce"],
    "persistent": ["--workers", "3", "--persistent"],
    "drawn": ["--workers", "3", "--draw", "reconstruction,outputs"],
    "denoising": ["--workers", "3", "--pretraining", "denoising"],
    "adam": ["--workers", "3", "--optimizer", "adam", "--finetune-optimizer", "adam", "--learning-rate", "0.01"],
    "schedules": ["--optimizer", "adagrad", "--schedule", "linear", "--finetune-schedule", "cosine"],
    "mlp": ["--model", "mlp:16-8-3", "--workers", "3", "--epochs", "6"],
    "finetuning on one": ["--workers", "3", "--finetune-workers", "one"],
    "convergence": ["--stop", "convergence", "--tolerance", "0.1", "--epochs", "9", "--workers", "2"],
    "finetuning to convergence": ["--finetune-stop", "convergence", "--finetune-tolerance", "0.2", "--workers", "3"],
    "dropout": ["--finetune-dropout", "0.3", "--workers", "2"],
    "split": ["--model-parallel", "2", "--workers", "2", "--persistent"],
    "admm": ["--strategy", "admm", "--model", "mlp:16-8-6-3", "--epochs", "6"],
    "bfloat16": ["--dtype", "bf16-mixed"],
    "gaussian": ["--units", "gaussian", "--scale", "standard", "--learning-rate", "0.001", "--workers", "2"],
}
Captured = pytest.CaptureFixture[str]
pytestmark = pytest.mark.usefixtures("warm_python")


@pytest.mark.core
@pytest.mark.parametrize("name", RUNS)
def test_repeatedly_interrupted_run_matches_uninterrupted_run(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The interruptions alternate between the middle of an epoch and right after a checkpoint."""
    data = write_data(tmp_path)
    assert train(data, tmp_path / "whole", *RUNS[name]) == 0
    interruptions, code = 0, 130
    while code == 130:
        assert interruptions < 30, "no progress from one resumption to the next"
        with interrupting_training(monkeypatch, **({"steps": 7} if interruptions % 2 else {"saves": 1})):
            often = ["--checkpoint-seconds", "0"]
            started = (tmp_path / "broken").exists()
            code = (
                resume(tmp_path / "broken", *often)
                if started
                else train(data, tmp_path / "broken", *RUNS[name], *often)
            )
        interruptions += code == 130
    assert code == 0
    assert interruptions >= 3
    assert_same_result(tmp_path / "whole", tmp_path / "broken")
    assert summary(tmp_path / "whole")["earlier_seconds"] == 0
    broken = summary(tmp_path / "broken")
    assert 0 < broken["earlier_seconds"] <= broken["seconds"] + 1e-5  # The last attempt may have nothing left to train.


def test_resume_before_first_checkpoint_matches_uninterrupted_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = write_data(tmp_path)
    assert train(data, tmp_path / "whole") == 0
    with interrupting_training(monkeypatch, steps=4):
        assert train(data, tmp_path / "broken") == 130
    assert checkpoints(tmp_path / "broken") == []
    assert resume(tmp_path / "broken") == 0
    assert_same_result(tmp_path / "whole", tmp_path / "broken")


def test_resume_after_final_checkpoint_writes_missing_summary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = write_data(tmp_path)
    assert train(data, tmp_path / "whole", "--every", "7", "--workers", "3") == 0
    with interrupting_training(monkeypatch, saves=3):
        assert train(data, tmp_path / "broken", "--every", "7", "--workers", "3") == 130
    assert not (tmp_path / "broken" / "summary.json").exists()
    assert resume(tmp_path / "broken") == 0
    assert_same_result(tmp_path / "whole", tmp_path / "broken")


def test_resume_uses_previous_checkpoint_when_newest_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = write_data(tmp_path)
    assert train(data, tmp_path / "whole") == 0
    with interrupting_training(monkeypatch, saves=5):
        assert train(data, tmp_path / "broken", "--checkpoint-seconds", "0") == 130
    newest = checkpoints(tmp_path / "broken")[-1]
    for file in newest.iterdir():
        file.unlink()
    newest.rmdir()
    assert resume(tmp_path / "broken") == 0
    assert_same_result(tmp_path / "whole", tmp_path / "broken")


def test_resuming_finished_run_prints_summary_and_changes_no_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert train(write_data(tmp_path), tmp_path / "run") == 0
    first = capsys.readouterr().out.splitlines()
    before = {path: path.read_bytes() for path in (tmp_path / "run").rglob("*") if path.is_file()}
    assert resume(tmp_path / "run") == 0
    assert capsys.readouterr().out.splitlines() == [*first[:3], *first[-7:]]
    assert {path: path.read_bytes() for path in (tmp_path / "run").rglob("*") if path.is_file()} == before


def test_resume_accepts_original_options_and_different_backend(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = write_data(tmp_path)
    assert train(data, tmp_path / "whole", "--model", "dbn") == 0
    with interrupting_training(monkeypatch, saves=1):
        assert train(data, tmp_path / "broken", "--model", "dbn") == 130
    assert (
        train(
            data, tmp_path / "broken", "--model", "dbn", "--backend", "simulated", "--resume", str(tmp_path / "broken")
        )
        == 0
    )
    assert_same_result(tmp_path / "whole", tmp_path / "broken")


def test_resume_is_rejected_while_another_process_locks_run_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with interrupting_training(monkeypatch, saves=1):
        assert train(write_data(tmp_path), tmp_path / "run") == 130
    with RunDirectory(tmp_path / "run").lock():
        assert error_message_of(capsys, 2, "train", "--resume", str(tmp_path / "run")) == (
            f"Another process is training in {tmp_path}/run. Wait for it to finish, or stop it before resuming."
        )
    assert resume(tmp_path / "run") == 0


def test_zero_checkpoint_interval_saves_after_every_epoch(tmp_path: Path) -> None:
    assert train(write_data(tmp_path), tmp_path / "run", "--checkpoint-seconds", "0") == 0
    assert [path.name for path in checkpoints(tmp_path / "run")] == ["000008", "000009"]


def test_checkpoint_is_saved_at_end_of_every_training_phase(tmp_path: Path) -> None:
    assert train(write_data(tmp_path), tmp_path / "run") == 0
    assert [path.name for path in checkpoints(tmp_path / "run")] == ["000002", "000003"]


LONG = ["--model", "dbn:16-8", "--epochs", "40", "--finetune-epochs", "1", *SIZES, "--batch-size", "2"]


def _start(data: str, out: Path) -> subprocess.Popen[str]:
    command = [
        sys.executable,
        "-m",
        "anabranch",
        "train",
        "--data",
        data,
        *LONG,
        "--checkpoint-seconds",
        "0",
        "--out",
        str(out),
    ]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def _await_checkpoint(out: Path, seconds: float = 60) -> None:
    end = time.monotonic() + scale_timeout(seconds)
    while not checkpoints(out):
        assert time.monotonic() < end, "no checkpoint was written"
        time.sleep(0.01)


@pytest.fixture(scope="module")
def reference_run(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, Path]:
    """Return a dataset and a finished run that trains long enough for a signal to interrupt it."""
    folder = tmp_path_factory.mktemp("unbroken")
    data = write_data(folder)
    assert train(data, folder / "run", *LONG, "--checkpoint-seconds", "0") == 0
    return data, folder / "run"


def test_resume_is_rejected_until_modified_dataset_is_restored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    data, out = write_data(tmp_path), tmp_path / "run"
    with interrupting_training(monkeypatch, saves=1):
        assert train(data, out) == 130
    write_data(tmp_path, x=1 - np.load(data)["x"])
    message = error_message_of(capsys, 1, "train", "--resume", str(out))
    assert message.startswith(f"The dataset {data} has changed since the run in {out} started (different values)")
    write_data(tmp_path)
    assert resume(out) == 0
    assert train(data, tmp_path / "whole") == 0
    assert_same_result(tmp_path / "whole", out)


def test_sigint_saves_checkpoint_and_prints_resume_command(reference_run: tuple[str, Path], tmp_path: Path) -> None:
    data, whole = reference_run
    out = tmp_path / "it's here"
    process = _start(data, out)
    _await_checkpoint(out)
    process.send_signal(signal.SIGINT)
    stderr = process.communicate(timeout=scale_timeout(60))[1]
    assert process.returncode == 130, stderr
    assert "anabranch: Stopped by a signal in layer 1 (16-8) after epoch" in stderr
    assert stderr.rstrip().endswith(f"Resume with: anabranch train --resume '{tmp_path}/it'\"'\"'s here'")
    state = json.loads((checkpoints(out)[-1] / "state.json").read_text())
    assert state["progress"]["running"]["epochs"] < 40
    assert resume(out) == 0
    assert_same_result(whole, out)


def test_resume_after_sigkill_at_random_time_matches_uninterrupted_run(
    reference_run: tuple[str, Path], tmp_path: Path
) -> None:
    data, whole = reference_run
    rng = random.Random(os.getpid())  # The result must not depend on the time of the kill.
    for number in range(3):
        out = tmp_path / str(number)
        process = _start(data, out)
        _await_checkpoint(out)
        time.sleep(rng.random() * 0.1)
        process.kill()
        process.communicate(timeout=scale_timeout(60))
        assert process.returncode == -signal.SIGKILL
        assert resume(out) == 0
        assert_same_result(whole, out)


def test_uninterrupted_run_logs_every_step(reference_run: tuple[str, Path]) -> None:
    steps = [line for line in read_step_log(reference_run[1]) if line["kind"] == "step"]
    assert len(steps) == 40 * 24 + 6
    assert summary(reference_run[1])["examples"] == 41 * 48


@pytest.mark.parametrize("model", [["--persistent"], ["--model", "mlp:16-8-6-3"]])
def test_resume_can_change_model_parallel_size(
    model: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    """The weights match only up to rounding, because sharding changes the order of summation."""
    data, often = write_data(tmp_path), ["--checkpoint-seconds", "0"]
    options = [*model, "--workers", "2", "--strategy", "allreduce"]
    assert train(data, tmp_path / "whole", *options) == 0
    folder, sizes = tmp_path / "broken", iter(["1", "2", "1", *["2"] * 20])
    with interrupting_training(monkeypatch, saves=1):
        assert train(data, folder, *options, "--model-parallel", "2", *often) == 130
    code = 130
    while code == 130:
        with interrupting_training(monkeypatch, saves=1):
            code = resume(folder, "--model-parallel", next(sizes), *often)
    assert code == 0
    stdout = capsys.readouterr().out
    assert all(f"2 workers{suffix}, simulated backend" in stdout for suffix in (" of 2 ranks", ""))
    whole, broken = (load_file(path / "model.safetensors") for path in (tmp_path / "whole", folder))
    for name, tensor in whole.items():
        torch.testing.assert_close(broken[name], tensor, atol=1e-5, rtol=1e-3)
