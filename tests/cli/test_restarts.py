"""`anabranch train --max-restarts`: a run that has lost a process goes on by itself, to the same bits."""

from pathlib import Path

import pytest
from cli_helpers import assert_same_result, sentence, train, write_data

from anabranch.errors import RunLost
from anabranch.training.launch import run_with_restarts

Captured = pytest.CaptureFixture[str]

DYING = """\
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
@pytest.mark.parametrize("world", ["mpi", "torch"])
def test_it_goes_on_from_the_last_checkpoint_to_the_same_bits(
    world: str, data: str, tmp_path: Path, capfd: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "dying.py").write_text(DYING)
    monkeypatch.chdir(tmp_path)
    options = ["--model", "dying:net", "--epochs", "8", "--workers", "2", "--strategy", "allreduce"]
    assert train(data, tmp_path / "unbroken", *options, "--world", "simulated") == 0
    capfd.readouterr()
    again = ["--checkpoint-seconds", "0", "--max-restarts", "1"]
    assert train(data, tmp_path / "run", *options, "--world", world, *again) == 0
    assert (tmp_path / "dead").exists()
    said = capfd.readouterr()
    assert "anabranch: rank 1 is lost: restart 1 of 1, from the last checkpoint\n" in said.err
    assert "done before" in said.out
    assert_same_result(tmp_path / "unbroken", tmp_path / "run")


def test_it_ends_when_it_has_been_restarted_often_enough(capfd: Captured) -> None:
    heard = []

    def start(words: list[str]) -> int:
        heard.append(list(words))
        raise RunLost("rank 1", "rank 1 is lost", folder="a run" if len(heard) > 1 else None)

    with pytest.raises(RunLost, match="rank 1 is lost"):
        run_with_restarts(start, ["train", "--workers", "2"], 2)
    # The first died before there was a folder.
    assert heard == [["train", "--workers", "2"], ["train", "--workers", "2"], ["train", "--resume", "a run"]]
    assert capfd.readouterr().err.count("restart") == 2


def test_what_was_resumed_is_resumed_as_the_command_says(tmp_path: Path, capfd: Captured) -> None:
    """Its folder names the world in which it began, where each rank would now train alone."""
    heard = []

    def start(words: list[str]) -> int:
        heard.append(list(words))
        if len(heard) < 3:
            raise RunLost("rank 1", "rank 1 is lost", folder=str(tmp_path))
        return 0

    words = ["train", "--resume", str(tmp_path), "--split", "2", "--world", "torch"]
    assert run_with_restarts(start, words, 2, str(tmp_path)) == 0
    assert heard == [words] * 3
    assert capfd.readouterr().err.endswith("rank 1 is lost: restart 2 of 2, from the beginning\n")


def test_it_is_refused_where_no_ranks_are_started(data: str, capfd: Captured) -> None:
    said = sentence(capfd, 2, "train", "--data", data, "--max-restarts", "3")
    assert said.startswith("--max-restarts is for ranks that this command starts, as with --workers 4 --")
    said = sentence(capfd, 2, "train", "--data", data, "--workers", "2", "--world", "torch", "--max-restarts", "-1")
    assert said == "a run cannot be restarted -1 times: use --max-restarts 0 or more."
