"""Default hyperparameters: with a few random options, a run learns, is rejected, or warns that it did not learn."""

import csv
import random
from pathlib import Path

import numpy as np
import pytest
from cli_helpers import summary
from sklearn.datasets import load_breast_cancer, load_wine

import anabranch
from anabranch.cli.main import main
from anabranch.strategies import CATALOGUE
from anabranch.utils.notices import Notice

LOADERS = {"wine": load_wine, "cancer": load_breast_cancer}
BASELINE_ERRORS = {"wine": 0.6, "cancer": 0.37}
OPTIONAL_VALUES = {
    "--optimizer": ["adam", "adagrad"],
    "--batch-size": ["10", "32"],
    "--schedule": ["cosine"],
    "--scale": ["standard"],
    "--dtype": ["float64"],
    "--epochs": ["10"],
    "--every": ["4"],
    "--compress": ["int8"],
    "--server": ["ranks:1"],
    "--seed": ["1"],
}


def draw_options(rng: random.Random) -> list[str]:
    """Return a random combination of options, each of which is reasonable by itself."""
    model = rng.choice(["mlp", "mlp", "dbn"])
    options = ["--model", model, "--strategy", rng.choice(list(CATALOGUE)), "--workers", rng.choice("1238")]
    for name, values in OPTIONAL_VALUES.items():
        if rng.random() < 0.15:
            options += [name, rng.choice(values)]
    return options


@pytest.mark.slow
@pytest.mark.parametrize("draw", range(16))
def test_training_with_random_options_learns_or_explains_why_it_did_not(
    draw: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rng = random.Random(f"left out {draw}")
    data = rng.choice(list(LOADERS))
    x, y = LOADERS[data](return_X_y=True)
    with (tmp_path / "data.csv").open("w", newline="") as file:
        csv.writer(file).writerows(
            [*(f"x{number}" for number in range(x.shape[1])), "label"] if row is None else [*row, f"c{label}"]
            for row, label in [(None, 0), *zip(x, y, strict=True)]
        )
    options = draw_options(rng)
    code = main(["train", "--data", str(tmp_path / "data.csv"), "--out", str(tmp_path / "run"), *options])
    captured = capsys.readouterr()
    if code:  # The options must be rejected up front: training must not diverge or crash.
        assert captured.err.splitlines()[-1].startswith("anabranch: "), captured.err
        assert not any(word in captured.err for word in ("became", "diverged", "Unexpected", "Traceback")), captured.err
    elif summary(tmp_path / "run")["test_error"] > 0.5 * BASELINE_ERRORS[data]:
        assert "no better than" in captured.out + captured.err, options


@pytest.fixture
def unlearnable_data(tmp_path: Path) -> Path:
    """Return the path of a dataset whose features are independent of its labels."""
    rng = np.random.default_rng(0)
    np.savez(tmp_path / "nonsense.npz", x=rng.random((400, 5)), y=np.arange(400) % 4)
    return tmp_path / "nonsense.npz"


@pytest.mark.slow
def test_training_no_better_than_chance_is_flagged_in_console_output_and_reports(
    unlearnable_data: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = ["--data", str(unlearnable_data), "--model", "mlp", "--epochs", "20", "--learning-rate", "1e-7"]
    assert main(["train", *options, "--out", str(tmp_path / "run")]) == 0
    captured = capsys.readouterr()
    assert "note: training is no better than guessing after epoch" in captured.err
    assert "no better than always predicting the most frequent class (" in captured.out
    assert main(["report", str(tmp_path / "run")]) == 0
    assert "Training: no better than always predicting the most" in (tmp_path / "run" / "report.html").read_text()
    assert main(["simulate", *options, "--workers", "1,2", "--out", str(tmp_path / "sweep")]) == 0
    assert "2 workers: no better than always predicting the most frequent class" in capsys.readouterr().out


@pytest.mark.slow
def test_fit_and_estimator_warn_when_training_is_no_better_than_guessing(unlearnable_data: Path) -> None:
    with pytest.warns(Notice, match="training is no better than guessing after epoch"):
        anabranch.fit("mlp", str(unlearnable_data), learning_rate=1e-7, progress=False)
    arrays = np.load(unlearnable_data)
    with pytest.warns(Notice, match="training is no better than guessing after epoch"):
        anabranch.MLPClassifier((20,), learning_rate_init=1e-7, random_state=0).fit(arrays["x"], arrays["y"])


@pytest.mark.slow
def test_fit_warns_when_one_worker_would_train_as_well_as_several(unlearnable_data: Path) -> None:
    with pytest.warns(Notice, match="4 workers has only 80 examples. 1 worker would train equally well"):
        anabranch.fit("mlp", str(unlearnable_data), workers=4, epochs=1, progress=False)
    with pytest.warns(Notice, match="With fetch-put, workers overwrite each other's updates"):
        anabranch.fit("mlp", str(unlearnable_data), workers=2, strategy="fetch-put", epochs=1, progress=False)
