"""Tables with words, gaps and numbers to predict: how good are the defaults, and how fast is `predict`?

    python benchmarks/mixed_tables.py

The tables are made up, after Titanic, Adult and California Housing. Each is saved by pandas, and as a German
spreadsheet does (semicolons, decimal commas, cp1252, CRLF). All contestants learn from the same rows, and predict the
same others.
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


def passengers(n, chance):
    sex, deck, age = chance.choice(["female", "male"], n), chance.integers(1, 4, n), chance.gamma(4, 7.5, n).round(1)
    odds = 2.6 * (sex == "female") - 1.1 * deck + 2 * (age < 12) + 0.5
    return pd.DataFrame(
        {
            "PassengerId": range(n),
            "Name": [f"Müller, Mx. {i}x" for i in range(n)],
            "Pclass": deck,
            "Sex": sex,
            "Age": np.where(chance.random(n) < 0.2, np.nan, age),
            "Fare": (chance.lognormal(4, 0.8, n) / deck).round(2),
            "Embarked": chance.choice(["S", "C", "Q", None], n, p=[0.7, 0.2, 0.09, 0.01]),
            "Survived": (odds > chance.logistic(size=n)).astype(int),
        }
    )


def census(n, chance):
    age, job, school = chance.integers(17, 80, n), chance.integers(0, 14, n), chance.integers(1, 17, n)
    married, gain = chance.random(n) < 0.5, np.where(chance.random(n) < 0.08, chance.lognormal(8.5, 1, n), 0).round()
    odds = 2 * married + 0.3 * school - ((age - 48) / 16) ** 2 + np.sin(job) + 4 * (gain > 7000) - 4.5
    return pd.DataFrame(
        {
            "age": age,
            "occupation": np.where(chance.random(n) < 0.06, "?", np.char.add("job ", job.astype(str))),
            "education": school,
            "status": np.where(married, "married", "single"),
            "gain": gain,
            "country": np.char.add("land ", chance.geometric(0.2, n).astype(str)),
            "income": np.where(odds > chance.logistic(size=n), ">50K", "<=50K"),
        }
    )


def houses(n, chance):
    east, north, income = chance.uniform(-124, -114, n), chance.uniform(32, 42, n), chance.lognormal(1.2, 0.5, n)
    rooms, place = chance.lognormal(1.6, 0.3, n), chance.choice(["inland", "bay", "coast"], n)
    town = np.exp(-((east + 120) ** 2 + (north - 36) ** 2) / 6)
    price = 4e4 * income**0.7 * rooms**0.4 * (1 + town) * np.where(place == "inland", 0.7, 1)
    return pd.DataFrame(
        {
            "longitude": east,
            "latitude": north,
            "income": income,
            "place": place,
            "rooms": np.where(chance.random(n) < 0.05, np.nan, rooms),
            "price": (price * chance.lognormal(0, 0.15, n)).round(-2),
        }
    ).round(2)


def quietly(*words):
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(said := io.StringIO()):
        assert command(words) == 0, said.getvalue()


def peers(regression):
    numbers = pipeline.make_pipeline(
        impute.SimpleImputer(strategy="median", add_indicator=True), preprocessing.StandardScaler()
    )
    words = preprocessing.OneHotEncoder(handle_unknown="ignore", sparse_output=False)
    columns = compose.make_column_transformer(
        (numbers, compose.make_column_selector(dtype_include="number")), remainder=words
    )
    kind = "Regressor" if regression else "Classifier"
    network = getattr(neural_network, f"MLP{kind}")(random_state=0)
    if regression:
        network = compose.TransformedTargetRegressor(network, transformer=preprocessing.StandardScaler())
    models = {"HistGradientBoosting": getattr(ensemble, f"HistGradientBoosting{kind}")(random_state=0), "MLP": network}
    return {name: pipeline.make_pipeline(columns, model) for name, model in models.items()}


def scores(make, n, seed):
    """Errors in per cent, or R²."""
    chance, regression = np.random.default_rng(seed), make is houses
    table, new = make(n, chance), make(5000, chance)
    target, found = table.columns[-1], {}
    for name, manner in (("spreadsheet", SPREADSHEET), ("pandas", {})):
        table.to_csv("table.csv", index=False, **manner)
        new.to_csv("new.csv", index=False, **manner)
        quietly("train", "--data", "table.csv", "--target", target, "--out", "run", "--overwrite")
        quietly("evaluate", "run", "--data", "new.csv")
        quietly("predict", "run", "new.csv", "--out", "out.csv")
        found[name] = pd.read_csv("out.csv")["prediction" if regression else "class"]
    found["fit"] = anabranch.fit("mlp", table, target=target, progress=False).predict(new)
    read = anabranch.load("table.csv", labels=target, problem="auto")
    rows, columns = table.iloc[read.train.origin.places - 2], list(read.preparation.columns)
    found |= {
        name: peer.fit(rows[columns], rows[target]).predict(new[columns]) for name, peer in peers(regression).items()
    }
    return {
        name: metrics.r2_score(new[target], y) if regression else 100 * np.mean(new[target] != y)
        for name, y in found.items()
    }


def seconds(make):
    """For 100,000 rows, with the last run."""
    table = make(100_000, np.random.default_rng(0))
    table.to_csv("many.csv", index=False)
    works = {
        "pandas.read_csv": lambda: pd.read_csv("many.csv"),
        "anabranch.load": lambda: anabranch.load("many.csv", labels=table.columns[-1], problem="auto"),
        "predict": lambda: quietly("predict", "run", "many.csv", "--out", "out.csv"),
    }
    return pd.DataFrame(
        [{name: timeit.timeit(work, number=1) for name, work in works.items()} for _ in range(5)]
    ).median()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=5)
    seeds = range(parser.parse_args().seeds)
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        for make, n in ((passengers, 891), (census, 8000), (houses, 8000)):
            print(make.__name__, pd.DataFrame([scores(make, n, seed) for seed in seeds]).median().round(3).to_dict())
            print("  seconds", seconds(make).round(3).to_dict(), flush=True)
