"""Small datasets, short training runs and readers of run directories for the command-line tests."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from anabranch.cli.main import main
from anabranch.training.journal import RunJournal

EXAMPLES, WIDTH, CLASSES = 60, 16, 3  # 48 of the examples form the training set.
SIZES = ["--batch-size", "8", "--finetune-batch-size", "8", "--threads", "1"]
TINY = ["--model", "dbn:16-8-6", "--epochs", "3", "--finetune-epochs", "3", *SIZES]


def write_data(folder: Path, name: str = "tiny.npz", **arrays: Any) -> str:
    """Write an .npz file with 60 examples in three separable classes, and return its path.

    `arrays` add to or replace the arrays `x` and `y`. A value of None removes the array.
    """
    rng = np.random.default_rng(0)
    labels = np.arange(EXAMPLES) % CLASSES
    patterns = rng.random((CLASSES, WIDTH)) < 0.5
    noisy = patterns[labels] ^ (rng.random((EXAMPLES, WIDTH)) < 0.1)
    for row in range(EXAMPLES):  # Equal rows would be held out together.
        while (noisy[:row] == noisy[row]).all(axis=1).any():
            noisy[row] = patterns[labels[row]] ^ (rng.random(WIDTH) < 0.1)
    content: dict[str, Any] = {"x": noisy.astype(np.float32), "y": labels} | arrays
    folder.mkdir(parents=True, exist_ok=True)
    np.savez(folder / name, **{key: value for key, value in content.items() if value is not None})
    return str(folder / name)


def write_images(folder: Path) -> str:
    """Write the dataset of `write_data` as 4 x 4 images, and return its path."""
    x = np.load(write_data(folder))["x"]
    return write_data(folder, "pictures.npz", x=x.reshape(EXAMPLES, 4, 4))


def write_slow_cluster(folder: Path) -> None:
    """Write `slow.toml`, a cluster of single-core machines on gigabit Ethernet."""
    (folder / "slow.toml").write_text(
        'based_on = "ethernet-1g"\nname = "slow"\n[nodes]\ncores = 1\nprocesses = []\nslowdown = []\n'
    )


def train(data: str, out: Path, *options: str) -> int:
    return main(["train", "--data", data, *TINY, *options, "--out", str(out)])


def resume(folder: Path, *options: str) -> int:
    return main(["train", "--resume", str(folder), *options])


def summary(folder: Path) -> dict[str, Any]:
    content: dict[str, Any] = json.loads((folder / "summary.json").read_text())
    return content


def read_step_log(folder: Path) -> list[dict[str, Any]]:
    """Return the lines of steps.jsonl without the timings, which differ from run to run."""
    lines = [json.loads(line) for line in (folder / "steps.jsonl").read_text().splitlines()]
    return [{key: value for key, value in line.items() if key != "seconds"} for line in lines]


def assert_same_result(one: Path, other: Path) -> None:
    assert summary(one)["weights_sha256"] == summary(other)["weights_sha256"]
    assert summary(one)["test_error"] == summary(other)["test_error"]
    assert read_step_log(one) == read_step_log(other)


def error_message_of(captured: pytest.CaptureFixture[str], code: int, *arguments: str) -> str:
    """Run a command, assert that it exits with `code` and prints one expected error line, and return the message."""
    captured.readouterr()
    assert main(list(arguments)) == code
    stderr = captured.readouterr().err.strip()
    assert stderr.startswith("anabranch: "), stderr
    assert "\n" not in stderr, stderr
    assert "Traceback" not in stderr
    assert not re.search(r"Unexpected \w+ in .*, line \d+", stderr), stderr
    return stderr.removeprefix("anabranch: ")


def checkpoints(folder: Path) -> list[Path]:
    return sorted((folder / "checkpoints").glob("[0-9]*"))


@contextmanager
def interrupting_training(monkeypatch: pytest.MonkeyPatch, *, steps: int = 0, saves: int = 0) -> Iterator[None]:
    """Interrupt training, as a second Ctrl-C does, after rank 0 has run `steps` steps or saved `saves` checkpoints."""
    remaining = {"on_step": steps, "save": saves}

    def make_interrupting(name: str) -> Any:
        original = getattr(RunJournal, name)

        def interrupting(self: RunJournal, *arguments: Any) -> None:
            original(self, *arguments)
            if name == "save":
                self._checkpoints.finish()
            if self._is_leader:
                remaining[name] -= 1
                if remaining[name] == 0:
                    raise KeyboardInterrupt

        return interrupting

    with monkeypatch.context() as patch:
        patch.setattr(RunJournal, "on_step", make_interrupting("on_step"))
        patch.setattr(RunJournal, "save", make_interrupting("save"))
        yield
