"""`anabranch evaluate` from its command line."""

import csv
import json
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from cli_helpers import CLASSES, sentence, summary, train, write_data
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
    assert train(write_data(folder, "unlabelled.npz", y=None), folder / "stack") == 0
    return folder


def evaluated(run: Path, out: Path, *options: str) -> dict[str, Any]:
    assert main(["evaluate", str(run), *options, "--json", str(out / "result.json")]) == 0
    content: dict[str, Any] = json.loads((out / "result.json").read_text())
    return content


def test_the_error_is_that_of_the_runs_summary(folder: Path, tmp_path: Path, capsys: Captured) -> None:
    found = evaluated(folder / "dbn", tmp_path)
    assert found["error"] == summary(folder / "dbn")["test_error"]
    assert (found["examples"], len(found["confusion"])) == (12, CLASSES)
    assert sum(map(sum, found["confusion"])) == 12
    assert found["wrong"] == 12 - sum(found["confusion"][k][k] for k in range(CLASSES))
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == f"dbn:16-8-6 of {folder / 'dbn'}"
    assert lines[1].endswith("tiny.npz, test part: 12 examples")
    figures = f"error {100 * found['error']:.2f} % ({found['wrong']} of 12 wrong), loss {found['loss']:.4g}"
    assert lines[-1] == figures
    assert lines[4].split() == ["class", "examples", "error", "0", "1", "2"]
    assert lines[6 + CLASSES].split() == ["class", "precision", "recall", "F1"]


def test_a_run_that_kept_a_validation_part_was_measured_on_that(folder: Path, tmp_path: Path) -> None:
    found = evaluated(folder / "chosen", tmp_path)
    assert found["error"] == summary(folder / "chosen")["test_error"]
    assert (found["data"].split(", ")[-1], found["examples"]) == ("validation part", 12)
    assert evaluated(folder / "chosen", tmp_path, "--part", "train")["examples"] == 36


def test_the_same_examples_from_another_file_give_the_same_figures(folder: Path, tmp_path: Path) -> None:
    dataset = load(write_data(tmp_path))
    x, y = dataset.test.features.numpy(), dataset.test.labels
    assert y is not None
    other = write_data(tmp_path, "other.npz", x=x, y=y.numpy())
    here, there = evaluated(folder / "dbn", tmp_path), evaluated(folder / "dbn", tmp_path, "--data", other)
    for mistake in (*here["mistakes"], *there["mistakes"]):
        mistake.pop("index", None)
    assert {key: here[key] for key in here if key != "data"} == {key: there[key] for key in there if key != "data"}


def test_a_stack_without_labels_is_measured_layer_by_layer(folder: Path, tmp_path: Path, capsys: Captured) -> None:
    found = evaluated(folder / "stack", tmp_path)
    assert [layer["layer"] for layer in found["layers"]] == ["layer 1 (16-8)", "layer 2 (8-6)"]
    assert all(layer["pseudo_log_likelihood"] < 0 < layer["reconstruction_error"] for layer in found["layers"])
    said = capsys.readouterr().out
    assert "  layer 2 (8-6)          reconstruction error " in said
    assert f"  up and down again      reconstruction error {found['reconstruction_error']:.4g}" in said
    # A classifier's RBMs can be measured where there are no labels.
    assert len(evaluated(folder / "dbn", tmp_path, "--data", str(folder / "unlabelled.npz"))["layers"]) == 2


def test_what_does_not_fit_is_one_sentence(folder: Path, tmp_path: Path, capsys: Captured) -> None:
    def refused(run: str, *options: str, code: int = 2) -> str:
        return sentence(capsys, code, "evaluate", str(folder / run), *options)

    narrow = write_data(tmp_path, "narrow.npz", x=np.zeros((60, 9), dtype=np.float32))
    assert "the model has 16 inputs, but" in refused("dbn", "--data", narrow)
    more = write_data(tmp_path, "more.npz", y=np.arange(60) % 5)
    assert "has the label '3', which is no class that was learnt: 0, 1, 2" in refused("dbn", "--data", more, code=1)
    assert "there are no labels" in refused("chosen", "--data", str(folder / "unlabelled.npz"))
    assert "--test-fraction 0.5 is for other data (--data)" in refused("dbn", "--test-fraction", "0.5")
    assert "has no validation part" in refused("dbn", "--part", "validation")
    large = write_data(tmp_path, "large.npz", x=np.full((60, 16), 3.0), y=None)
    assert "but the run has learnt from values of [0, 1]" in refused("stack", "--data", large)
    assert "Bernoulli units take" in refused("stack", "--data", large, "--scale", "none", code=1)
    assert "there is no run in" in refused("nowhere")
    assert "unknown data set 'digit': did you mean 'digits'?" in refused("dbn", "--data", "digit")


def test_a_runs_own_files_are_spared(folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    run = folder / "dbn"
    own = RunDirectory(run).own_paths
    assert set(run.iterdir()) <= set(own)
    monkeypatch.chdir(run)
    for path in (*(path.name for path in own), "checkpoints/000001/state.json"):
        said = sentence(capsys, 2, "evaluate", str(run), "--json", path)
        replaced = f"{path} is a file of the run itself, which --json {path} would replace: choose another."
        assert said == (f"--json '{path}' names no file: name one to write." if Path(path).is_dir() else replaced)
    assert summary(run)["test_error"] is not None


def test_data_are_spared(folder: Path, tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those that are read, and those that the run has learnt from; under any name."""
    run, own, new = folder / "dbn", folder / "tiny.npz", Path(write_data(tmp_path, "new.npz"))
    (tmp_path / "link.npz").symlink_to(own)
    monkeypatch.chdir(tmp_path)
    before = own.read_bytes(), new.read_bytes()
    for option in ("--predictions", "--json"):
        said = sentence(capsys, 2, "evaluate", str(run), "--data", str(new), option, "new.npz")
        assert said == f"new.npz is read now, by --data, which {option} new.npz would replace: choose another."
        for path in (own, "link.npz"):
            said = sentence(capsys, 2, "evaluate", str(run), option, str(path))
            assert (
                said == f"{path} is what the run has learnt from, which {option} {path} would replace: choose another."
            )
    assert (own.read_bytes(), new.read_bytes()) == before
    both = "--json", "found", "--predictions", "./found"
    assert "both name found: give each a file of its own" in sentence(capsys, 2, "evaluate", str(run), *both)


def test_pictures_in_the_folder_of_the_data_are_spared(tmp_path: Path, capsys: Captured) -> None:
    for name in ("day/1", "day/2", "night/1", "night/2"):
        (tmp_path / "data" / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (4, 4), 99).save(tmp_path / "data" / f"{name}.png")
    small = "--batch-size", "2", "--finetune-batch-size", "2"
    assert train(str(tmp_path / "data"), tmp_path / "run", *small) == 0
    picture = tmp_path / "data" / "day" / "1.png"
    said = sentence(capsys, 2, "sample", str(tmp_path / "run"), "--steps", "1", "--out", str(picture))
    assert said.startswith(f"{picture} is what the run has learnt from")
    assert main(["evaluate", str(tmp_path / "run"), "--json", str(tmp_path / "data" / "found.json")]) == 0


def test_a_run_whose_data_were_exchanged(tmp_path: Path, capsys: Captured) -> None:
    data = write_data(tmp_path)
    assert train(data, tmp_path / "run") == 0
    write_data(tmp_path, x=np.zeros((60, 9), dtype=np.float32))
    changed = "no longer the data that it has learnt from"
    assert changed in sentence(capsys, 2, "evaluate", str(tmp_path / "run"))
    assert changed in sentence(capsys, 2, "sample", str(tmp_path / "run"), "--class", "1")


def test_a_module_of_the_users_own(tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    code = "from torch import nn\n\n\ndef net():\n    return nn.Sequential(nn.Flatten(), nn.Linear(16, 3))\n"
    (tmp_path / "evaluated_net.py").write_text(code)
    assert train(write_data(tmp_path), tmp_path / "run", "--model", "evaluated_net:net") == 0
    assert evaluated(tmp_path / "run", tmp_path)["error"] == summary(tmp_path / "run")["test_error"]
    narrow = write_data(tmp_path, "narrow.npz", x=np.zeros((60, 9), dtype=np.float32))
    assert "the model cannot take" in sentence(capsys, 2, "evaluate", "run", "--data", narrow)


@pytest.mark.parametrize("command", ["sample", "export"])
def test_a_folder_is_no_file_to_write(command: str, folder: Path, tmp_path: Path, capsys: Captured) -> None:
    out = tmp_path / {"sample": "taken.png", "export": "taken.safetensors"}[command]
    out.mkdir()
    assert "names no file" in sentence(capsys, 2, command, str(folder / "dbn"), "--out", str(out))


@pytest.mark.processes
def test_under_mpirun_it_refuses(folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.cli.finished.count_mpi_ranks", lambda: 2)
    for command in ("evaluate", "sample", "export"):
        assert "start it without mpirun or srun" in sentence(capsys, 2, command, str(folder / "dbn"))


def test_stopped_by_ctrl_c_it_does_not_speak_of_checkpoints(
    folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("anabranch.cli.evaluate.evaluate_classifier", interrupted)
    assert sentence(capsys, 130, "evaluate", str(folder / "dbn")) == "stopped at once; nothing was written."


def test_many_classes_are_listed_by_their_confusions() -> None:
    lines = format_classification_table(
        ClassificationResult(torch.full((40,), 1234), Counter({(3, 5): 7, (20, 0): 9}), 0.5), integer_class_names(0, 40)
    )
    assert max(map(len, lines)) <= 80
    assert lines[-3:] == [
        "the most frequent confusions (--json writes all):",
        "  20 taken for 0: 9 times",
        "  3 taken for 5: 7 times",
    ]
    wide = format_classification_table(
        ClassificationResult(torch.full((10,), 1_000), Counter(), 0.5), integer_class_names(0, 10)
    )
    assert max(map(len, wide)) <= 80
    assert wide[3].split() == ["0", "1,000", "0.00", "%", "1000", *"·" * 9]


def test_names_of_classes_keep_the_table_in_its_lines() -> None:
    lines = format_classification_table(
        ClassificationResult(torch.tensor([8, 9]), Counter({(0, 1): 1}), 0.5), ["two\nlines", "\x1b[1m"]
    )
    assert [line.split()[0] for line in lines[3:]] == [r"two\nlines", r"\x1b[1m"]
    assert len({len(line) for line in lines[2:]}) == 1


def test_predictions_speak_the_classes_names(folder: Path, tmp_path: Path, capsys: Captured) -> None:
    table = np.load(write_data(tmp_path))
    names = np.array(["ash", "beech, copper", "cedar"])
    rows = [",".join(map(str, row)) for row in table["x"].tolist()]
    head = ",".join(f"f{number}" for number in range(16))
    labelled = [f'{row},"{name}"' for row, name in zip(rows, names[table["y"]], strict=True)]
    (tmp_path / "trees.csv").write_text("\n".join([f"{head},tree", *labelled]))
    (tmp_path / "new.csv").write_text("\n".join([head, *rows[:7]]))
    options = ["--labels", "tree", "--model", "mlp", "--epochs", "3", "--threads", "1"]
    assert main(["train", "--data", str(tmp_path / "trees.csv"), *options, "--out", str(tmp_path / "run")]) == 0
    new, written = str(tmp_path / "new.csv"), tmp_path / "found.csv"
    assert main(["evaluate", str(tmp_path / "run"), "--data", new]) == 2
    assert "there are no labels, by which a classifier is judged" in capsys.readouterr().err
    assert main(["evaluate", str(tmp_path / "run"), "--data", new, "--predictions", str(written)]) == 0
    found = list(csv.DictReader(written.read_text().splitlines()))
    assert [row["row"] for row in found] == list("0123456")
    assert {row["class"] for row in found} <= set(names.tolist())
    assert all(1 / 3 <= float(row["probability"]) <= 1 for row in found)
    said = sentence(capsys, 2, "evaluate", str(folder / "stack"), "--predictions", str(written))
    assert "has no classifier, only RBMs: leave --predictions out" in said


def test_heads_that_begin_alike_have_their_ends() -> None:
    names = ("Iris-setosa", "Iris-versicolor", "Iris-virginica")
    lines = format_classification_table(ClassificationResult(torch.tensor([1, 1, 1]), Counter(), 0.5), names)
    assert lines[2].split()[-3:] == ["…setosa", "…icolor", "…ginica"]


def test_classes_have_their_names() -> None:
    found = ClassificationResult(torch.tensor([3, 2]), Counter({(0, 1): 1}), 0.5)
    lines = format_classification_table(found, ("setosa", "an iris of a very long name"))
    assert [line.split() for line in lines[2:4]] == [
        ["class", "examples", "error", "setosa", "an", "iri…"],
        ["setosa", "3", "33.33", "%", "2", "1"],
    ]
    assert classification_metrics_json(found, ("a", "b"))["class_names"] == ["a", "b"]


def test_help_teaches(capsys: Captured) -> None:
    assert main(["evaluate", "--help"]) == 0
    assert "anabranch evaluate RUN --mistakes 10" in capsys.readouterr().out
