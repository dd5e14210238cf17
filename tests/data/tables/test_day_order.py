"""The order of day and month in new rows, and `load` with a target."""

import numpy as np
import pandas as pd
import pytest
import torch

import anabranch
from anabranch.errors import DataError, UsageError
from anabranch.utils.notices import Notice

ISO, DOTS, EUROPEAN, AMERICAN = "%Y-%m-%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y"


def make_table(form, start="2021-01-01", days=90):
    dates = pd.date_range(start, periods=days)
    return pd.DataFrame({"day": dates.strftime(form), "visitors": 20.5 + dates.day_of_year})


def fit(form):
    return anabranch.fit("mlp", make_table(form), target="visitors", epochs=1, progress=False)


@pytest.mark.parametrize(
    ("trained", "new", "order"),
    [(ISO, DOTS, "day first"), (ISO, AMERICAN, "month first"), (EUROPEAN, EUROPEAN, "day first, as in training")],
)
def test_ambiguous_dates_get_a_notice(trained, new, order):
    result = fit(trained)
    with pytest.warns(Notice, match=f"ambiguous and are read with the {order}"):
        predicted = result.predict(make_table(new, "2021-03-02", 7))
    assert np.array_equal(predicted, result.predict(make_table(ISO, "2021-03-02", 7)))


@pytest.mark.parametrize("new", [DOTS, EUROPEAN, AMERICAN])
def test_new_dates_that_show_their_order_are_read_so(new):
    result = fit(ISO)
    assert np.array_equal(result.predict(make_table(new, days=20)), result.predict(make_table(ISO, days=20)))


@pytest.mark.parametrize(("trained", "new"), [(AMERICAN, EUROPEAN), (EUROPEAN, AMERICAN)])
def test_an_order_that_contradicts_the_training_table_is_an_error(trained, new):
    with pytest.raises(DataError, match="Expected a date with the"):
        fit(trained).predict(make_table(new, days=20))


def test_test_table_shows_the_order_if_the_training_table_does_not(tmp_path):
    make_table(ISO).to_csv(tmp_path / "train.csv", index=False)
    make_table(DOTS, "2021-02-02", 2).to_csv(tmp_path / "test.csv", index=False)
    with pytest.warns(Notice, match="read with the day first"):
        anabranch.load(str(tmp_path / "train.csv"), test=str(tmp_path / "test.csv"), target="visitors")


@pytest.mark.filterwarnings("ignore:Categorical columns")
@pytest.mark.parametrize("target", ["cost", "late"])
def test_load_with_a_target_gives_the_data_of_fit(target, tmp_path):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"weight": rng.uniform(200, 4000, 100), "cost": rng.uniform(5, 9, 100)})
    table.assign(late=rng.choice(["yes", "no"], 100)).to_csv(path := str(tmp_path / "freight.csv"), index=False)
    trained = anabranch.fit("mlp", path, target=target, epochs=1, progress=False, out=tmp_path / "run")
    stored = anabranch.data.DataRecord.from_json((tmp_path / "run/data.json").read_text())
    dataset = anabranch.load(path, target=target)
    assert anabranch.data.compute_fingerprint(dataset.train, dataset.test, dataset.classes) == stored.fingerprint
    assert trained.model(dataset.test.take(torch.arange(3)).x).shape == (3, dataset.outputs)
    with pytest.raises(UsageError, match="Remove one of them"):
        anabranch.load(path, target=target, labels=target)
