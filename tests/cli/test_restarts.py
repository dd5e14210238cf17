"""`anabranch train --max-restarts` resumes a run after a process fails, with a bitwise identical result."""

from pathlib import Path

import pytest
from cli_helpers import assert_same_result, error_message_of, train, write_data

from anabranch.errors import RunLost
from anabranch.training.launch import run_with_restarts

Captured = pytest.CaptureFixture[str]

KILLED_MODEL = """\
import os
import signal
from pathlib import Path

from torch import nn


class Net(nn.Linear):
    calls = 0

    def forward(self, x):
        Net.calls += 1
        second = "1" in (os.environ.get("RANK"), os.environ.get("OMPI_COMM_WORLD_RANK"))
        if second and Net.calls > 12 and not Path("dead").exists():
            Path("dead").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return super().forward(x)


def net():
    return Net(16, 3)
"""


@pytest.fixture
def data(tmp_path: Path) -> str:
    return write_data(tmp_path / "data")


@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("backend", ["mpi", "torch"])
def test_automatic_restart_after_killed_rank_matches_uninterrupted_run(
    backend: str, data: str, tmp_path: Path, capfd: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "dying.py").write_text(KILLED_MODEL)
    monkeypatch.chdir(tmp_path)
    options = ["--model", "dying:net", "--epochs", "8", "--workers", "2", "--strategy", "allreduce"]
    assert train(data, tmp_path / "unbroken", *options, "--backend", "simulated") == 0
    capfd.readouterr()
    restart_options = ["--checkpoint-seconds", "0", "--max-restarts", "1"]
    assert train(data, tmp_path / "run", *options, "--backend", backend, *restart_options) == 0
    assert (tmp_path / "dead").exists()
    captured = capfd.readouterr()
    assert "anabranch: rank 1 failed. Restart 1 of 1, from the last checkpoint.\n" in captured.err
    assert "resuming after epoch" in captured.out
    assert_same_result(tmp_path / "unbroken", tmp_path / "run")


def test_failure_is_raised_once_max_restarts_is_exhausted(capfd: Captured) -> None:
    launches = []

    def start(argv: list[str]) -> int:
        launches.append(list(argv))
        raise RunLost("rank 1", "rank 1 is lost", folder="a run" if len(launches) > 1 else None)

    with pytest.raises(RunLost, match="rank 1 is lost"):
        run_with_restarts(start, ["train", "--workers", "2"], 2)
    # The first attempt failed before it created a run directory.
    assert launches == [["train", "--workers", "2"], ["train", "--workers", "2"], ["train", "--resume", "a run"]]
    assert capfd.readouterr().err.count("Restart") == 2


def test_automatic_restart_of_a_resumed_run_keeps_its_command_line_options(tmp_path: Path, capfd: Captured) -> None:
    """The run directory stores the original backend, with which each rank would now train separately."""
    launches = []

    def start(argv: list[str]) -> int:
        launches.append(list(argv))
        if len(launches) < 3:
            raise RunLost("rank 1", "rank 1 is lost", folder=str(tmp_path))
        return 0

    argv = ["train", "--resume", str(tmp_path), "--model-parallel", "2", "--backend", "torch"]
    assert run_with_restarts(start, argv, 2, str(tmp_path)) == 0
    assert launches == [argv] * 3
    assert capfd.readouterr().err.endswith("rank 1 failed. Restart 2 of 2, from the beginning.\n")


def test_train_rejects_invalid_uses_of_the_max_restarts_option(data: str, capfd: Captured) -> None:
    message = error_message_of(capfd, 2, "train", "--data", data, "--max-restarts", "3")
    assert message.startswith("--max-restarts applies only when this command launches the processes")
    message = error_message_of(
        capfd, 2, "train", "--data", data, "--workers", "2", "--backend", "torch", "--max-restarts", "-1"
    )
    assert message == "--max-restarts must be at least 0, got -1."
