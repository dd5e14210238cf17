"""The default model and options of a run with a target column."""

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import r2_score

import anabranch
from anabranch.cli.main import main
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import read_toml


def make_table(rows, seed):
    """Return a table whose target is a pure interaction, of which a linear model explains nothing."""
    rng = np.random.default_rng(seed)
    hour, day = rng.uniform(-1, 1, rows), rng.choice(["work", "rest"], rows)
    return pd.DataFrame({"hour": hour, "day": day, "demand": np.sin(5 * hour) * np.where(day == "work", 1, -1)})


@pytest.mark.slow
def test_target_selects_the_defaults_for_tables(tmp_path):
    make_table(100, 0).to_csv(table := tmp_path / "table.csv", index=False)
    options = ["--target", "demand", "--epochs", "1", "--out", str(tmp_path / "run")]
    assert main(["train", "--data", str(table), *options]) == 0
    config = read_toml(tmp_path / "run" / "config.toml", Config())
    assert (config.model.model, config.data.scale, config.training.schedule) == ("mlp:3-128-128-1", "robust", "cosine")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Each of the", "ignore:Categorical columns")
@pytest.mark.parametrize("workers", [1, 3])
def test_target_defaults_learn_an_interaction(workers):
    fit = anabranch.fit("mlp", make_table(800, 0), target="demand", workers=workers, progress=False)
    new = make_table(200, 1)
    assert r2_score(new["demand"], fit.predict(new)) > 0.9


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Each of the", "ignore:Categorical columns")
@pytest.mark.parametrize(("epochs", "factor"), [(20, 0.2), (5, 0.8), (2, 1)])
def test_target_defaults_lower_the_learning_rate_of_a_long_run_on_a_small_table(tmp_path, epochs, factor):
    def find_rate(rows):
        options = {"target": "demand", "epochs": epochs, "batch_size": 50, "progress": False}
        anabranch.fit("mlp", make_table(rows, 0), out=tmp_path / str(rows), **options)
        return read_toml(tmp_path / str(rows) / "config.toml", Config()).training.learning_rate

    assert find_rate(1200) == pytest.approx(find_rate(1300) * factor)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Each of the", "ignore:Categorical columns")
def test_target_defaults_keep_the_learning_rate_of_a_classifier_on_a_small_table(tmp_path):
    def find_rate(rows):
        anabranch.fit("mlp", make_table(rows, 0), target="day", batch_size=50, out=tmp_path / str(rows), progress=False)
        return read_toml(tmp_path / str(rows) / "config.toml", Config()).training.learning_rate

    assert find_rate(1200) == find_rate(1300)
