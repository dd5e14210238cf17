"""Encoding and scaling of table columns by their types, compared with scikit-learn and pandas."""

import json
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, MinMaxScaler, OneHotEncoder, StandardScaler
from torch.overrides import TorchFunctionMode

from anabranch.data import Examples
from anabranch.data.tables import column_fitting
from anabranch.data.tables.column_fitting import FitOptions, fit_typed_encoding
from anabranch.data.tables.columns import DAY, YEAR, Column, without_clipping, without_scaling
from anabranch.data.tables.decoding import decode_inputs
from anabranch.data.tables.encoding import Encoder, encode_examples
from anabranch.utils.notices import Notice

pytestmark = pytest.mark.filterwarnings("error::anabranch.utils.notices.Notice")


def as_examples(values, labels=None):
    """Return one column as a reader does: its examples, and its words if it is categorical."""
    values, words = np.asarray(values), {}
    if values.dtype.kind in "OU":
        values, names = pd.factorize(values)
        words = {0: list(names)}
    elif values.dtype.kind == "M":
        values = (values - np.datetime64(0, "s")) / np.timedelta64(1, "s")
    return Examples(torch.tensor(values, dtype=torch.float64)[:, None], labels), words


def fit_column(values, scale="robust", labels=None, **options):
    dates = {0} if np.asarray(values).dtype.kind == "M" else ()
    return fit_typed_encoding(*as_examples(values, labels), ["c"], FitOptions(scale=scale, dates=dates, **options))


def encode(values, encoding, dtype=torch.float64):
    return encode_examples(*as_examples(values), encoding, dtype).features.numpy()


@pytest.fixture
def rng():
    return np.random.default_rng(0)


@pytest.mark.parametrize(
    ("scale", "scaler"),
    [("none", FunctionTransformer), ("minmax", MinMaxScaler), ("standard", StandardScaler)],
)
def test_explicit_scale_matches_scikit_learn_even_for_a_skewed_column(scale, scaler, rng):
    values = np.where(rng.random(500) < 0.1, np.nan, rng.lognormal(0, 3, 500))
    inputs = encode(values, fit_column(values, scale))
    expected = make_pipeline(SimpleImputer(strategy="median"), scaler()).fit_transform(values[:, None])
    np.testing.assert_allclose(inputs[:, :1], expected, atol=1e-12)
    np.testing.assert_array_equal(inputs[:, 1], np.isnan(values))


@pytest.mark.parametrize(("scale", "scaler"), [("robust", StandardScaler), ("auto", MinMaxScaler)])
@pytest.mark.parametrize("draw", ["normal", "exponential", "gamma", "poisson"])
def test_well_behaved_columns_are_scaled_linearly(draw, scale, scaler, rng):
    values = getattr(rng, draw)(2, size=3000).astype(float)
    expected = scaler().fit_transform(values[:, None])
    np.testing.assert_allclose(encode(values, fit_column(values, scale)), expected, atol=1e-12)


@pytest.mark.parametrize("scale", ["robust", "auto"])
@pytest.mark.parametrize("count", [1, 50])
@pytest.mark.parametrize("outlier", [-1e7, 1e7])
def test_outliers_do_not_squeeze_the_other_values(outlier, count, scale, rng):
    values = np.concatenate([rng.normal(50, 10, 1000), np.full(count, outlier)])
    encoding = fit_column(values, scale)
    inputs = encode(values, encoding)[:, 0]
    assert inputs[:1000].std() > 0.03 * np.ptp(inputs)
    assert np.corrcoef(inputs[:1000], values[:1000])[0, 1] > 0.995
    assert np.all(np.diff(inputs[np.argsort(values)]) >= 0)
    np.testing.assert_allclose(decode_inputs(torch.tensor(inputs)[:, None], encoding)[0], values, rtol=1e-9)


def test_compression_has_no_kink_at_its_knots(rng):
    encoding = fit_column(rng.lognormal(0, 3, 1000))
    knot = encoding[0].number.knots[1]
    left, right = np.diff(encode([knot - 1e-5, knot, knot + 1e-5], encoding)[:, 0])
    assert right == pytest.approx(left, rel=1e-4)


def test_a_value_that_is_almost_never_set_does_not_become_huge():
    values = np.where(np.arange(10_000) == 0, 5.0, 0.0)
    assert encode(values, fit_column(values)).max() == pytest.approx(12)


@pytest.mark.parametrize("scale", ["robust", "auto"])
def test_zeros_and_ones_stay_as_they_are(scale):
    values = np.array([0, 1, 1, 0, np.nan])
    encoding = fit_column(values, scale)
    assert encode(values, encoding).tolist() == [[0, 0], [1, 0], [1, 0], [0, 0], [0, 1]]
    assert encoding[0].units == ["binary", "binary"]


def test_large_timestamps_keep_their_precision_in_float32(rng):
    seconds = rng.uniform(0, 600, 200)
    inputs = encode(1.7e9 + seconds, fit_column(1.7e9 + seconds), torch.float32)
    np.testing.assert_allclose(inputs, StandardScaler().fit_transform(seconds[:, None]), atol=1e-6)


@pytest.mark.parametrize("scale", ["robust", "auto", "none", "minmax"])
@pytest.mark.parametrize(("values", "limit"), [([1.0, 3.0, 5.0], 9.0), ([0.0, 0.0], 0.0), ([7.5, 7.5], 7.5)])
def test_far_values_are_clipped_with_a_note(values, limit, scale):
    encoding = fit_column(values, scale)
    with pytest.warns(Notice, match="Column 'c' has values far outside its training range .*such as 300"):
        inputs = encode([300.0], encoding)
    assert inputs == encode([limit], encoding)
    assert encode([300.0], without_clipping(encoding)) > inputs
    assert encode([300.0], without_scaling(encoding)) == 300


def test_pooling_of_rare_categories_matches_scikit_learn(rng):
    values = np.char.add("zone ", (rng.zipf(1.5, 2000) % 300).astype(str))
    reference = OneHotEncoder(min_frequency=5, handle_unknown="infrequent_if_exist", sparse_output=False)
    encoding = fit_column(values)
    np.testing.assert_array_equal(encode(values, encoding), reference.fit_transform(values[:, None]))
    with pytest.warns(Notice, match="Column 'c' has new categories, such as 'moon'.*like its rare"):
        np.testing.assert_array_equal(encode(["moon"], encoding), reference.transform([["moon"]]))
    decoded = decode_inputs(torch.tensor(encode(values, encoding)), encoding, rng=rng)[0]
    rare = np.isin(values, reference.infrequent_categories_[0])
    assert (decoded[~rare] == values[~rare]).all()
    assert len(set(decoded[rare])) > 1
    assert set(decoded[rare]) <= set(values[rare])


def test_generative_models_keep_rare_categories():
    values = ["A"] * 998 + ["C", "D"]
    assert (fit_column(values)[0].width, fit_column(values, generative=True)[0].width) == (2, 3)


def test_unseen_category_is_the_average_of_the_known_ones():
    encoding = fit_column(["a", "b", "b", "b"])
    with pytest.warns(Notice, match="such as 'z'.*average"):
        assert encode(["z"], encoding).tolist() == [[0.25, 0.75]]
    with pytest.warns(Notice, match="encoded as zeros"):
        assert encode(["z"], without_clipping(encoding)).tolist() == [[0, 0]]


def test_many_columns_with_new_categories_share_one_note():
    encoding = tuple(replace(fit_column(["a", "b"])[0], name=name) for name in "pqrs")
    with pytest.warns(Notice, match="'p', 'q', 'r', 's' have new categories") as notes:
        encode_examples(Examples(torch.zeros(1, 4)), {index: ["z"] for index in range(4)}, encoding)
    assert len(notes) == 1


def test_other_spellings_of_a_category_are_recognized():
    encoding = fit_column(["00501", "1.10", "TRUE"])
    np.testing.assert_array_equal(encode(["501", "1.1", "True"], encoding), np.eye(3))


def test_encoder_takes_nan_as_the_missing_category_and_bad_indices_as_unknown():
    x = torch.tensor([[np.nan], [1], [-1], [2], [0.5]], dtype=torch.float64)
    assert Encoder(fit_column(["", "a"]))(x).tolist() == [[1, 0], [0, 1], *[[0.5, 0.5]] * 3]


@pytest.mark.parametrize("classes", [0, 2, 5])
def test_categories_beyond_the_limit_are_pooled_by_their_targets(classes, rng, monkeypatch):
    monkeypatch.setattr(column_fitting, "_MAX_INPUTS", 100)
    codes, effects = rng.integers(0, 600, 15_000), rng.integers(0, classes, 600) if classes else rng.normal(size=600)
    values, targets = codes.astype(str), effects[codes]
    inputs = encode(values, fit_column(values, labels=torch.tensor(targets)))
    assert inputs.shape[1] < 120
    predicted = pd.Series(targets).groupby(inputs.argmax(1)).transform("mean")
    assert np.mean((predicted - targets) ** 2) < 0.05 * targets.var()


@pytest.mark.parametrize(("present", "missing"), [("a", ""), (2.0, np.nan)])
def test_a_much_higher_share_of_missing_values_gets_a_note(present, missing):
    encoding = fit_column([present] * 95 + [missing] * 5)
    encode([missing], encoding)
    encode([present] * 80 + [missing] * 20, encoding)
    with pytest.warns(Notice, match="Column 'c' has far more missing values .*60% of the rows instead of 5%"):
        encode([present] * 40 + [missing] * 60, encoding)


@pytest.mark.parametrize(
    ("frequency", "count", "cycles"),
    [
        ("s", 600, (0, 0, 0)),
        ("h", 100, (3, 0, 0)),
        ("h", 20_000, (3, 2, 7)),
        ("D", 60, (0, 0, 7)),
        ("B", 800, (0, 2, 5)),
        ("W", 200, (0, 2, 0)),
        ("MS", 60, (0, 2, 0)),
        ("YS", 30, (0, 0, 0)),
        ("D", 1, (0, 0, 0)),
    ],
)
@pytest.mark.parametrize("scale", ["robust", "auto"])
def test_dates_get_the_cycles_that_they_resolve_and_can_be_decoded(scale, frequency, count, cycles):
    dates = pd.date_range("1969-06-02", periods=count, freq=frequency).to_numpy()
    encoding = fit_column(dates, scale)
    calendar, inputs = encoding[0].date, encode(dates, encoding, torch.float32)
    assert (calendar.daily, calendar.yearly, len(calendar.weekdays)) == cycles
    assert scale == "robust" or 0 <= inputs.min() <= inputs.max() <= 1
    np.testing.assert_array_equal(decode_inputs(torch.tensor(inputs), encoding)[0], dates)


def test_calendar_inputs_match_pandas_also_far_in_the_future():
    encoding = fit_column(pd.date_range("2020", "2022", freq="h").to_numpy())
    dates = pd.date_range("2040", periods=500, freq="1013min")
    with pytest.warns(Notice, match="Column 'c' .*2040-01-01. Their trend is clipped"):
        inputs = encode(dates.to_numpy(), encoding)
    angle = 2 * np.pi * (dates.hour * 3600 + dates.minute * 60) / DAY
    np.testing.assert_allclose(inputs[:, 1:3], np.column_stack([np.sin(angle), np.cos(angle)]), atol=1e-9)
    np.testing.assert_allclose(inputs[:, 7], np.sin(2 * np.pi * dates.day_of_year * DAY / YEAR), atol=0.04)
    np.testing.assert_array_equal(inputs[:, -7:], np.eye(7)[dates.day_of_week])


def test_decoding_gives_constants_integers_and_missing_values():
    encoding = fit_column([4.5, 4.5]) + fit_column([2.0, 4.0, np.nan], "minmax") + fit_column(["", "a", "b"])
    inputs = torch.tensor([[0.3, 0.6, 0.0, 0.1, 0.2, 0.7], [-2.0, 1.4, 0.9, 0.6, 0.3, 0.1]])
    constant, number, category = decode_inputs(inputs, encoding, allow_missing=False, snap=True)
    assert (constant.tolist(), number.tolist(), category.tolist()) == ([4.5, 4.5], [3, 4], ["b", "a"])
    assert [pd.isna(column).tolist() for column in decode_inputs(inputs, encoding)[1:]] == [[False, True]] * 2


def test_json_restores_the_encoding_exactly(rng):
    dates = pd.date_range("2020", periods=2000, freq="7h").to_numpy()
    for values in (dates, rng.lognormal(0, 3, 2000), rng.zipf(1.5, 2000).astype(str)):
        encoding = fit_column(values)
        restored = Column.from_json(json.loads(json.dumps(encoding[0].as_json(), allow_nan=False)))
        np.testing.assert_array_equal(encode(values, (restored,)), encode(values, encoding))


@pytest.mark.slow
def test_encoding_allocates_nothing_large_besides_its_output(rng):
    examples, words = as_examples(rng.integers(0, 400, 20_000).astype(str))
    encoding = fit_typed_encoding(examples, words, ["c"], FitOptions(scale="robust"))
    sizes = {}

    class RecordSizes(TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            if isinstance(result := function(*args, **kwargs or {}), torch.Tensor):
                sizes[result.untyped_storage().data_ptr()] = result.untyped_storage().nbytes()
            return result

    with RecordSizes():
        inputs = encode_examples(examples, words, encoding, torch.float32).features
    second, largest = sorted(sizes.values())[-2:]
    assert largest == inputs.nbytes == 20_000 * 400 * 4
    assert second < largest / 10
