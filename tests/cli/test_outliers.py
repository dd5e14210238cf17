"""An autoencoder scores new rows that lie outside its training range."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import anabranch
from anabranch.cli.main import main

pytestmark = pytest.mark.filterwarnings("default::anabranch.utils.notices.Notice")


@pytest.fixture(autouse=True)
def sensors(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    values = np.random.default_rng(0).uniform(10, 30, (100, 3)).round(2)
    frame = pd.DataFrame(values, columns=["heat", "flow", "noise"])
    frame.to_csv("sensors.csv", index=False)
    frame.loc[9, "flow"] = 45
    frame[:10].to_csv("today.csv", index=False)


def test_evaluate_names_the_column_and_predict_gives_the_errors_behind_its_mean(capsys):
    training = "train sensors.csv --model dbn:3-4 --labels none --pretraining denoising --epochs 1 --out run"
    assert main(training.split()) == 0
    assert main(["evaluate", "run", "--data", "today.csv", "--json", "scores.json"]) == 0
    assert "as in the column 'flow'" in " ".join("".join(capsys.readouterr()).split())
    assert main(["predict", "run", "today.csv", "--out", "plain.csv"]) == 0
    assert main(["predict", "run", "today.csv", "--out", "scored.csv", "--reconstruction-error"]) == 0
    scored = pd.read_csv("scored.csv")
    errors = scored.pop("reconstruction error")
    assert scored.equals(pd.read_csv("plain.csv"))
    assert errors.argmax() == 9
    assert errors.mean() == pytest.approx(json.loads(Path("scores.json").read_text())["reconstruction_error"])
    assert anabranch.Predictor.load("run").reconstruction_error("today.csv") == pytest.approx(errors)


def test_model_with_labels_has_no_reconstruction_error(capsys):
    assert main(["train", "sensors.csv", "--target", "heat", "--epochs", "1", "--out", "run"]) == 0
    assert main(["predict", "run", "today.csv", "--reconstruction-error"]) == 2
    assert "--labels none" in " ".join(capsys.readouterr().err.split())
    assert not Path("run/predictions.csv").exists()
