"""End-to-end tests of `predict`, `evaluate` and `export` on tables with categories and missing values."""

import json
import sys
from pathlib import Path
from unittest.mock import MagicMock

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from sklearn import metrics
from torch import nn

import anabranch
from anabranch.cli.main import main
from anabranch.errors import DataError, UsageError

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")


@pytest.fixture(autouse=True)
def table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    size, place = rng.uniform(20, 200, 200).round(1), rng.choice(["town", "coast", "a, b"], 200)
    frame = pd.DataFrame({"size": size, "place": place, "age": rng.choice([1, 2, 9, np.nan], 200)})
    frame["price"] = 1000 * size + 5e4 * (place == "coast")
    frame["kind"] = np.where(frame.price > 1.7e5, "dear", np.where(frame.price > 9e4, "fair", 'so "cheap"'))
    frame.to_csv("t.csv", index=False)
    return frame


def train(target, *more):
    other = "kind" if target == "price" else "price"
    assert (
        main(
            ["train", "--data", "t.csv", "--target", target, "--ignore", other, "--epochs", "8", "--out", "run", *more]
        )
        == 0
    )
    return json.loads(Path("run/summary.json").read_text())


def run_predict(data):
    assert main(["predict", "run", data, "--out", "p.csv"]) == 0
    return pd.read_csv("p.csv")


def run_evaluate(*more):
    assert main(["evaluate", "run", "--json", "e.json", *more]) == 0
    return json.loads(Path("e.json").read_text())


def fit(*arguments, **options):
    return anabranch.fit(*arguments, **{"epochs": 8, "progress": False} | options)


def test_categorical_and_missing_value_encoding_is_fitted_on_training_set_only():
    train_frame = pd.DataFrame({"a": [1, None, 3, 8], "b": ["y", "x", None, "y"], "label": [0, 1, 0, 1]})
    test_frame = pd.DataFrame({"label": [0, 1], "b": ["new", "X"], "a": [100, None]})
    data, _ = anabranch.data.as_dataset(train_frame, test_frame, scale="none")
    assert data.train.features.tolist() == [[1, 0, 0, 0, 1], [3, 1, 0, 1, 0], [3, 0, 1, 0, 0], [8, 0, 0, 0, 1]]
    assert data.test.features.tolist() == [[15, 0, 0.25, 0.25, 0.5], [3, 1, 0, 1, 0]]


def test_csv_row_with_too_few_cells_raises_data_error():
    Path("t.csv").write_text("label,a,b\n" + "0,1,2\n1,3,4\n" * 20 + "1,5\n0,1,2\n")
    with pytest.raises(DataError, match=r"Line 42 of t\.csv has 2 cells"):
        anabranch.load("t.csv")


@pytest.mark.slow
def test_regression_results_are_consistent_across_cli_python_api_and_onnx_export(table, capsys):
    summary = train("price")
    assert capsys.readouterr().out.splitlines()[-1].startswith("test R² 0.9")
    assert run_evaluate()["regression"] == pytest.approx(summary["regression"])
    assert json.loads(Path("run/data.json").read_text())["format"] == 13
    predictions, scores = run_predict("t.csv").prediction.to_numpy(), run_evaluate("--data", "t.csv")["regression"]
    assert scores["r2"] == pytest.approx(metrics.r2_score(table.price, predictions))
    assert scores["mean_absolute_error"] == pytest.approx(
        metrics.mean_absolute_error(table.price, predictions), rel=1e-4
    )
    for model in (anabranch.Predictor.load("run"), fit("mlp", table, target="price", ignore=["kind"])):
        assert model.predict(table[["age", "place", "size"]]) == pytest.approx(predictions, rel=1e-5)
    assert main(["report", "run"]) == 0
    assert "Predictions vs. targets" in Path("run/report.html").read_text()
    reference = pytest.importorskip("onnx.reference")
    assert main(["export", "run", "--format", "onnx"]) == 0
    x = np.float32([table["size"], table.place.map({"a, b": 0, "coast": 1, "town": 2}), table.age]).T
    assert reference.ReferenceEvaluator("run/exported.onnx").run(None, {"x": x})[0][:, 0] == pytest.approx(
        predictions, rel=1e-4
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        "--model dbn",
        "--workers 3 --strategy downpour",
        "--workers 16",
        "--strategy sampled-averaging",
        "--model-parallel 2",
        "--patience 2 --sample-weight size",
        "--sample 0.5 --validation-fraction 0.2",
    ],
)
def test_evaluate_reproduces_regression_metrics_of_training_run(options):
    scores = train("price", "--epochs", "2", *options.split())["regression"]
    assert run_evaluate()["regression"] == pytest.approx(scores)
    assert main(["train", "--resume", "run"]) == 0


@pytest.mark.slow
def test_classification_metrics_match_scikit_learn(table):
    train("kind", "--lr", "0.01")
    predictions, scores = run_predict("t.csv"), run_evaluate("--data", "t.csv")
    assert predictions.label.tolist() == table.kind.tolist()
    expected = metrics.precision_recall_fscore_support(predictions.label, predictions["class"], average=None)[:3]
    assert np.array([scores[name] for name in ("precision", "recall", "f1")]) == pytest.approx(np.array(expected))
    assert scores["auc"] == pytest.approx(
        metrics.roc_auc_score(predictions.label, predictions.iloc[:, 4:], multi_class="ovr")
    )
    worst = scores["mistakes"][0]
    row = table.iloc[worst["line"] - 2]
    assert (float(worst["cells"]["size"]), worst["cells"]["place"]) == (row["size"], row.place)


@pytest.mark.slow
def test_predicting_a_csv_in_chunks_gives_the_same_probabilities_as_in_one_pass(table, monkeypatch):
    train("kind")
    unchunked, before = run_predict("t.csv"), Path("p.csv").read_bytes()
    table.assign(size=[*table["size"][:-1], "big"]).to_csv("bad.csv", index=False)
    monkeypatch.setattr("anabranch.data.tables.delimited._PIECE", 1)
    assert main(["predict", "run", "bad.csv", "--out", "p.csv"]) == 1
    assert Path("p.csv").read_bytes() == before
    new = table.assign(note=["two\nlines", *["ä"] * 199], kind=[None, *table.kind[1:]]).iloc[:, ::-1]
    new.to_csv("new.csv", index=False, sep=";", decimal=",", encoding="cp1252")
    predictions = run_predict("new.csv")
    assert predictions.line.tolist() == [2, *range(4, 203)]
    assert predictions.probability.tolist() == pytest.approx(unchunked.probability.tolist(), abs=1e-5)
    assert [main(["predict", "run", "new.csv", "--out", out]) for out in ("new.csv", "t.csv", "run/data.json")] == [
        2
    ] * 3


def test_predict_warns_about_unseen_category_and_new_missing_value(table):
    trained = fit("mlp", (table[["size", "place"]], table.price > 1e5))
    with (
        pytest.warns(UserWarning, match="such as 'moon'"),
        pytest.warns(UserWarning, match="'size' has missing values"),
    ):
        assert trained.predict({"place": "moon", "size": None}).dtype == bool
    with pytest.raises(DataError, match="column 'size', which is missing"):
        trained.predict(table[["place"]])


def test_predict_scales_uint8_inputs_of_custom_module():
    x = torch.randint(256, (40, 4, 4), dtype=torch.uint8)
    module = nn.Sequential(nn.Conv1d(4, 3, 4), nn.Flatten(), nn.Linear(3, 2))
    trained = fit(module, (x, np.array(["no", "yes"] * 20)), epochs=1)
    assert trained.predict_proba(x) == pytest.approx(module(x / 255).softmax(1).detach().numpy(), abs=1e-6)
    assert (trained.classes.tolist(), trained.transform(x).shape) == (["no", "yes"], (40, 3))
    with pytest.raises(UsageError, match="has 4 features, but the model was trained on 16"):
        trained.predict(x[0])


@pytest.mark.slow
def test_predict_classifies_image_folder_and_single_image_file():
    for number in range(20):
        (folder := Path("pictures", ("day", "night")[number % 2])).mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), (200, 40)[number % 2]).save(folder / f"{number}.png")
    assert main(["train", "--data", "pictures", "--model", "mlp", "--out", "run"]) == 0
    predictions = run_predict("pictures")
    assert [Path(file).parent.name for file in predictions.file] == predictions["class"].tolist()
    assert run_predict("pictures/night/1.png")["class"].tolist() == ["night"]


@pytest.mark.slow
def test_class_weights_and_equivalent_sample_weights_train_identical_models(table):
    data = table.drop(columns="price")
    by_class = fit("mlp", data, target="kind", class_weight={"dear": 0.25}, workers=3)
    by_row = fit("mlp", data, target="kind", sample_weight=np.where(table.kind == "dear", 0.25, 1), workers=3)
    assert by_class.summary["weights_sha256"] == by_row.summary["weights_sha256"]
    for weights in ({"class_weight": {"dear": 0}}, {"sample_weight": table.kind != "dear"}):
        assert "dear" not in fit("mlp", data, target="kind", workers=3, **weights).predict(data)
    with pytest.raises(UsageError, match="Did you mean 'dear'"):
        fit("mlp", data, target="kind", class_weight="daer=2")


@pytest.mark.slow
def test_training_can_be_rerun_from_its_saved_config_file():
    """The original run uses --sample and --max-seconds."""
    assert train("kind", "--max-seconds", "0", "--sample", "0.25")["examples"] == 40
    assert main(["train", "--config", "run/config.toml"]) == 0
    assert len(list(Path("runs").glob("*/summary.json"))) == 1


def test_failing_experiment_tracker_does_not_stop_training(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "mlflow", mlflow := MagicMock(__spec__=True))
    mlflow.log_metrics.side_effect = [None, ConnectionError("down")]
    assert train("kind", "--track", "mlflow")["tasks"][0]["epochs"] == 8
    assert [call.kwargs["step"] for call in mlflow.log_metrics.call_args_list] == [1, 2]
    assert "Logging to mlflow is disabled" in capsys.readouterr().err


def test_predicting_on_a_short_csv_reuses_the_training_column_types(table):
    table["place"] = np.resize(["1.10", "1.1", "beta", "alpha", "rc", "dev", "C"], 200)
    table["shop_id"] = table.age
    trained = fit("mlp", table, target="price", ignore="kind", epochs=1)
    rows = table[["place", "size", "age", "shop_id"]][:3].copy()
    rows.iloc[2, 1:] = np.nan  # This row must not be mistaken for a footer.
    for count in (1, 2, 3):
        rows[:count].to_csv("few.csv", index=False)
        assert trained.predict("few.csv") == pytest.approx(trained.predict(rows[:count]))
    assert trained.predict(rows.assign(place="C#")) == pytest.approx(trained.predict(rows.assign(place="Go")))
    with pytest.raises(DataError, match="8 columns"):
        trained.predict([[50, "rc", None, 1, 1e5, 2, 3, 4]])


def test_held_out_dataframe_columns_are_matched_by_name(table):
    x = table[["size", "price"]]
    data, _ = anabranch.data.as_dataset((x, table.kind), (x[["price", "size"]], table.kind))
    assert torch.equal(data.train.features, data.test.features)


def test_identical_rows_get_identical_predictions_with_sampled_binarization(table):
    trained = fit("mlp", table, target="kind", binarise="sampled", epochs=1)
    assert "[0, 1]" in trained.predictor.preparation.description
    assert np.ptp(trained.predict_proba(table.iloc[[0] * 9]), axis=0).max() < 1e-6


def test_data_summary_says_that_only_numeric_columns_are_scaled():
    assert "; numeric values 1 to " in train("kind", "--epochs", "1")["read"]
