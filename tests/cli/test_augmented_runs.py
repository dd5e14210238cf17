"""`--augment` with resuming, with `anabranch simulate`, and in all phases of a DBN."""

import json
from pathlib import Path

import numpy as np
import pytest
from cli_helpers import (
    EXAMPLES,
    assert_same_result,
    error_message_of,
    interrupting_training,
    read_step_log,
    resume,
    summary,
    train,
    write_data,
)

from anabranch.cli.main import main

SIDE = 4
AUGMENT = ["--augment", "digits,shift=1,elastic=10:2"]


@pytest.fixture
def data(tmp_path: Path) -> str:
    """Images of a horizontal bar, a vertical bar, or both."""
    rng, labels = np.random.default_rng(0), np.arange(EXAMPLES) % 3
    images = 0.2 * rng.random((EXAMPLES, SIDE, SIDE), np.float32)
    images[labels != 1, 1] = 1
    images[labels != 0, :, 2] = 1
    return write_data(tmp_path, "pictures.npz", x=images, y=labels)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "options"),
    [
        (20, []),
        (5, ["--workers", "3", "--model", "mlp:16-8-3"]),
        (5, ["--model", "cnn:conv4@3-max2-8-dropout0.5-3"]),
    ],
    ids=["second layer of a dbn", "mlp on three workers", "cnn"],
)
def test_resumed_augmented_run_matches_uninterrupted_run(
    steps: int, options: list[str], data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert train(data, tmp_path / "whole", *AUGMENT, *options) == 0
    with interrupting_training(monkeypatch, steps=steps):
        assert train(data, tmp_path / "broken", *AUGMENT, *options, "--checkpoint-seconds", "0") == 130
    assert resume(tmp_path / "broken") == 0
    assert_same_result(tmp_path / "whole", tmp_path / "broken")


@pytest.mark.slow
def test_augmentation_changes_loss_of_every_dbn_layer_and_fine_tuning(data: str, tmp_path: Path) -> None:
    assert train(data, tmp_path / "plain") == 0
    assert train(data, tmp_path / "augmented", *AUGMENT) == 0
    plain, augmented = (
        {(line["task"], line["epoch"]): line["loss"] for line in read_step_log(tmp_path / name) if "loss" in line}
        for name in ("plain", "augmented")
    )
    assert len(plain) == 9
    assert all(plain[epoch] != augmented[epoch] for epoch in plain)


@pytest.mark.slow
def test_simulate_and_train_commands_give_same_weights_with_augmentation(data: str, tmp_path: Path) -> None:
    options = [
        "--data",
        data,
        "--model",
        "mlp:16-8-3",
        "--epochs",
        "2",
        "--batch-size",
        "8",
        *AUGMENT,
        "--threads",
        "1",
    ]
    assert main(["train", *options, "--workers", "2", "--out", str(tmp_path / "trained")]) == 0
    assert main(["simulate", *options, "--workers", "2", "--out", str(tmp_path / "simulated")]) == 0
    (simulated,) = (json.loads(path.read_text()) for path in (tmp_path / "simulated").glob("*/summary.json"))
    assert simulated["weights_sha256"] == summary(tmp_path / "trained")["weights_sha256"]


def test_augmenting_tabular_data_is_usage_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = write_data(tmp_path, x=np.random.default_rng(0).normal(size=(EXAMPLES, 5)))
    message = error_message_of(
        capsys, 2, "train", "--data", data, "--augment", "digits", "--out", str(tmp_path / "run")
    )
    assert message.startswith("--augment requires images")
