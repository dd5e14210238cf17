"""Runs and comparisons can resume after their dataset has moved, but not with a different dataset."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from cli_helpers import assert_same_result, error_message_of, summary, train, write_data

from anabranch.cli.main import main

Captured = pytest.CaptureFixture[str]


@pytest.fixture
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory with a dataset and two runs on it: `whole` has finished and `stopped` has not."""
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    write_data(tmp_path / "data", "mine.npz")
    assert train("data/mine.npz", Path("runs/whole")) == 0
    shutil.copytree("runs/whole", "runs/stopped")
    for name in ("summary.json", "model.safetensors"):
        (tmp_path / "runs" / "stopped" / name).unlink()
    return tmp_path


@pytest.mark.slow
def test_resume_accepts_moved_dataset_and_rejects_different_one(workspace: Path, capsys: Captured) -> None:
    Path("data").rename("elsewhere")
    expected = "The run's data are no longer at data/mine.npz. Pass their new location with --data PATH."
    for command in (["train", "--resume", "runs/stopped"], ["evaluate", "runs/whole"]):
        assert error_message_of(capsys, 2, *command) == expected
    write_data(workspace, "others.npz", x=np.zeros((60, 16), np.float32))
    message = error_message_of(capsys, 1, "train", "--resume", "runs/stopped", "--data", "others.npz")
    assert message.startswith(
        "The dataset others.npz has changed since the run in runs/stopped started (different values)"
    )
    assert main(["train", "--resume", "runs/stopped", "--data", "elsewhere/mine.npz"]) == 0
    assert_same_result(Path("runs/whole"), Path("runs/stopped"))


def test_evaluate_recognizes_moved_training_dataset_by_content(workspace: Path, capsys: Captured) -> None:
    Path("data").rename("elsewhere")
    capsys.readouterr()
    assert main(["evaluate", "runs/whole", "--data", "elsewhere/mine.npz"]) == 0
    stdout = capsys.readouterr().out
    assert "elsewhere/mine.npz, test set: 12 examples" in stdout
    assert f"error {100 * summary(workspace / 'runs' / 'whole')['test_error']:.2f}%" in stdout


@pytest.mark.parametrize("location", ["data/mine.npz", "runs/mine.npz", "runs/whole/mine.npz"])
def test_evaluate_finds_dataset_near_the_run_directory(
    workspace: Path, location: str, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("data/mine.npz").rename(location)
    (workspace / "else").mkdir()
    monkeypatch.chdir(workspace / "else")
    capsys.readouterr()
    assert main(["evaluate", "../runs/whole"]) == 0
    captured = capsys.readouterr()
    assert "mine.npz, test set: 12 examples" in captured.out
    assert "data/mine.npz does not exist. Reading the data for ../runs/whole from" in captured.err


@pytest.mark.processes
def test_compare_resumes_with_moved_dataset_and_rejects_different_one(workspace: Path, capsys: Captured) -> None:
    argv = ["compare", "--strategies", "averaging", "--workers", "2", "--epochs", "1", "--budget", "1", "--seeds", "2"]
    argv += ["--model", "mlp", "--out", "study", "--jobs", "1", "--data"]
    assert main([*argv, "data/mine.npz"]) == 0
    shutil.rmtree("study/cells/averaging-seed-1")
    write_data(workspace, "others.npz", x=np.zeros((60, 16), np.float32))
    Path("data").rename("elsewhere")
    message = error_message_of(capsys, 1, *argv, "others.npz")
    assert "others.npz has changed since the run in study/cells/" in message
    assert main([*argv, "elsewhere/mine.npz"]) == 0
    assert Path("study/cells/averaging-seed-1/result.json").exists()
    assert main([*argv, "elsewhere/mine.npz"]) == 0
