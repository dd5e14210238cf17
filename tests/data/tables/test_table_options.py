"""Options for column types, separate test sets, and models sized for the encoding of earlier releases."""

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.datasets import load_svmlight_files

import anabranch
from anabranch.cli.main import main
from anabranch.data import as_dataset, load, load_unscaled
from anabranch.errors import DataError, UsageError
from anabranch.training.config.arguments import TrainArguments, as_config, parse

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")

QUICK = {"epochs": 1, "progress": False}


def make_table(rows=120, seed=0):
    rng = np.random.default_rng(seed)
    frame = pd.DataFrame(
        {
            "size": rng.normal(size=rows).round(3),
            "color": rng.choice(["red", "green", "blue"], rows),
            "zone": rng.choice([10, 20, 30, 40], rows),
        }
    )
    return frame.assign(label=np.where(frame["size"] > 0, "big", "small"))


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_table().to_csv("fit.csv", index=False)
    make_table(30, 1).to_csv("held.csv", index=False)
    return tmp_path


def get_types(dataset):
    return {column.name: column.type for column in dataset.preparation.table.columns}


def test_categorical_overrides_the_type_in_files_frames_and_pairs(files):
    frame = make_table()
    assert get_types(load("fit.csv"))["zone"] == "numeric"
    for data in ("fit.csv", frame, (frame[["size", "zone"]], frame["label"])):
        assert get_types(as_dataset(data, categorical_columns=["zone"])[0])["zone"] == "categorical"


def test_numeric_overrides_the_dtype_of_a_frame():
    frame = make_table().astype({"zone": "category"})
    assert get_types(as_dataset(frame)[0])["zone"] == "categorical"
    assert get_types(as_dataset(frame, numeric_columns=["zone"])[0])["zone"] == "numeric"


def test_repeated_column_options_are_merged():
    config = as_config(parse(["--categorical", "a", "--categorical", "b,c"], "train", "", TrainArguments))
    assert list(config.load_arguments["categorical_columns"]) == ["a", "b", "c"]


@pytest.mark.parametrize("option", [{"categorical_columns": ["a"]}, {"numeric_columns": ["a"]}, {"log_target": "yes"}])
def test_table_options_are_rejected_where_they_would_be_ignored(files, option):
    with pytest.raises(UsageError, match="not a table"):
        load("digits", **option)
    with pytest.raises(UsageError, match="only to tables"):
        as_dataset((torch.rand(10, 2), torch.arange(10) % 2), **option)


def test_log_target_changes_the_training_targets():
    frame = make_table().assign(label=lambda table: np.exp(table["size"] / 2))
    for choice, expected in (("yes", np.log(frame["label"])), ("no", frame["label"])):
        targets = as_dataset(frame, frame, problem="regression", log_target=choice)[0].train.labels[:, 0]
        assert np.corrcoef(targets, expected)[0, 1] > 0.9999


@pytest.mark.parametrize("suffix", ["csv", "parquet", "test"])
def test_a_test_file_is_encoded_like_the_same_rows_of_the_training_file(files, suffix):
    frame = make_table()
    rows = np.flatnonzero(frame["color"] != "blue")[::-1][:20].copy()
    getattr(frame.iloc[rows, ::-1], "to_parquet" if suffix == "parquet" else "to_csv")(f"part.{suffix}", index=False)
    dataset = load("fit.csv", test=f"part.{suffix}")
    assert len(dataset.train) == len(frame)
    assert torch.equal(dataset.test.features, dataset.train.features[rows])
    assert torch.equal(dataset.test.labels, dataset.train.labels[rows])


def test_the_test_set_does_not_influence_the_types_or_the_encoding(files):
    train = make_table().assign(rooms=["1", "2", "3+"] * 40)
    test = make_table(30, 1).assign(rooms="2", color="pink", size=1e6)
    train.to_csv("fit.csv", index=False)
    test.to_csv("held.csv", index=False)
    for data, other in (("fit.csv", "held.csv"), (train, test)):
        dataset, alone = as_dataset(data, other)[0], as_dataset(data, data)[0]
        assert dataset.preparation.table == alone.preparation.table
        assert torch.equal(dataset.train.features, alone.train.features)


@pytest.mark.parametrize("first", [0, 1])
def test_a_narrower_svmlight_test_file_is_aligned_as_in_scikit_learn(files, first):
    (files / "a.svm").write_text(f"1 {first}:0.5 4:2\n0 2:1.5\n1 3:1\n")
    (files / "b.svm").write_text("0 2:7.5\n1 1:3\n")
    expected = load_svmlight_files(["a.svm", "b.svm"])[2].toarray()
    assert np.array_equal(load_unscaled("a.svm", test="b.svm").test.features, expected)


def test_array_files_must_have_the_same_features(files):
    for name, width in (("a", 3), ("b", 3), ("c", 4)):
        np.savez(name, x=np.full((6, width), ord(name) + 0.5), y=np.arange(6) % 2)
    assert load_unscaled("a.npz", test="b.npz").test.features.unique().tolist() == [98.5]
    with pytest.raises(DataError, match=r"shape \[3\], but those in c.npz have \[4\]"):
        load("a.npz", test="c.npz")


def test_weights_follow_their_rows_when_rows_without_a_target_are_dropped():
    frame = make_table(20)
    frame.loc[[2, 5], "label"] = None
    weights = as_dataset(frame, frame, weights=np.arange(1.0, 21))[0].train.weights
    assert np.allclose(weights / weights[0], np.delete(np.arange(1.0, 21), [2, 5]))


@pytest.mark.slow
def test_a_run_stores_its_test_file_and_finds_it_again(files, capsys):
    result = anabranch.fit("mlp", "fit.csv", test=files / "held.csv", target="label", out="run", **QUICK)
    assert "120 training and 30 test" in result.data_description
    (files / "held.csv").rename("run/held.csv")
    assert main(["evaluate", "run"]) == 0
    assert f"{100 * result.test_error:.2f}" in capsys.readouterr().out
    (files / "run/held.csv").unlink()
    assert main(["evaluate", "run"]) != 0
    assert "--test-data PATH" in capsys.readouterr().err


def test_a_model_that_fits_neither_encoding_is_rejected_with_the_current_width(files):
    with pytest.raises(UsageError, match=f"has {load('fit.csv').train.width} features"):
        anabranch.fit("mlp:99-2", "fit.csv", **QUICK)
