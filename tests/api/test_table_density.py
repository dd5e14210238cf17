"""RBMs on tables: the choice of visible units, outlier scores, imputation and samples."""

import shutil
import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import anabranch
from anabranch.cli.main import main
from anabranch.errors import UsageError
from anabranch.utils.notices import Notice

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")


def make_table(n=400):
    rng = np.random.default_rng(0)
    large = rng.random(n) < 0.5
    return pd.DataFrame(
        {
            "kind": np.where(large, "large", "small"),
            "length": (np.where(large, 48, 38) + rng.normal(0, 3, n)).round(1),
            "mass": (np.where(large, 5000, 3500) + rng.normal(0, 400, n)).astype(int),
            "tagged": rng.integers(0, 2, n),
            "site": "north",
            "year": 2009,
        }
    )


TABLE = make_table()


def fit(table=TABLE, **options):
    return anabranch.fit("dbn", table, **{"labels": "none", "progress": False} | options)


def run(command):
    assert main(command.split()) == 0


def stored_units(folder):
    return tomllib.loads(Path(folder, "config.toml").read_text())["model"]["units"]


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def density():
    # The share of the two kinds in the samples varies with the seed, and moves their mean by about 0.3 deviations.
    return fit(seed=1).density


@pytest.mark.slow
def test_units_follow_the_column_types(capsys):
    TABLE.to_csv("table.csv", index=False)
    run("train --data table.csv --labels none --epochs 1 --out run")
    printed = capsys.readouterr()
    assert "visible units: 3 Gaussian, 1 softmax group, 2 binary" in printed.out + printed.err
    assert stored_units("run") == "mixed"
    assert fit(epochs=1).model.layers[0].groups == (2, 0, 0, 1, 1, 0)


@pytest.mark.slow
def test_only_a_model_of_the_table_defaults_to_more_gibbs_steps():
    choices = {}, {"gibbs_steps": 1}, {"labels": "kind", "finetune_epochs": 1}
    assert [fit(epochs=1, **options).predictor.config.training.gibbs_steps for options in choices] == [10, 1, 1]


def test_binary_tables_and_arrays_keep_bernoulli_units():
    bits = np.random.default_rng(0).integers(0, 2, (60, 3))
    assert fit(pd.DataFrame(bits, columns=["a", "b", "c"]), epochs=1).model.layers[0].units == "bernoulli"
    assert fit((bits / 3, None), labels=None, epochs=1).model.layers[0].units == "bernoulli"


@pytest.mark.parametrize(
    ("options", "units", "message"),
    [
        ({"units": "bernoulli"}, "bernoulli", "'length'.* binary instead of Gaussian"),
        ({"units": "potts", "ignore": "mass"}, "potts", "'length' get binary instead of Gaussian"),
        ({"units": "gaussian"}, "gaussian", "categories of 'kind'.* as continuous"),
        ({"dtype": "bf16-mixed"}, "bernoulli", "not available with .*bf16-mixed"),
        ({"scale": "minmax"}, "bernoulli", "not available with .*minmax"),
        ({"model_parallel": 2}, "bernoulli", "not available with model parallelism"),
    ],
)
@pytest.mark.slow
def test_unsuitable_units_are_kept_with_a_warning(options, units, message):
    with pytest.warns(Notice, match=message):
        assert fit(epochs=1, **options).model.layers[0].units == units


def test_dataset_that_was_scaled_for_binary_units_keeps_them():
    TABLE.to_csv("table.csv", index=False)
    with pytest.warns(Notice, match="pass the table itself"):
        result = anabranch.fit("dbn", anabranch.data.load("table.csv", labels="none"), epochs=1, progress=False)
    assert result.model.layers[0].units == "bernoulli"


@pytest.mark.parametrize("options", [{"model_parallel": 2}, {"dtype": "bf16-mixed"}])
def test_explicit_mixed_units_reject_unsupported_options(options):
    with pytest.raises(UsageError, match="mixed"):
        fit(units="mixed", **options)


def test_mixed_units_on_arrays_need_groups():
    x = np.random.default_rng(0).normal(size=(60, 2)), None
    with pytest.raises(UsageError, match="needs the column types"):
        anabranch.fit("dbn", x, units="mixed", progress=False)
    assert anabranch.fit("dbn", x, units="mixed", groups="0", epochs=1, progress=False).model.layers[0].continuous.all()


@pytest.mark.slow
def test_outliers_get_the_highest_free_energy(density):
    row, usual = TABLE[:1], density.free_energy(TABLE).max()
    for column, values in {"length": (100, 500, 1e6), "mass": (-3000, -1e5, -1e8)}.items():
        near, far, farthest = (density.free_energy(row.assign(**{column: value}))[0] for value in values)
        assert usual < near < far < farthest < np.inf
    for change in ({"site": "south"}, {"year": 2010}, {"tagged": 7}, {"kind": "tiny"}):
        assert density.free_energy(row.assign(**change))[0] == np.inf


def test_binary_units_warn_that_they_cannot_rank_outliers():
    density = fit(units="bernoulli", epochs=1).density
    with pytest.warns(Notice, match="does not rank such rows"):
        density.free_energy(TABLE[:1].assign(length=500))


def test_samples_are_continuous_with_the_mean_and_spread_of_the_data(density):
    samples = density.sample(400, steps=100, temperatures=1)
    assert samples.dtypes.to_dict() == TABLE.dtypes.to_dict()
    assert samples[["site", "year"]].drop_duplicates().to_numpy().tolist() == [["north", 2009]]
    for name in ("length", "mass"):
        assert samples[name].nunique() > 250
        assert abs(samples[name].mean() - TABLE[name].mean()) < 0.3 * TABLE[name].std()
        assert samples[name].std() == pytest.approx(TABLE[name].std(), rel=0.15)
    assert samples.length.corr(samples.mass) > 0.5


def test_impute_fills_cells_of_any_type_and_keeps_the_others(density):
    rows = TABLE[100:160]
    filled = density.impute(rows.assign(length=None, site=None), steps=100)
    pd.testing.assert_frame_equal(filled.drop(columns="length"), rows.drop(columns="length"))
    assert (filled.length - rows.length).std() < 0.7 * rows.length.std()
    assert (density.impute(rows.assign(kind=None), steps=100).kind == rows.kind).mean() > 0.9
    assert (density.probabilities(rows, "kind").idxmax(axis=1) == rows.kind).mean() > 0.9


@pytest.mark.parametrize("units", [None, "potts"])
def test_conserved_position_is_kept_and_its_mutation_raises_the_free_energy(units):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({f"p{i}": rng.choice(list("ACDE-"), 100) for i in range(4)}).assign(p2="G")
    density = fit(table, units=units, epochs=2).density
    for rows in (density.sample(20, steps=5), density.impute(table[:20].assign(p2=None), steps=5)):
        assert list(rows) == list(table)
        assert set(rows.p2) == {"G"}
    assert density.free_energy(table[:1].assign(p2="W")) > density.free_energy(table).max()


def test_dates_booleans_and_codes_come_back_in_their_types():
    rng = np.random.default_rng(0)
    when = pd.Timestamp("2021-03-01", tz="Europe/Oslo") + pd.to_timedelta(rng.integers(0, 20 * 24, 100), "h")
    table = pd.DataFrame({"when": when, "paid": rng.random(100) < 0.5, "zip": rng.choice(["00501", "10001"], 100)})
    density = fit(table, categorical="zip", epochs=2).density
    samples = density.sample(30, steps=5)
    assert samples.when.between(when.min(), when.max()).all()
    assert (samples.paid.dtype, set(samples.zip)) == (bool, {"00501", "10001"})
    filled = density.impute(table.assign(when=table.when.mask(table.index < 3)), steps=5)
    assert filled.when.notna().all()
    assert filled[3:].to_numpy().tolist() == table[3:].to_numpy().tolist()


@pytest.mark.slow
def test_sample_command_writes_a_table_that_the_run_can_read(capsys):
    table = TABLE.assign(zip=np.resize(["00501", "10001"], 400), share=[f"{n % 37}%" for n in range(400)])
    table.to_csv("table.csv", index=False, sep=";", decimal=",")
    run("train --data table.csv --labels kind --categorical zip --finetune-epochs 3 --out run")
    run("sample run --steps 50")
    text = pd.read_csv("run/samples.csv", dtype=str)
    assert list(text) == list(table)[1:]
    assert (len(text), set(text.zip), set(text.site), set(text.year)) == (64, {"00501", "10001"}, {"north"}, {"2009"})
    assert text.share.str.fullmatch(r"\d+%").all()
    assert text.length.str.fullmatch(r"\d\d(,\d+)?").all()
    assert not Path("run/samples.png").exists()
    run("sample run --steps 50 --out rows.parquet")
    density = anabranch.Density.load("run")
    np.testing.assert_allclose(density.free_energy("run/samples.csv"), density.free_energy("rows.parquet"), atol=1e-3)

    run("sample run --steps 50 --class all --count 30 --out classes.csv")
    mass = pd.read_csv("classes.csv", index_col=0).groupby("kind").mass.mean()
    assert mass["large"] > mass["small"] + 700
    run("sample run --steps 5 --out picture.png")
    assert Path("picture.png").exists()


@pytest.mark.slow
@pytest.mark.parametrize("options", ["--workers 3", "--persistent --temperatures 3 --centred --bias-start data"])
def test_run_with_mixed_units_resumes_and_evaluates(options, capsys):
    TABLE.to_csv("table.csv", index=False)
    run(f"train --data table.csv --labels none --model dbn:7-8-4 --epochs 3 --checkpoint-seconds 0 --out run {options}")
    weights = Path("run/model.safetensors").read_bytes()
    Path("run/summary.json").unlink()
    shutil.rmtree(max(Path("run/checkpoints").iterdir()))
    run("train --resume run")
    assert Path("run/model.safetensors").read_bytes() == weights
    run("evaluate run")
    assert "log-likelihood" in capsys.readouterr().out


@pytest.mark.slow
def test_fit_resumes_with_the_units_that_it_chose():
    first = fit(epochs=2, out="run").model.layers[0]
    Path("run/summary.json").unlink()
    assert fit(epochs=2, out="run", resume=True).model.layers[0].weight.equal(first.weight)
