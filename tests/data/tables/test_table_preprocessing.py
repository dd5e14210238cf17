"""Preprocessing of whole tables: targets, sample weights, partitions, stored formats and the trained models."""

import json
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.metrics import r2_score
from sklearn.preprocessing import StandardScaler

import anabranch
from anabranch.comm import SimulatedWorld
from anabranch.data import DataRecord, Examples, as_dataset, compute_fingerprint
from anabranch.data.tables.encoding import Encoder
from anabranch.data.targets import LogScaling, fit_target_scaling
from anabranch.errors import DataError, UsageError
from anabranch.training.inputs import partitions
from anabranch.utils.notices import Notice

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")

STORED = Path(__file__).with_name("stored_records")


def houses(rows=400):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"area": rng.normal(100, 20, rows).round(1), "rooms": rng.integers(1, 6, rows), "pool": 0.0})
    table["plot"] = np.where(rng.random(rows) < 0.1, np.nan, rng.lognormal(6, 3, rows).round(2))
    table["sold"] = pd.Timestamp("2020-01-01") + pd.to_timedelta(rng.integers(0, 900, rows), "D")
    table["town"] = rng.choice(["east", "north", "south"], rows)
    return table.assign(price=(2 * table.area + 10 * table.rooms + rng.normal(0, 5, rows)).round(2))


def load(table, test=None, **options):
    return as_dataset(table, test, **{"labels": "price", "problem": "regression", "scale": "robust"} | options)[0]


def make_record(dataset):
    return DataRecord(compute_fingerprint(dataset.train, dataset.test, dataset.classes), dataset.preparation)


@pytest.mark.parametrize("scale", ["auto", "none", "minmax", "standard", "robust"])
def test_indicator_inputs_stay_zero_or_one_under_every_scale(scale):
    dataset = load(houses(), scale=scale)
    x = dataset.train.take(torch.arange(len(dataset.train))).x
    indicators = [
        unit != "continuous" and column.name != "pool"
        for column in dataset.preparation.encoding
        for unit in column.units
    ]
    assert sum(indicators) == 1 + 7 + 3
    assert x[:, indicators].unique().tolist() == [0, 1]
    assert scale not in ("auto", "minmax") or 0 <= x.min() <= x.max() <= 1


def test_columns_are_listed_by_type():
    assert load(houses()).preparation.describe_columns()[0] == (
        "  numeric      area, rooms, pool (constant), plot (tails compressed)"
    )


def test_rows_are_decoded_for_the_report():
    table = houses()
    dataset = load(table)
    for inputs, place in zip(dataset.test.features[:30], dataset.test.origin.places, strict=False):
        cells, row = dataset.preparation.decode_row(inputs), table.iloc[place]
        assert (cells["town"], cells["sold"], cells["pool"]) == (row.town, str(row.sold.date()), "0")
        assert float(cells["area"]) == row.area
        assert (cells["plot"] == "(missing)") == np.isnan(row["plot"])


@pytest.mark.parametrize("problem", ["regression", "classification"])
def test_rows_of_weight_zero_affect_nothing(problem):
    table = houses().assign(weight=lambda rows: rows.rooms / 2)
    if problem == "classification":
        table["price"] = (table.price > 230).astype(int)
    junk = table[::10].assign(area=-1e6, town="nowhere", price=9_999_999, weight=0.0)
    mixed = pd.concat([table, junk]).sort_index(kind="stable").reset_index(drop=True)
    with pytest.warns(Notice, match="40 rows with a sample weight of 0"):
        weighted = load(mixed, sample_weight="weight", problem=problem)
    without = load(table, sample_weight="weight", problem=problem)
    assert (weighted.class_names, weighted.preparation.encoding) == (without.class_names, without.preparation.encoding)
    for ours, expected in ((weighted.train, without.train), (weighted.test, without.test)):
        for name in ("features", "labels", "weights"):
            assert torch.equal(getattr(ours, name), getattr(expected, name))


def test_rows_of_weight_zero_in_separate_test_data_are_not_scored():
    table = houses().assign(weight=1.0)
    test = table[:50].assign(weight=np.arange(50) % 2)
    assert len(load(table, test, sample_weight="weight").test) == 25


def test_log_target_matches_scikit_learn_and_is_invertible_everywhere():
    targets = torch.from_numpy(np.random.default_rng(0).lognormal(3, 1, (200, 1)))
    scaling = fit_target_scaling(Examples(targets, targets), "yes")
    np.testing.assert_allclose(scaling.transform(targets), StandardScaler().fit_transform(targets.log()), atol=1e-12)
    unusual = torch.tensor([[-50.0], [0.0], [1e9]], dtype=torch.float64)
    torch.testing.assert_close(scaling.inverse_transform(scaling.transform(unusual)), unusual)
    assert scaling.inverse_transform(torch.tensor([[100.0]])) < 110 * targets.max()


def test_log_target_accepts_zeros_but_not_negative_targets_or_classes():
    table = houses()
    dataset = load(table.assign(price=(table.price - 220).clip(lower=0)), log_target="yes")
    assert dataset.targets.restore_targets(dataset.train.labels).min() == pytest.approx(0, abs=1e-9)
    with pytest.raises(DataError, match="smallest target is -"):
        load(table.assign(price=table.price - 220), log_target="yes")
    with pytest.raises(UsageError, match="regression"):
        load(table, labels="town", problem="classification", log_target="yes")


def test_auto_takes_the_logarithm_only_if_the_effects_multiply():
    table = houses()
    product = table.assign(price=np.exp(table.area / 25 + table.rooms / 3))
    skewed = np.random.default_rng(1).exponential(100, len(table))
    assert isinstance(load(product).targets, LogScaling)
    assert not isinstance(load(product, log_target="no").targets, LogScaling)
    assert not isinstance(load(table).targets, LogScaling)
    assert not isinstance(load(table.assign(area=skewed, price=3 * skewed + table.rooms)).targets, LogScaling)


def test_data_json_restores_the_preprocessing_exactly():
    dataset = load(houses(), log_target="yes")
    text = make_record(dataset).as_json()
    restored = DataRecord.from_json(text)
    assert (json.loads(text)["format"], restored.as_json()) == (13, text)
    assert restored.preparation.table == dataset.preparation.table
    labels = dataset.test.labels
    assert torch.equal(
        restored.preparation.targets.inverse_transform(labels), dataset.targets.inverse_transform(labels)
    )


@pytest.mark.parametrize("number", [1, 2, 3, 4])
def test_files_of_earlier_formats_open_and_lose_nothing(number):
    text = (STORED / f"format_{number}.json").read_text()
    stored, record = json.loads(text), DataRecord.from_json(text)
    assert (stored.get("format", 1), record.fingerprint.examples) == (number, stored.get("sketch", stored)["examples"])
    assert (record.preparation is None) == (number == 1)
    if number > 1:
        written = json.loads(record.as_json()) | {"format": number}
        assert written["sketch"].pop("unlabeled") == []
        assert stored.items() <= written.items()


def test_format_3_keeps_its_encoding():
    preparation = DataRecord.from_json((STORED / "format_3.json").read_text()).preparation
    rows = torch.tensor([[1e6, np.nan, 2], [80, 30, -1]], dtype=torch.float64)
    assert Encoder(preparation.encoding)(rows).tolist() == [[1e6, 23.8, 1, 0, 0, 1, 0], [80, 30, 0, 0, 0, 0, 0]]


@pytest.mark.parametrize("sampled", [False, True])
def test_partitions_share_one_encoding(sampled, monkeypatch):
    if sampled:
        monkeypatch.setattr(partitions, "_MAX_SAMPLE_VALUES", 500)
    table = houses().drop(columns="town").sort_values("plot")  # Only the last rank has missing values.
    options = {"test": houses(50).drop(columns="town"), "log_target": "yes"}

    def load_partition(comm):
        return load(table[200 * comm.rank :][:200], pool=partitions.PartitionPool(comm), **options)

    first, second = SimulatedWorld(2).run(load_partition)
    whole = load(table, **options)
    assert first.preparation.encoding == second.preparation.encoding
    assert first.targets.as_json() == second.targets.as_json()
    assert first.targets.span == whole.targets.span
    for ours, expected in zip(first.preparation.encoding, whole.preparation.encoding, strict=True):
        assert (ours.number.limits, ours.indicator) == (expected.number.limits, expected.indicator)
    if not sampled:
        assert torch.equal(torch.cat([first.train.features, second.train.features]), whole.train.features)


@pytest.mark.slow
def test_far_values_give_a_note_and_a_moderate_prediction():
    table = houses()
    trained = anabranch.fit("mlp", table, target="price", epochs=10, progress=False)
    for column, value in (("rooms", 300), ("pool", 500.0), ("area", -1e9)):
        with pytest.warns(Notice, match=f"Column '{column}' has values far outside"):
            price = trained.predict(table[:1].assign(**{column: value}))[0]
        assert abs(price - table.price.mean()) < 2 * np.ptp(table.price)


@pytest.mark.slow
def test_irrelevant_categories_do_not_drown_the_numbers():
    rng, rows, shares = np.random.default_rng(0), 4000, 1 / np.arange(1, 101)
    table = pd.DataFrame({"fare": rng.gamma(2, 6, rows).round(2), "tip": rng.gamma(2, 1, rows).round(2)})
    table["total"] = table.fare + table.tip
    for column in ("from", "to"):
        table[column] = rng.choice([f"zone {i}" for i in range(100)], rows, p=shares / shares.sum())
    trained = anabranch.fit("mlp", table[:3000], target="tip", epochs=20, progress=False)
    assert r2_score(table.tip[3000:], trained.predict(table[3000:])) > 0.95


@pytest.mark.slow
def test_scores_of_a_log_target_are_in_the_original_units(tmp_path):
    table = houses(600).assign(price=lambda rows: np.exp(rows.price / 50))
    train, test = table[:500], table[500:]
    anabranch.fit("mlp", train, test=test, target="price", log_target="yes", out=tmp_path, progress=False)
    score = r2_score(test.price, anabranch.Predictor.load(tmp_path).predict(test))
    assert score > 0.8
    assert json.loads((tmp_path / "evaluation.json").read_text())["regression"]["r2"] == pytest.approx(score, abs=1e-4)


@pytest.mark.slow
def test_resumed_run_fits_the_same_encoding_and_detects_changed_data(tmp_path, monkeypatch):
    monkeypatch.setattr("anabranch.training.journal.RunJournal.checkpoint_due", lambda _: True)
    table = houses(100)
    train = partial(anabranch.fit, "mlp", target="price", log_target="yes", epochs=3, progress=False)

    def stop(epoch):
        if epoch.number == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        train(table, out=tmp_path, on_epoch=stop)
    with pytest.raises(DataError, match="has changed"):
        train(table.assign(area=table.area.to_numpy()[::-1]), out=tmp_path, resume=True)
    np.testing.assert_array_equal(train(table, out=tmp_path, resume=True).predict(table), train(table).predict(table))
