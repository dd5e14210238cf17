"""Predictions for tables are the same from files, frames and exported models, and come back in the user's terms."""

import json
import shutil
import warnings
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from onnx import TensorProto, checker, helper, load
from onnx.reference import ReferenceEvaluator
from scipy.special import softmax

import anabranch
from anabranch.cli.main import main

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fit(data, model="mlp", **options):
    return anabranch.fit(model, data, **{"target": "target", "epochs": 2, "out": "run", "progress": False} | options)


def run_onnx(x):
    with np.errstate(all="ignore"):
        return ReferenceEvaluator("run/exported.onnx").run(None, {"x": x})[0]


def draw_column(kind, rng, n):
    """Draw a column whose last quarter, which is not trained on, has unseen and extreme values."""
    new = (np.arange(n) >= 3 * n // 4) & (rng.random(n) < 0.2)
    match kind:
        case "normal":
            return np.where(new, rng.choice([-1e7, 1e9], n), rng.normal(50, 10, n).round(3))
        case "skewed":
            return rng.lognormal(0, 2.5, n).round(4) * np.where(new, 1e5, 1)
        case "count":
            return rng.poisson(3, n) + 500 * new
        case "stamp":
            return 1.7e9 + rng.uniform(0, 600, n).round(2)
        case "constant":
            return 7.0 + new
        case "flag":
            return rng.random(n) < 0.3
        case "word":
            words = ["red", "a, b", "grün", "3+", *(f"rare {letter}" for letter in "abcdef")]
            return np.where(new, "unseen", rng.choice(words, n, p=[0.4, 0.3, 0.17, 0.1, *[0.005] * 6]))
        case "code":
            return np.where(new, "00999", rng.choice(["00501", "02134", "10001", "90210"], n))
        case "day":
            return pd.Timestamp("2019-12-01") + pd.to_timedelta(rng.integers(0, 900, n) - 25_000 * new, "D")
    return pd.Timestamp("2024-02-20") + pd.to_timedelta(rng.integers(0, 30 * 86_400, n), "s")


def draw_table(seed, n=320):
    rng = np.random.default_rng(seed)
    kinds = ["normal", "skewed", "count", "stamp", "constant", "flag", "word", "code", "day", "time"]
    table = pd.DataFrame({kind: draw_column(kind, rng, n) for kind in rng.permutation(kinds)[: rng.integers(6, 11)]})
    for name in table:  # missing values: never, only in new rows, or everywhere
        table[name] = table[name].mask((np.arange(n) >= rng.choice([n, 3 * n // 4, 0])) & (rng.random(n) < 0.15))
    table["signal"] = signal = rng.normal(size=n).round(3)
    targets = [
        np.exp(5 + 2 * signal).round(3),
        np.where(signal > 0, "007", "010"),
        3 * signal,
        np.digitize(signal, [-1, 1]),
    ]
    table["target"] = targets[seed % 4]
    return table[: 3 * n // 4], table[3 * n // 4 :]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_mixed_tables_give_equal_predictions_from_files_frames_and_onnx(seed):
    train, new = draw_table(seed)
    style = {"sep": ";", "decimal": ","} if seed % 4 in (1, 2) else {}
    train.to_csv("train.csv", index=False, **style)
    new.iloc[:, ::-1].to_csv("new.csv", index=False, **style)
    new.to_parquet("new.parquet")
    trained = fit(train if seed % 5 == 3 else "train.csv", log_target="yes" if seed % 4 == 0 else None)
    predictor = anabranch.Predictor.load("run")
    assert predictor.classifies == bool(seed % 2)
    assert set(predictor.preparation.columns) == set(train) - {"target"}
    predict = predictor.predict_proba if predictor.classifies else predictor.predict
    expected = (trained.predict_proba if predictor.classifies else trained.predict)(new)
    assert np.isfinite(expected).all()
    assert len(np.unique(expected)) > len(new) / 2
    for rows in (new, "new.csv", "new.parquet"):
        np.testing.assert_array_equal(predict(rows), expected)
    for source in ("new.csv", "new.parquet"):
        assert main(["predict", "run", source, "--out", "p.parquet"]) == 0
        assert pd.read_parquet("p.parquet").label.tolist() == new.target.tolist()
    new[:1].to_csv("one.csv", index=False, **style)
    np.testing.assert_allclose(predict("one.csv"), expected[:1], rtol=1e-5, atol=1e-5)

    assert main(["export", "run", "--format", "onnx"]) == 0
    checker.check_model("run/exported.onnx", full_check=True)
    # The input is built as the manual describes it, without Anabranch.
    columns = []
    for column in json.loads(Path("run/data.json").read_text())["encoding"]:
        values = new[column["name"]]
        if column["categories"]:
            values = np.where(values.isna(), np.nan, pd.Index(column["categories"]).get_indexer(values.astype(str)))
        elif values.dtype.kind == "M":
            values = (values - pd.Timestamp(0)).dt.total_seconds()
        columns.append(values.astype(float))
    dtype = helper.tensor_dtype_to_np_dtype(load("run/exported.onnx").graph.input[0].type.tensor_type.elem_type)
    for x in (np.column_stack(columns).astype(dtype), predictor.export_inputs("new.csv")):
        outputs = run_onnx(x)
        actual = softmax(outputs, 1) if predictor.classifies else outputs[:, 0]
        np.testing.assert_allclose(actual, expected, rtol=2e-5, atol=1e-5)


@pytest.mark.parametrize(
    ("values", "dtype"),
    [
        (np.linspace(0, 1, 60), np.float32),
        (np.arange(60) % 2 + 100_000, np.float32),
        (np.linspace(0, 600, 60) + 1.7e9, np.float64),
        (pd.date_range("2020-01-01", periods=60, freq="7h"), np.float64),
    ],
)
def test_exported_inputs_are_float64_only_if_a_column_needs_it(values, dtype):
    table = pd.DataFrame({"value": values, "target": ["low"] * 30 + ["high"] * 30, "other": np.sin(np.arange(60))})
    assert fit(table).predictor.export_inputs(table).dtype == dtype


@pytest.mark.slow
def test_evaluate_and_printed_pytorch_code_agree_with_predict(capsys):
    train, new = draw_table(0)
    predictor = fit(train, log_target="yes").predictor
    expected = predictor.predict(new)
    new.to_csv("new.csv", index=False)
    assert main(["evaluate", "run", "--data", "new.csv", "--json", "e.json"]) == 0
    error = json.loads(Path("e.json").read_text())["regression"]["mean_absolute_error"]
    assert error == pytest.approx(np.abs(expected - new.target).mean(), rel=1e-5)
    capsys.readouterr()
    assert main(["export", "run"]) == 0
    printed, names = capsys.readouterr().out, {}
    exec(printed[printed.index("import torch") :], names)
    outputs = names["model"](torch.from_numpy(predictor.export_inputs(new, "scaled"))).detach()
    assert predictor.preparation.targets.inverse_transform(outputs)[:, 0].numpy() == pytest.approx(expected, rel=1e-5)


@pytest.mark.slow
def test_evaluate_can_scale_a_table_by_its_own_statistics():
    x = np.random.default_rng(0).normal(size=200)
    table = pd.DataFrame({"x": x, "color": ["red", "blue"] * 100, "target": np.where(x > 0, "high", "low")})
    fit(table, epochs=20)
    table.assign(x=1000 * x + 5000).to_csv("other_units.csv", index=False)
    errors = []
    for options in ([], ["--scale", "standard"]):
        assert main(["evaluate", "run", "--data", "other_units.csv", "--json", "e.json", *options]) == 0
        errors.append((scores := json.loads(Path("e.json").read_text()))["error"])
    assert errors[0] > 0.3 > 0.1 > errors[1]
    for mistake in scores["mistakes"]:
        assert float(mistake["cells"]["x"].replace(",", "")) == pytest.approx(
            1000 * x[mistake["line"] - 2] + 5000, abs=1
        )


@pytest.mark.slow
def test_export_of_a_stored_run_without_column_types_keeps_float32():
    stored = Path(__file__).parents[1] / "migrations/stored/predictions"
    shutil.copytree(stored / "price", "run")
    assert main(["export", "run", "--format", "onnx"]) == 0
    graph = load("run/exported.onnx").graph
    assert [value.type.tensor_type.elem_type for value in (*graph.input, *graph.output)] == [TensorProto.FLOAT] * 2
    table, predictor = pd.read_csv(stored / "new.csv"), anabranch.Predictor.load("run")
    columns = [
        pd.Index(each.categories).get_indexer(table[each.name].fillna("")) if each.categories else table[each.name]
        for each in predictor.preparation.encoding
    ]
    with warnings.catch_warnings(action="ignore"):
        assert run_onnx(np.float32(columns).T)[:, 0] == pytest.approx(predictor.predict(table), rel=1e-3)


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        (["00501", "10001"], ["00501", "10001"]),
        (["-3", "12"], [-3, 12]),
        (["0.0", "1.0"], [0, 1]),
        (["False", "True"], [False, True]),
        (["1.1", "1.10"], None),
    ],
)
@pytest.mark.slow
def test_labels_of_a_file_come_back_as_written(written, expected):
    Path("t.csv").write_text("x,target\n" + "".join(f"{n % 2 + n / 1e3},{written[n % 2]}\n" for n in range(60)))
    trained, expected = fit("t.csv", epochs=20, categorical=None if expected else "target"), expected or written
    assert list(map(repr, trained.predict("t.csv").tolist())) == list(map(repr, expected * 30))
    for out in ("p.csv", "p.parquet"):
        assert main(["predict", "run", "t.csv", "--out", out]) == 0
    text, typed = pd.read_csv("p.csv", dtype=str), pd.read_parquet("p.parquet")
    assert text["class"].tolist() == text.label.tolist() == written * 30
    assert typed["class"].tolist() == typed.label.tolist() == expected * 30
    assert list(text) == list(typed) == ["line", "label", "class", "probability", *written]


@pytest.mark.parametrize("dtype", ["str", "int16", "Int64", "float32", "bool", "category"])
def test_labels_of_a_frame_come_back_in_their_dtype(dtype):
    labels = pd.Series([0, 1] * 20).astype(dtype)
    fit(pd.DataFrame({"x": np.linspace(0, 1, 40), "target": labels}), epochs=1)
    classes, expected = anabranch.Predictor.load("run").classes, np.array(list(labels[:2].to_numpy()))
    assert (classes.tolist(), classes.dtype) == (expected.tolist(), expected.dtype)


@pytest.mark.sampled
@pytest.mark.parametrize("source", ["new.csv", "new.parquet"])
@pytest.mark.parametrize("out", ["p.csv", "p.parquet"])
@pytest.mark.slow
def test_kept_columns_are_copied_unchanged(source, out, monkeypatch):
    x = np.random.default_rng(0).normal(size=300).round(2)
    trained = fit(pd.DataFrame({"x": x, "target": 2.5 * x}), epochs=1)
    ids = ["007", "1.10", "1e3", "12345678901234567890", "5"] * 59 + ["NA", "", 'a, "b"', "None", "8"]
    new = pd.DataFrame({"id": ids, "x": [f"{value:.3f}" for value in x], "prediction": "old"})
    new.to_csv("new.csv", index=False)
    new.to_parquet("new.parquet")
    monkeypatch.setattr("anabranch.data.tables.delimited._PIECE", 1)
    monkeypatch.setattr("anabranch.api.rows._CHUNK_VALUES", 64)
    assert main(["predict", "run", source, "--keep", "1,x,prediction", "--out", out]) == 0
    result = pd.read_csv(out, dtype=str, na_filter=False) if out == "p.csv" else pd.read_parquet(out)
    assert result[["id", "x", "input prediction"]].to_numpy().tolist() == new.to_numpy().tolist()
    assert result.prediction.astype(float).tolist() == pytest.approx(trained.predict(x[:, None]), abs=1e-5)


def test_invalid_keep_or_output_format_is_a_usage_error(capsys):
    pd.DataFrame({"x": np.linspace(0, 1, 40), "target": ["a", "b"] * 20}).to_csv("t.csv", index=False)
    np.save("x.npy", np.zeros((3, 1)))
    fit("t.csv", epochs=1)
    for arguments, message in [
        ("t.csv --keep id", "Found no column 'id' in t.csv for --keep"),
        ("t.csv --out p.xlsx", "ends in .csv or .parquet"),
        ("x.npy --keep x", "--keep selects table columns"),
    ]:
        assert main(["predict", "run", *arguments.split()]) == 2
        assert message in capsys.readouterr().err


def test_notes_appear_once_for_all_chunks(monkeypatch):
    x = np.random.default_rng(0).normal(size=(100, 2))
    trained = fit(pd.DataFrame({"x1": x[:, 0], "x2": x[:, 1], "color": ["red", "blue"] * 50, "target": x.sum(1)}))
    far = 1e3 * np.arange(1, 61)
    monkeypatch.setattr("anabranch.api.rows._CHUNK_VALUES", 32)
    with warnings.catch_warnings(record=True) as notes:
        warnings.simplefilter("always")
        trained.predict(pd.DataFrame({"x1": far, "x2": -far, "color": [f"hue {n}" for n in range(60)], "more": 1}))
    for name in ("x1", "x2", "color", "more"):
        assert sum(f"'{name}'" in str(note.message) for note in notes) == 1


@pytest.mark.slow
def test_memory_of_predict_does_not_grow_with_the_encoded_width():
    rng = np.random.default_rng(0)
    codes = np.array([first + second for first in "ABCDEFGHJK" for second in "BCDFGHJKLM"])
    table = pd.DataFrame(codes[rng.integers(0, 100, (24_000, 8))]).add_prefix("code ")
    predictor = fit(table[:4000].assign(target=["no", "yes"] * 2000), "mlp:800-2", epochs=1).predictor
    table.to_csv("new.csv", index=False)
    table.to_parquet("new.parquet")
    for rows in (table, "new.csv", "new.parquet"):
        sizes = [predictor.preprocess(chunk).features.nbytes for chunk in predictor.read_chunks(rows)]
        assert max(sizes) <= 32 << 20 < sum(sizes) / 2
