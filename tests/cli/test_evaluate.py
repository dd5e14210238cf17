"""The command `anabranch evaluate`: metrics, tables, predictions and protection of existing files."""

import csv
import json
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from cli_helpers import CLASSES, error_message_of, summary, train, write_data
from PIL import Image

from anabranch.cli.evaluate import classification_metrics_json, format_classification_table
from anabranch.cli.main import main
from anabranch.data import load
from anabranch.data.labels import integer_class_names
from anabranch.objectives.evaluation.classification import ClassificationResult
from anabranch.training.run_directory import RunDirectory

Captured = pytest.CaptureFixture[str]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("evaluate")
    data = write_data(folder)
    assert train(data, folder / "dbn") == 0
    assert train(data, folder / "chosen", "--validation-fraction", "0.25", "--model", "mlp:16-4-3") == 0
    assert train(write_data(folder, "unlabeled.npz", y=None), folder / "stack") == 0
    return folder


def run_evaluate(run: Path, out: Path, *options: str) -> dict[str, Any]:
    assert main(["evaluate", str(run), *options, "--json", str(out / "result.json")]) == 0
    content: dict[str, Any] = json.loads((out / "result.json").read_text())
    return content


@pytest.mark.slow
def test_evaluate_reports_same_test_error_as_training_summary(folder: Path, tmp_path: Path, capsys: Captured) -> None:
    result = run_evaluate(folder / "dbn", tmp_path)
    assert result["error"] == summary(folder / "dbn")["test_error"]
    assert (result["examples"], len(result["confusion"])) == (12, CLASSES)
    assert sum(map(sum, result["confusion"])) == 12
    assert result["wrong"] == 12 - sum(result["confusion"][k][k] for k in range(CLASSES))
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == f"dbn:16-8-6 from {folder / 'dbn'}"
    assert lines[1].endswith("tiny.npz, test set: 12 examples")
    metrics = f"error {100 * result['error']:.2f}% ({result['wrong']} of 12 misclassified), loss {result['loss']:.4g}"
    assert lines[-1] == metrics
    assert lines[4].split() == ["class", "examples", "error", "0", "1", "2"]
    assert lines[7 + CLASSES].split() == ["class", "precision", "recall", "F1"]


def test_evaluate_defaults_to_validation_set_if_run_used_one(folder: Path, tmp_path: Path) -> None:
    result = run_evaluate(folder / "chosen", tmp_path)
    assert result["error"] == summary(folder / "chosen")["test_error"]
    assert (result["data"].split(", ")[-1], result["examples"]) == ("validation set", 12)
    assert run_evaluate(folder / "chosen", tmp_path, "--part", "train")["examples"] == 36


def test_evaluating_the_test_set_from_another_file_gives_the_same_metrics(folder: Path, tmp_path: Path) -> None:
    dataset = load(write_data(tmp_path))
    x, y = dataset.test.features.numpy(), dataset.test.labels
    assert y is not None
    other = write_data(tmp_path, "other.npz", x=x, y=y.numpy())
    original, copied = run_evaluate(folder / "dbn", tmp_path), run_evaluate(folder / "dbn", tmp_path, "--data", other)
    for mistake in (*original["mistakes"], *copied["mistakes"]):
        mistake.pop("index", None)
    assert {key: original[key] for key in original if key != "data"} == {
        key: copied[key] for key in copied if key != "data"
    }


def test_dbn_without_classifier_is_evaluated_by_reconstruction_error(
    folder: Path, tmp_path: Path, capsys: Captured
) -> None:
    result = run_evaluate(folder / "stack", tmp_path)
    assert [layer["layer"] for layer in result["layers"]] == ["layer 1 (16-8)", "layer 2 (8-6)"]
    assert all(layer["pseudo_log_likelihood"] < 0 < layer["reconstruction_error"] for layer in result["layers"])
    output = capsys.readouterr().out
    top = result["layers"][1]
    row = f"layer 2 (8-6) {top['reconstruction_error']:.4g} {top['pseudo_log_likelihood']:.4g}"
    assert row in " ".join(output.split())
    assert f"all layers {result['reconstruction_error']:.4g}" in " ".join(output.split())
    # On unlabeled data, the RBMs of a classifier are evaluated instead.
    assert len(run_evaluate(folder / "dbn", tmp_path, "--data", str(folder / "unlabeled.npz"))["layers"]) == 2


def test_mismatched_data_or_options_give_one_line_error(folder: Path, tmp_path: Path, capsys: Captured) -> None:
    def error_for(run: str, *options: str, code: int = 2) -> str:
        return error_message_of(capsys, code, "evaluate", str(folder / run), *options)

    narrow = write_data(tmp_path, "narrow.npz", x=np.zeros((60, 9), dtype=np.float32))
    assert "The model has 16 inputs, but" in error_for("dbn", "--data", narrow)
    extra_classes = write_data(tmp_path, "more.npz", y=np.arange(60) % 5)
    message = error_for("dbn", "--data", extra_classes, code=1)
    assert "Unknown label '3'" in message
    assert "classes 0, 1, 2" in message
    assert "has no labels" in error_for("chosen", "--data", str(folder / "unlabeled.npz"))
    assert "--test-fraction 0.5 requires --data" in error_for("dbn", "--test-fraction", "0.5")
    assert "has no separate validation set" in error_for("dbn", "--part", "validation")
    large = write_data(tmp_path, "large.npz", x=np.full((60, 16), 3.0), y=None)
    assert "trained on values in [0, 1]" in error_for("stack", "--data", large)
    assert "Bernoulli units require" in error_for("stack", "--data", large, "--scale", "none", code=1)
    assert "No run found in" in error_for("nowhere")
    assert "Unknown dataset 'digit'. Did you mean 'digits'?" in error_for("dbn", "--data", "digit")


def test_evaluate_does_not_overwrite_run_directory_files(
    folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = folder / "dbn"
    run_paths = RunDirectory(run).own_paths
    assert set(run.iterdir()) <= set(run_paths)
    monkeypatch.chdir(run)
    for path in (*(path.name for path in run_paths), "checkpoints/000001/state.json"):
        message = error_message_of(capsys, 2, "evaluate", str(run), "--json", path)
        overwrites = f"--json {path} would overwrite {path}, which is part of the run"
        assert message.startswith(f"--json '{path}' is not a file name" if Path(path).is_dir() else overwrites)
    assert summary(run)["test_error"] is not None


def test_evaluate_does_not_overwrite_input_files(
    folder: Path, tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both the --data file and the training data are protected, also through relative paths and symlinks."""
    run, training_data, new = folder / "dbn", folder / "tiny.npz", Path(write_data(tmp_path, "new.npz"))
    (tmp_path / "link.npz").symlink_to(training_data)
    monkeypatch.chdir(tmp_path)
    before = training_data.read_bytes(), new.read_bytes()
    for option in ("--predictions", "--json"):
        message = error_message_of(capsys, 2, "evaluate", str(run), "--data", str(new), option, "new.npz")
        assert message.startswith(f"{option} new.npz would overwrite new.npz, which is the input data")
        for path in (training_data, "link.npz"):
            message = error_message_of(capsys, 2, "evaluate", str(run), option, str(path))
            assert message.startswith(f"{option} {path} would overwrite {path}, which is the run's training data")
    assert (training_data.read_bytes(), new.read_bytes()) == before
    both = "--json", "result", "--predictions", "./result"
    assert "--json and --predictions both write to result" in error_message_of(capsys, 2, "evaluate", str(run), *both)


def test_sample_command_refuses_to_overwrite_training_images(tmp_path: Path, capsys: Captured) -> None:
    for name in ("day/1", "day/2", "night/1", "night/2"):
        (tmp_path / "data" / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (4, 4), 99).save(tmp_path / "data" / f"{name}.png")
    small = "--batch-size", "2", "--finetune-batch-size", "2"
    assert train(str(tmp_path / "data"), tmp_path / "run", *small) == 0
    image = tmp_path / "data" / "day" / "1.png"
    message = error_message_of(capsys, 2, "sample", str(tmp_path / "run"), "--steps", "1", "--out", str(image))
    assert f"would overwrite {image}, which is the run's training data" in message
    assert main(["evaluate", str(tmp_path / "run"), "--json", str(tmp_path / "data" / "result.json")]) == 0


def test_evaluate_and_sample_commands_reject_run_whose_data_file_changed(tmp_path: Path, capsys: Captured) -> None:
    data = write_data(tmp_path)
    assert train(data, tmp_path / "run") == 0
    write_data(tmp_path, x=np.zeros((60, 9), dtype=np.float32))
    changed = "has changed since training"
    assert changed in error_message_of(capsys, 2, "evaluate", str(tmp_path / "run"))
    assert changed in error_message_of(capsys, 2, "sample", str(tmp_path / "run"), "--class", "1")


def test_evaluate_supports_user_defined_module(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    code = "from torch import nn\n\n\ndef net():\n    return nn.Sequential(nn.Flatten(), nn.Linear(16, 3))\n"
    (tmp_path / "evaluated_net.py").write_text(code)
    assert train(write_data(tmp_path), tmp_path / "run", "--model", "evaluated_net:net") == 0
    assert run_evaluate(tmp_path / "run", tmp_path)["error"] == summary(tmp_path / "run")["test_error"]
    narrow = write_data(tmp_path, "narrow.npz", x=np.zeros((60, 9), dtype=np.float32))
    assert "The model failed on" in error_message_of(capsys, 2, "evaluate", "run", "--data", narrow)


@pytest.mark.parametrize("command", ["sample", "export"])
def test_directory_as_output_file_is_usage_error(command: str, folder: Path, tmp_path: Path, capsys: Captured) -> None:
    out = tmp_path / {"sample": "taken.png", "export": "taken.safetensors"}[command]
    out.mkdir()
    assert "is not a file name" in error_message_of(capsys, 2, command, str(folder / "dbn"), "--out", str(out))


@pytest.mark.processes
def test_evaluate_sample_and_export_commands_refuse_to_run_under_mpirun(
    folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("anabranch.cli.finished.count_mpi_ranks", lambda: 2)
    for command in ("evaluate", "sample", "export"):
        assert "without mpirun or srun" in error_message_of(capsys, 2, command, str(folder / "dbn"))


def test_interrupted_evaluate_reports_that_nothing_was_written(
    folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("anabranch.cli.evaluate.evaluate_classifier", interrupted)
    assert error_message_of(capsys, 130, "evaluate", str(folder / "dbn")) == "Stopped immediately. Nothing was written."


def test_large_confusion_matrix_is_replaced_by_most_frequent_confusions() -> None:
    lines = format_classification_table(
        ClassificationResult(torch.full((40,), 1234), Counter({(3, 5): 7, (20, 0): 9}), 0.5), integer_class_names(0, 40)
    )
    assert max(map(len, lines)) <= 80
    assert lines[-3:] == [
        "most frequent confusions (--json writes all):",
        "  20 predicted as 0: 9 times",
        "  3 predicted as 5: 7 times",
    ]
    wide = format_classification_table(
        ClassificationResult(torch.full((10,), 1_000), Counter(), 0.5), integer_class_names(0, 10)
    )
    assert max(map(len, wide)) <= 80
    assert wide[4].split() == ["0", "1,000", "0.00%", "1000", *"·" * 9]


def test_control_characters_in_class_names_are_escaped_in_table() -> None:
    lines = format_classification_table(
        ClassificationResult(torch.tensor([8, 9]), Counter({(0, 1): 1}), 0.5), ["two\nlines", "\x1b[1m"]
    )
    assert [line.split()[0] for line in lines[4:]] == [r"two\nlines", r"\x1b[1m"]
    assert len({len(line) for line in lines[2:]}) == 1


@pytest.mark.slow
def test_predictions_file_contains_class_names(folder: Path, tmp_path: Path, capsys: Captured) -> None:
    table = np.load(write_data(tmp_path))
    names = np.array(["ash", "beech, copper", "cedar"])
    rows = [",".join(map(str, row)) for row in table["x"].tolist()]
    header = ",".join(f"f{number}" for number in range(16))
    labeled = [f'{row},"{name}"' for row, name in zip(rows, names[table["y"]], strict=True)]
    (tmp_path / "trees.csv").write_text("\n".join([f"{header},tree", *labeled]))
    (tmp_path / "new.csv").write_text("\n".join([header, *rows[:7]]))
    options = ["--labels", "tree", "--model", "mlp", "--epochs", "3", "--threads", "1"]
    assert main(["train", "--data", str(tmp_path / "trees.csv"), *options, "--out", str(tmp_path / "run")]) == 0
    new, written = str(tmp_path / "new.csv"), tmp_path / "result.csv"
    assert main(["evaluate", str(tmp_path / "run"), "--data", new]) == 2
    assert "has no labels. Pass labeled data, or write the predictions with --predictions" in capsys.readouterr().err
    assert main(["evaluate", str(tmp_path / "run"), "--data", new, "--predictions", str(written)]) == 0
    predictions = list(csv.DictReader(written.read_text().splitlines()))
    assert [row["row"] for row in predictions] == list("0123456")
    assert {row["class"] for row in predictions} <= set(names.tolist())
    assert all(1 / 3 <= float(row["probability"]) <= 1 for row in predictions)
    message = error_message_of(capsys, 2, "evaluate", str(folder / "stack"), "--predictions", str(written))
    assert "--predictions requires a classifier" in message
    assert "has only RBMs" in message


def test_wide_confusion_matrix_is_split_without_cutting_class_names() -> None:
    names = [f"Iris-versicolor-{number}" for number in range(6)]
    lines = format_classification_table(ClassificationResult(torch.ones(6, dtype=torch.int64), Counter(), 0.5), names)
    assert max(map(len, lines)) <= 80
    headers = [word for line in lines if line.startswith("class ") for word in line.split()[1:]]
    assert headers == ["examples", "error", *names]


def test_class_names_appear_in_table_and_json() -> None:
    result = ClassificationResult(torch.tensor([3, 2]), Counter({(0, 1): 1}), 0.5)
    lines = format_classification_table(result, ("setosa", "an iris of a very long name"))
    assert lines[2].strip() == "an iris of a very long"
    assert [line.split() for line in lines[3:6:2]] == [
        ["class", "examples", "error", "setosa", "name"],
        ["setosa", "3", "33.33%", "2", "1"],
    ]
    assert classification_metrics_json(result, ("a", "b"))["class_names"] == ["a", "b"]


def test_evaluate_help_shows_example_command(capsys: Captured) -> None:
    assert main(["evaluate", "--help"]) == 0
    assert "anabranch evaluate RUN --mistakes 10" in capsys.readouterr().out
