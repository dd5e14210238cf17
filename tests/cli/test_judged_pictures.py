"""`anabranch evaluate` and `sample` of a convolutional network."""

import csv
import json
from pathlib import Path

import numpy as np
import pytest
from cli_helpers import EXAMPLES, sentence, summary, train, write_data
from PIL import Image

from anabranch.cli.main import main
from anabranch.experiments.report.page import Gallery
from anabranch.experiments.report.records import read_run
from anabranch.experiments.report.run import build_evaluation_section

Captured = pytest.CaptureFixture[str]


def pictures(folder: Path, name: str, height: int, width: int, **arrays: object) -> str:
    x = np.random.default_rng(0).random((EXAMPLES, height, width), np.float32)
    return write_data(folder, name, x=x, **arrays)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("judged-pictures")
    assert train(pictures(folder, "low.npz", 4, 9), folder / "run", "--model", "cnn:conv4@3-3") == 0
    return folder / "run"


def test_its_error_is_that_of_the_run(run: Path, capsys: Captured) -> None:
    capsys.readouterr()
    assert main(["evaluate", str(run)]) == 0
    assert f"error {100 * summary(run)['test_error']:.2f} %" in capsys.readouterr().out


def test_pictures_without_labels_are_classified(run: Path, tmp_path: Path) -> None:
    unknown = pictures(tmp_path, "unknown.npz", 4, 9, y=None)
    assert main(["evaluate", str(run), "--data", unknown, "--predictions", str(tmp_path / "found.csv")]) == 0
    lines = (tmp_path / "found.csv").read_text().splitlines()
    assert lines[0] == "row,class,probability,0,1,2"
    assert len(lines) == 1 + EXAMPLES


def test_each_picture_is_named_by_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In the predictions, in evaluation.json and on the page: the test part was drawn at random."""
    monkeypatch.chdir(tmp_path)
    chance = np.random.default_rng(0)
    for number in range(40):
        file = Path("pictures", "day" if number % 2 else "night", f"{number}.png")
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(chance.integers(0, 256, (4, 9), np.uint8)).save(file)
    assert train("pictures", tmp_path / "run", "--model", "cnn:conv4@3-2") == 0
    assert main(["evaluate", "run", "--predictions", "found.csv"]) == 0
    rows = list(csv.DictReader(Path("found.csv").read_text().splitlines()))
    assert list(rows[0]) == ["row", "class", "probability", "file", "label", "day", "night"]
    assert len({row["file"] for row in rows}) == len(rows) == 8
    for row in rows:
        assert Path(row["file"]).is_file()
        assert Path(row["file"]).parent.name == row["label"]
        assert float(row["day"]) + float(row["night"]) == pytest.approx(1, abs=1e-5)
        assert row[row["class"]] == row["probability"] == max(row["day"], row["night"])
    mistakes = json.loads(Path("run/evaluation.json").read_text())["mistakes"]
    assert mistakes
    assert all(one["file"] == rows[one["row"]]["file"] for one in mistakes)
    (worst,) = [part for part in build_evaluation_section(read_run(Path("run"))).parts if isinstance(part, Gallery)]
    assert [row[1] for row in worst.numbers.rows] == [one["file"] for one in mistakes]
    assert worst.tags[0].words[-1] == Path(mistakes[0]["file"]).name


def test_pictures_of_another_shape(run: Path, tmp_path: Path, capsys: Captured) -> None:
    """As many pixels are taken, and told; others are not."""
    capsys.readouterr()
    assert main(["evaluate", str(run), "--data", pictures(tmp_path, "high.npz", 9, 4)]) == 0
    assert "all examples are 1 x 9 x 4, but the model takes them as 1 x 4 x 9" in capsys.readouterr().err
    said = sentence(capsys, 2, "evaluate", str(run), "--data", pictures(tmp_path, "large.npz", 9, 9))
    assert "the model has 36 inputs, but" in said


def test_it_dreams_of_nothing(run: Path, capsys: Captured) -> None:
    assert "give the run of a dbn" in sentence(capsys, 2, "sample", str(run))
