"""What a new user sees when training on a table, repeating commands and resuming too early."""

import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from cli_helpers import error_message_of, resume, summary

import anabranch
from anabranch.cli.main import main
from anabranch.data.augmentation.description import Augmentation
from anabranch.errors import unknown_name
from anabranch.training.config.arguments import TrainArguments, parse
from anabranch.utils.notices import Notice

Captured = pytest.CaptureFixture[str]
TRAIN = ["train", "table.csv", "--target", "y", "--epochs", "1", "--out", "run"]


@pytest.fixture(autouse=True)
def _in_folder_with_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_table(0.0)


def write_table(offset: float) -> None:
    x = np.random.default_rng(0).normal(size=400).round(3)
    pd.DataFrame({"x": x, "y": offset + 100.5 * x}).to_csv("table.csv", index=False)


def forget_progress(run: Path) -> None:
    shutil.rmtree(run / "checkpoints")
    for name in ("summary.json", "model.safetensors"):
        (run / name).unlink()


def test_names_are_matched_in_any_case() -> None:
    assert "Did you mean 'diloco'?" in str(unknown_name("strategy", "DILOCO", ["allreduce", "diloco"]))
    assert "Did you mean 'T4'?" in str(unknown_name("GPU", "t4", ["L4", "T4"]))
    upper, lower = (parse(["--preset", name], "train", "", TrainArguments) for name in ("MNIST-RBM", "mnist-rbm"))
    assert upper.model == lower.model
    assert Augmentation.parse("Digits") == Augmentation.parse("digits")


@pytest.mark.slow
def test_plain_training_prints_no_details_of_parallelism(capsys: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.training.roofline.MIN_TASK_SECONDS", 0.0)
    monkeypatch.setattr("anabranch.training.resolve.SMOKE_TEST_EXAMPLES", 0)
    assert main(TRAIN) == 0
    text = capsys.readouterr().out
    assert "hyperparameters: lr" in text
    assert text.count("samples/s") == 2
    assert "peak" not in text
    assert "averaging" not in text
    assert "add --overwrite" in error_message_of(capsys, 2, *TRAIN)
    assert main([*TRAIN, "--overwrite", "--verbose"]) == 0
    assert "of peak matmul speed" in capsys.readouterr().out


@pytest.mark.slow
def test_resuming_without_a_checkpoint_says_that_training_starts_again(capsys: Captured) -> None:
    assert main(TRAIN) == resume(Path("run")) == 0
    assert "no checkpoint" not in capsys.readouterr().err
    weights = summary(Path("run"))["weights_sha256"]
    forget_progress(Path("run"))
    assert resume(Path("run")) == 0
    assert "run has no checkpoint, so training starts again" in capsys.readouterr().err
    assert summary(Path("run"))["weights_sha256"] == weights


def test_fit_warns_when_it_resumes_without_a_checkpoint() -> None:
    x = torch.linspace(-1, 1, 64)[:, None]
    data = (x, (x[:, 0] > 0).long())
    anabranch.fit(torch.nn.Linear(1, 2), data, epochs=1, out="run", resume=True)
    forget_progress(Path("run"))
    with pytest.warns(Notice, match="has no checkpoint"):
        anabranch.fit(torch.nn.Linear(1, 2), data, epochs=1, out="run", resume=True)


@pytest.mark.slow
@pytest.mark.parametrize(("offset", "digits"), [(0.0, 7), (2e6, 11)])
def test_predictions_have_the_digits_that_the_model_determines(offset: float, digits: int) -> None:
    write_table(offset)
    assert main(TRAIN) == main(["predict", "run", "table.csv", "--out", "p.csv"]) == 0
    texts = pd.read_csv("p.csv", dtype=str).prediction
    assert max(len(text.replace(".", "").lstrip("-0")) for text in texts) == digits
    assert texts.astype(float).tolist() == pytest.approx(anabranch.Predictor.load("run").predict("table.csv"), abs=1e-4)


@pytest.mark.slow
def test_commands_say_that_they_replaced_a_file(capsys: Captured) -> None:
    assert main(TRAIN) == 0
    for command in (
        "predict run table.csv --out p.csv",
        "evaluate run --json e.json",
        "export run --out m.safetensors",
    ):
        for is_repeated in (False, True):
            assert main(command.split()) == 0
            assert (f"Replaced the existing file {command.split()[-1]}" in capsys.readouterr().err) == is_repeated
