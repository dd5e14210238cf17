"""`anabranch evaluate` and `sample` of a convolutional network."""

import csv
import json
from pathlib import Path

import numpy as np
import pytest
from cli_helpers import EXAMPLES, error_message_of, summary, train, write_data
from PIL import Image

from anabranch.api.report.page import Gallery
from anabranch.api.report.records import read_run
from anabranch.api.report.run import build_evaluation_section
from anabranch.cli.main import main

Captured = pytest.CaptureFixture[str]


def write_random_images(folder: Path, name: str, height: int, width: int, **arrays: object) -> str:
    x = np.random.default_rng(0).random((EXAMPLES, height, width), np.float32)
    return write_data(folder, name, x=x, **arrays)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("evaluate-cnn")
    assert train(write_random_images(folder, "low.npz", 4, 9), folder / "run", "--model", "cnn:conv4@3-3") == 0
    return folder / "run"


def test_evaluate_reports_same_test_error_as_training_summary(run: Path, capsys: Captured) -> None:
    capsys.readouterr()
    assert main(["evaluate", str(run)]) == 0
    assert f"error {100 * summary(run)['test_error']:.2f}%" in capsys.readouterr().out


def test_evaluate_writes_predictions_for_unlabeled_images(run: Path, tmp_path: Path) -> None:
    unknown = write_random_images(tmp_path, "unknown.npz", 4, 9, y=None)
    assert main(["evaluate", str(run), "--data", unknown, "--predictions", str(tmp_path / "result.csv")]) == 0
    lines = (tmp_path / "result.csv").read_text().splitlines()
    assert lines[0] == "row,class,probability,0,1,2"
    assert len(lines) == 1 + EXAMPLES


def test_predictions_and_report_identify_images_by_file_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Row numbers alone would not identify the images, because the test set is a random split."""
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    for number in range(40):
        file = Path("pictures", "day" if number % 2 else "night", f"{number}.png")
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(rng.integers(0, 256, (4, 9), np.uint8)).save(file)
    assert train("pictures", tmp_path / "run", "--model", "cnn:conv4@3-2") == 0
    assert main(["evaluate", "run", "--predictions", "result.csv"]) == 0
    rows = list(csv.DictReader(Path("result.csv").read_text().splitlines()))
    assert list(rows[0]) == ["row", "class", "probability", "file", "label", "day", "night"]
    assert len({row["file"] for row in rows}) == len(rows) == 8
    for row in rows:
        assert Path(row["file"]).is_file()
        assert Path(row["file"]).parent.name == row["label"]
        assert float(row["day"]) + float(row["night"]) == pytest.approx(1, abs=1e-5)
        assert row[row["class"]] == row["probability"] == max(row["day"], row["night"])
    mistakes = json.loads(Path("run/evaluation.json").read_text())["mistakes"]
    assert mistakes
    assert all(mistake["file"] == rows[mistake["row"]]["file"] for mistake in mistakes)
    (worst,) = [part for part in build_evaluation_section(read_run(Path("run"))).parts if isinstance(part, Gallery)]
    assert [row[1] for row in worst.numbers.rows] == [mistake["file"] for mistake in mistakes]
    assert worst.tags[0].words[-1] == Path(mistakes[0]["file"]).name


def test_evaluate_command_detects_images_of_the_wrong_shape(run: Path, tmp_path: Path, capsys: Captured) -> None:
    """Transposed images give a warning, and images of another size give an error."""
    capsys.readouterr()
    assert main(["evaluate", str(run), "--data", write_random_images(tmp_path, "high.npz", 9, 4)]) == 0
    assert "are 1 x 9 x 4, but the model reshapes them to 1 x 4 x 9" in capsys.readouterr().err
    message = error_message_of(
        capsys, 2, "evaluate", str(run), "--data", write_random_images(tmp_path, "large.npz", 9, 9)
    )
    assert "The model has 36 inputs, but" in message


def test_sampling_from_cnn_is_usage_error(run: Path, capsys: Captured) -> None:
    assert "is not generative" in error_message_of(capsys, 2, "sample", str(run))
