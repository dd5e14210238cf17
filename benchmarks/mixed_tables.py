"""Measure default accuracy and `predict` speed on tables with categorical columns, missing values and regression.

    python benchmarks/mixed_tables.py

The tables are synthetic, modeled on Titanic, Adult and California Housing. Each is saved in pandas' default format and
in the format of a German spreadsheet (semicolons, decimal commas, cp1252, CRLF). All candidates use the same training
and test rows.
"""

import argparse
import contextlib
import io
import tempfile
import timeit
import warnings

import numpy as np
import pandas as pd
from sklearn import compose, ensemble, impute, metrics, neural_network, pipeline, preprocessing

import anabranch
from anabranch.cli.main import main as command

SPREADSHEET = {"sep": ";", "decimal": ",", "encoding": "cp1252", "lineterminator": "\r\n"}


def passengers(n, rng):
    sex, deck, age = rng.choice(["female", "male"], n), rng.integers(1, 4, n), rng.gamma(4, 7.5, n).round(1)
    odds = 2.6 * (sex == "female") - 1.1 * deck + 2 * (age < 12) + 0.5
    return pd.DataFrame(
        {
            "PassengerId": range(n),
            "Name": [f"Müller, Mx. {i}x" for i in range(n)],
            "Pclass": deck,
            "Sex": sex,
            "Age": np.where(rng.random(n) < 0.2, np.nan, age),
            "Fare": (rng.lognormal(4, 0.8, n) / deck).round(2),
            "Embarked": rng.choice(["S", "C", "Q", None], n, p=[0.7, 0.2, 0.09, 0.01]),
            "Survived": (odds > rng.logistic(size=n)).astype(int),
        }
    )


def census(n, rng):
    age, job, school = rng.integers(17, 80, n), rng.integers(0, 14, n), rng.integers(1, 17, n)
    married, gain = rng.random(n) < 0.5, np.where(rng.random(n) < 0.08, rng.lognormal(8.5, 1, n), 0).round()
    odds = 2 * married + 0.3 * school - ((age - 48) / 16) ** 2 + np.sin(job) + 4 * (gain > 7000) - 4.5
    return pd.DataFrame(
        {
            "age": age,
            "occupation": np.where(rng.random(n) < 0.06, "?", np.char.add("job ", job.astype(str))),
            "education": school,
            "status": np.where(married, "married", "single"),
            "gain": gain,
            "country": np.char.add("land ", rng.geometric(0.2, n).astype(str)),
            "income": np.where(odds > rng.logistic(size=n), ">50K", "<=50K"),
        }
    )


def houses(n, rng):
    east, north, income = rng.uniform(-124, -114, n), rng.uniform(32, 42, n), rng.lognormal(1.2, 0.5, n)
    rooms, place = rng.lognormal(1.6, 0.3, n), rng.choice(["inland", "bay", "coast"], n)
    town = np.exp(-((east + 120) ** 2 + (north - 36) ** 2) / 6)
    price = 4e4 * income**0.7 * rooms**0.4 * (1 + town) * np.where(place == "inland", 0.7, 1)
    return pd.DataFrame(
        {
            "longitude": east,
            "latitude": north,
            "income": income,
            "place": place,
            "rooms": np.where(rng.random(n) < 0.05, np.nan, rooms),
            "price": (price * rng.lognormal(0, 0.15, n)).round(-2),
        }
    ).round(2)


def run_quietly(*argv):
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(stderr := io.StringIO()):
        assert command(argv) == 0, stderr.getvalue()


def build_peers(regression):
    numbers = pipeline.make_pipeline(
        impute.SimpleImputer(strategy="median", add_indicator=True), preprocessing.StandardScaler()
    )
    categorical = preprocessing.OneHotEncoder(handle_unknown="ignore", sparse_output=False)
    columns = compose.make_column_transformer(
        (numbers, compose.make_column_selector(dtype_include="number")), remainder=categorical
    )
    kind = "Regressor" if regression else "Classifier"
    network = getattr(neural_network, f"MLP{kind}")(random_state=0)
    if regression:
        network = compose.TransformedTargetRegressor(network, transformer=preprocessing.StandardScaler())
    models = {"HistGradientBoosting": getattr(ensemble, f"HistGradientBoosting{kind}")(random_state=0), "MLP": network}
    return {name: pipeline.make_pipeline(columns, model) for name, model in models.items()}


def compute_scores(make, n, seed):
    """Return each candidate's test error in percent, or R² for regression."""
    rng, regression = np.random.default_rng(seed), make is houses
    table, new = make(n, rng), make(5000, rng)
    target, predictions = table.columns[-1], {}
    for name, csv_options in (("spreadsheet", SPREADSHEET), ("pandas", {})):
        table.to_csv("table.csv", index=False, **csv_options)
        new.to_csv("new.csv", index=False, **csv_options)
        run_quietly("train", "--data", "table.csv", "--target", target, "--out", "run", "--overwrite")
        run_quietly("evaluate", "run", "--data", "new.csv")
        run_quietly("predict", "run", "new.csv", "--out", "out.csv")
        predictions[name] = pd.read_csv("out.csv")["prediction" if regression else "class"]
    predictions["fit"] = anabranch.fit("mlp", table, target=target, progress=False).predict(new)
    dataset = anabranch.load("table.csv", labels=target, problem="auto")
    rows, columns = table.iloc[dataset.train.origin.places - 2], list(dataset.preparation.columns)
    predictions |= {
        name: peer.fit(rows[columns], rows[target]).predict(new[columns])
        for name, peer in build_peers(regression).items()
    }
    return {
        name: metrics.r2_score(new[target], y) if regression else 100 * np.mean(new[target] != y)
        for name, y in predictions.items()
    }


def time_prediction(make):
    """Return the median seconds to load and to predict 100,000 rows, using the most recent run."""
    table = make(100_000, np.random.default_rng(0))
    table.to_csv("many.csv", index=False)
    actions = {
        "pandas.read_csv": lambda: pd.read_csv("many.csv"),
        "anabranch.load": lambda: anabranch.load("many.csv", labels=table.columns[-1], problem="auto"),
        "predict": lambda: run_quietly("predict", "run", "many.csv", "--out", "out.csv"),
    }
    return pd.DataFrame(
        [{name: timeit.timeit(action, number=1) for name, action in actions.items()} for _ in range(5)]
    ).median()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=5)
    seeds = range(parser.parse_args().seeds)
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        for make, n in ((passengers, 891), (census, 8000), (houses, 8000)):
            print(
                make.__name__,
                pd.DataFrame([compute_scores(make, n, seed) for seed in seeds]).median().round(3).to_dict(),
            )
            print("  seconds", time_prediction(make).round(3).to_dict(), flush=True)
