"""What `train` and `fit` check in a table before they drop a column, split the rows or transform a value."""

import datetime
import json
import warnings

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.ensemble import ExtraTreesClassifier, ExtraTreesRegressor

import anabranch
from anabranch.data.tables.encoding import _count_days_in_month
from anabranch.errors import DataError, UsageError
from anabranch.utils.notices import Notice
from anabranch.utils.table_writer import escape_formulas

NAMES = ["id", "ID", "day", "index", "financial_aid", "user_id", "rowId", "key", "no", "number", "year", "Unnamed", "x"]


def load(frame, path, **options):
    """Return the dataset of `frame` as `train` reads it, and the notices."""
    frame.to_csv(path, index=False)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", Notice)
        data = anabranch.load(str(path), **{"labels": "y", "problem": "auto"} | options)
    return data, " ".join(str(each.message) for each in caught)


def score_memorizer(data):
    """Return the test R², or the share of the majority's errors avoided, of a model that knows its training rows."""
    train, test = (part.take(torch.arange(len(part)), torch.float64) for part in (data.train, data.test))
    if data.train.has_targets:
        model = ExtraTreesRegressor(15, random_state=0).fit(train.x, train.y.ravel())
        return model.score(test.x, test.y.ravel())
    accuracy = ExtraTreesClassifier(15, random_state=0).fit(train.x, train.y).score(test.x, test.y)
    return 1 - (1 - accuracy) / (1 - float(test.y.bincount().max()) / len(test.y))


def draw_table(seed, *, has_signal):
    rng = np.random.default_rng(seed)
    rows = int(rng.integers(300, 600))
    kinds = [np.arange(rows), rng.permutation(3 * rows)[:rows], rng.normal(size=rows), rng.integers(0, 40, rows)]
    cause = kinds[seed % 4]
    y = (cause - cause.mean()) / cause.std() * has_signal + 0.1 * rng.normal(size=rows)
    frame = pd.DataFrame(dict(zip(rng.permutation(NAMES)[:3], [cause, *rng.normal(size=(2, rows))], strict=True)))
    frame["y"] = y if seed // 4 % 2 else np.where(y > 0, "high", "low")
    repeats = rng.choice(["none", "copies", "visits"])
    if repeats != "none":
        frame = frame.loc[frame.index.repeat(rng.integers(2, 5, rows))].reset_index(drop=True)
    if repeats == "visits":  # The same subject is measured again.
        frame[frame.columns[2]] += 0.01 * rng.normal(size=len(frame))
    frame = frame.sample(frac=1, random_state=seed) if rng.integers(2) else frame
    return frame[rng.permutation(frame.columns)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(32))
def test_a_signal_survives_any_column_name_row_order_and_duplicates(seed, tmp_path):
    data, notices = load(draw_table(seed, has_signal=True), tmp_path / "t.csv", seed=seed)
    assert score_memorizer(data) > 0.6, notices


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(32))
def test_noise_does_not_score_far_above_chance_without_a_warning(seed, tmp_path):
    data, notices = load(draw_table(seed, has_signal=False), tmp_path / "t.csv", seed=seed)
    assert score_memorizer(data) < 0.3 or "may be too good" in notices


def test_independent_rows_get_no_warning_and_each_class_its_share(tmp_path):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame(
        {"a": rng.normal(size=200), "b": rng.integers(0, 5, 200), "y": ["rare"] * 10 + ["usual"] * 190}
    )
    for seed in range(5):
        data, notices = load(frame, tmp_path / "t.csv", seed=seed)
        assert "too good" not in notices
        assert data.test.labels.bincount().tolist() == [2, 38]


@pytest.mark.parametrize("is_regression", [False, True])
def test_rounded_measurement_in_a_table_sorted_by_its_target_is_no_identifier(is_regression, tmp_path):
    rng = np.random.default_rng(0)
    y = np.sort(rng.normal(size=1500)) if is_regression else np.repeat([*"abc"], 500)
    frame = pd.DataFrame({"length": rng.integers(180, 220, 1500), "mass": rng.normal(size=1500), "y": y})
    assert "too good" not in load(frame, tmp_path / "t.csv")[1]


def test_row_numbers_of_a_table_sorted_by_class_are_dropped(tmp_path):
    frame = pd.DataFrame({"n": range(90), "a": np.random.default_rng(0).normal(size=90), "y": np.repeat([*"abc"], 30)})
    data, notices = load(frame, tmp_path / "t.csv")
    assert data.train.width == 1
    assert "row numbers or IDs. To train on it" in notices


@pytest.mark.parametrize(("cell", "value"), [("(12.5)", -12.5), ("12.5-", -12.5), ("<0.32", 0.32)])
def test_spreadsheet_notation_is_read_as_numbers(cell, value, tmp_path):
    cells = [cell if row % 3 == 0 else f"{row}.25" for row in range(61)]
    pd.DataFrame({"a": cells, "y": np.arange(61) % 2}).to_csv(path := tmp_path / "t.csv", index=False)
    with pytest.warns(Notice, match="Reading cells such as"):
        data = anabranch.load(str(path), labels="y", scale="none")
    values = torch.cat([data.train.features, data.test.features])[:, 0]
    assert sorted(values.tolist()) == pytest.approx(sorted(row + 0.25 if row % 3 else value for row in range(61)))


def test_a_row_of_totals_is_skipped_but_a_large_last_row_is_not(tmp_path):
    frame = pd.DataFrame(np.random.default_rng(0).uniform(1, 9, (40, 3)).round(2), columns=["a", "b", "y"])
    for factor, rows in (1, 40), (1.01, 41):
        data, notices = load(pd.concat([frame, (factor * frame.sum()).to_frame().T]), tmp_path / "t.csv")
        assert len(data.train) + len(data.test) == rows
        assert ("holds the totals" in notices) == (rows == 40)


def test_day_of_the_month_follows_the_calendar():
    days = np.arange(-40_000, 60_000)
    expected = [(datetime.date(1970, 1, 1) + datetime.timedelta(int(day))).day - 1 for day in days]
    assert _count_days_in_month(torch.from_numpy(days).double()).tolist() == expected


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_a_stored_run_predicts_the_mean_of_a_logarithmic_target(tmp_path):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"a": rng.normal(size=3000), "day": 20240101 + rng.integers(0, 28, 3000)})
    frame["y"] = np.exp(frame["a"] + rng.normal(size=3000))  # The median is 61% of the mean.
    out = tmp_path / "run"
    trained = anabranch.fit("mlp", frame, target="y", log_target="yes", epochs=5, out=out, progress=False)
    predicted = anabranch.Predictor.load(out).predict(frame)
    assert np.array_equal(predicted, trained.predict(frame))
    assert predicted.sum() / frame["y"].sum() == pytest.approx(1, abs=0.15)
    assert json.loads((out / "data.json").read_text())["format"] == 13


def test_categories_of_a_large_table_stay_codes_and_give_the_same_batches(tmp_path, monkeypatch):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"a": [f"c{n}" for n in rng.integers(0, 30, 900)], "b": rng.normal(size=900)})
    frame["y"] = rng.integers(0, 2, 900)
    dense, _ = load(frame, tmp_path / "t.csv")
    monkeypatch.setattr("anabranch.data.division._MAX_DENSE_VALUES", 100)
    coded, _ = load(frame, tmp_path / "t.csv")
    assert (coded.train.features.shape[1], coded.train.width) == (2, dense.train.width)
    rows = torch.arange(0, 700, 7)
    assert torch.equal(coded.train.take(rows, torch.float32).x, dense.train.take(rows, torch.float32).x)


def test_too_many_columns_and_several_targets_are_refused(tmp_path):
    (path := tmp_path / "wide.csv").write_text(("1," * 100_001 + "1\n") * 3)
    with pytest.raises((DataError, UsageError), match="the limit is 100,000"):
        anabranch.load(str(path))
    with pytest.raises(UsageError, match="takes one column"):
        anabranch.fit("mlp", pd.DataFrame({"a": [1, 2], "b": [3, 4], "c": [5, 6]}), target=["a", "b"])


def test_only_text_that_would_be_a_formula_is_escaped():
    formulas, others = ["=1+1", "+a", "-2+3", "@x", " =1", "-"], ["-1.5", "+3", "-1e-5", "-5%", "a=b", "", None]
    assert escape_formulas(formulas + others).tolist() == [f"'{text}" for text in formulas] + others


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
@pytest.mark.parametrize("options", [{}, {"header": "yes"}])
def test_new_rows_may_begin_and_end_with_a_marked_amount(options, tmp_path):
    cells = [f"({row}.5)" if row % 3 == 0 else f"{row}.25" for row in range(61)]
    pd.DataFrame({"a": cells, "y": np.arange(61) % 2}).to_csv(tmp_path / "t.csv", index=False)
    data = anabranch.load(str(tmp_path / "t.csv"), labels="y", **options)
    assert len(data.train) + len(data.test) == 61
    trained = anabranch.fit("mlp", str(tmp_path / "t.csv"), target="y", epochs=1, progress=False)
    (tmp_path / "marked.csv").write_text("a,y\n(3.5),1\n2.5,1\n4.5,0\n6.5-,0\n")
    (tmp_path / "plain.csv").write_text("a,y\n-3.5,1\n2.5,1\n4.5,0\n-6.5,0\n")
    assert np.array_equal(*(trained.predict_proba(str(tmp_path / name)) for name in ("marked.csv", "plain.csv")))


def test_predictions_stay_medians_if_a_few_rows_dominate_the_total(tmp_path):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"a": rng.normal(size=500)})
    frame["y"] = np.exp(3 * frame["a"] + 3 * rng.normal(size=500))
    data, notices = load(frame, tmp_path / "t.csv", log_target="yes")
    assert data.preparation.targets.correction is None
    assert "Predictions are medians" in notices


def test_random_test_rows_of_a_table_with_times_get_a_notice(tmp_path):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"when": pd.date_range("2024-01-01", periods=200, freq="h"), "x": rng.normal(size=200)})
    frame["y"] = rng.normal(size=200).cumsum()
    path = tmp_path / "series.csv"
    assert "their 'when' lies between those of the training rows" in load(frame.sample(frac=1, random_state=0), path)[1]
    assert "lies between" not in load(frame, path)[1]
    frame[160:].to_csv(tmp_path / "latest.csv", index=False)
    assert "lies between" not in load(frame[159::-1], path, test=str(tmp_path / "latest.csv"))[1]
    assert "lies between" not in load(frame.drop(columns="when"), path)[1]
