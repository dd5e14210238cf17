"""Who names a few options, drawn at random, and trusts the rest: the run learns, is refused, or says why not."""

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
GUESSING = {"wine": 0.6, "cancer": 0.37}
SOMETIMES = {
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


def drawn(dice: random.Random) -> list[str]:
    """Harmless options."""
    model = dice.choice(["mlp", "mlp", "dbn"])
    options = ["--model", model, "--strategy", dice.choice(list(CATALOGUE)), "--workers", dice.choice("1238")]
    for name, values in SOMETIMES.items():
        if dice.random() < 0.15:
            options += [name, dice.choice(values)]
    return options


@pytest.mark.slow
@pytest.mark.parametrize("draw", range(16))
def test_a_run_learns_or_says_why_not(draw: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    dice = random.Random(f"left out {draw}")
    data = dice.choice(list(LOADERS))
    x, y = LOADERS[data](return_X_y=True)
    with (tmp_path / "data.csv").open("w", newline="") as file:
        csv.writer(file).writerows(
            [*(f"x{number}" for number in range(x.shape[1])), "label"] if row is None else [*row, f"c{label}"]
            for row, label in [(None, 0), *zip(x, y, strict=True)]
        )
    options = drawn(dice)
    code = main(["train", "--data", str(tmp_path / "data.csv"), "--out", str(tmp_path / "run"), *options])
    said = capsys.readouterr()
    if code:  # a refusal, and no failure on the way
        assert said.err.splitlines()[-1].startswith("anabranch: "), said.err
        assert not any(word in said.err for word in ("became", "unforeseen", "Traceback")), said.err
    elif summary(tmp_path / "run")["test_error"] > 0.5 * GUESSING[data]:
        assert "no better than" in said.out + said.err, options


@pytest.fixture
def nonsense(tmp_path: Path) -> Path:
    """Examples that say nothing of their classes, which a network may still know by heart if it has a rate for it."""
    chance = np.random.default_rng(0)
    np.savez(tmp_path / "nonsense.npz", x=chance.random((400, 5)), y=np.arange(400) % 4)
    return tmp_path / "nonsense.npz"


@pytest.mark.slow
def test_who_learns_nothing_hears_it_early_at_the_end_and_on_the_page(
    nonsense: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = ["--data", str(nonsense), "--model", "mlp", "--epochs", "20", "--learning-rate", "1e-7"]
    assert main(["train", *options, "--out", str(tmp_path / "run")]) == 0
    said = capsys.readouterr()
    assert "note: training is no better than guessing after epoch" in said.err
    assert "no better than naming the most frequent class (" in said.out
    assert main(["report", str(tmp_path / "run")]) == 0
    assert "Training: no better than naming the most" in (tmp_path / "run" / "report.html").read_text()
    assert main(["simulate", *options, "--workers", "1,2", "--out", str(tmp_path / "sweep")]) == 0  # beside its table
    assert "2 workers: no better than naming the most frequent class" in capsys.readouterr().out


def test_a_program_is_warned(nonsense: Path) -> None:
    with pytest.warns(Notice, match="training is no better than guessing after epoch"):
        anabranch.fit("mlp", str(nonsense), learning_rate=1e-7, progress=False)
    found = np.load(nonsense)
    with pytest.warns(Notice, match="training is no better than guessing after epoch"):
        anabranch.MLPClassifier((20,), learning_rate_init=1e-7, random_state=0).fit(found["x"], found["y"])


def test_workers_that_gain_nothing_are_told_before(nonsense: Path) -> None:
    with pytest.warns(Notice, match="4 workers have 80 examples each: 1 would do as well, and sooner"):
        anabranch.fit("mlp", str(nonsense), workers=4, epochs=1, progress=False)
    with pytest.warns(Notice, match="under fetch-put workers overwrite what others learn"):
        anabranch.fit("mlp", str(nonsense), workers=2, strategy="fetch-put", epochs=1, progress=False)
