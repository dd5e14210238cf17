"""Data with two values get binary units in an RBM, and its samples have those values."""

import json

import numpy as np
import pandas as pd
import pytest

import anabranch
from anabranch.training.run_directory import RunDirectory

pytestmark = pytest.mark.slow

RANDOM = np.random.default_rng(0)
BITS = (RANDOM.random((200, 1)) < 0.5) ^ (RANDOM.random((200, 4)) < 0.1)
PAIRS = [(-1, 1), (1, 2), (-0.5, 0.5), (0.25, 0.75), (0, 100)]


def fit(data, **options):
    return anabranch.fit("dbn:4-3", data, epochs=2, finetune_epochs=0, progress=False, **options)


def write_table(tmp_path, columns):
    pd.DataFrame(columns, columns=list("abcd")).to_csv(tmp_path / "rows.csv", index=False)
    return str(tmp_path / "rows.csv")


@pytest.mark.parametrize(("low", "high"), PAIRS)
@pytest.mark.parametrize("source", ["table", "file", "array"])
def test_samples_have_the_two_values(source, low, high, tmp_path):
    values = np.where(BITS, high, low)
    np.save(tmp_path / "rows.npy", values)
    if source == "table":
        result = fit(write_table(tmp_path, values), labels="none")
    else:
        result = fit(str(tmp_path / "rows.npy") if source == "file" else (values, BITS[:, 0].astype(int)))
    assert result.predictor.config.model.units == "bernoulli"
    assert set(np.unique(result.density.sample(50, steps=3))) == {low, high}


def test_two_valued_columns_beside_numbers_get_binary_units_and_are_stored(tmp_path):
    columns = np.column_stack([np.where(BITS[:, 0], 1, -1), BITS[:, 1] + 1, BITS[:, 2], RANDOM.normal(size=200)])
    fit(write_table(tmp_path, columns), labels="none", out=tmp_path / "run")
    encoding = RunDirectory(tmp_path / "run").read_data_record().preparation.encoding
    assert [column.units[0] for column in encoding] == ["binary", "binary", "binary", "continuous"]
    assert json.loads((tmp_path / "run/data.json").read_text())["format"] == 13
    samples = anabranch.Density.load(tmp_path / "run").sample(50, steps=3)
    assert [set(samples[name]) for name in "abc"] == [{-1, 1}, {1, 2}, {0, 1}]
