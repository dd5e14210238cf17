"""Compare default `--target` runs with scikit-learn's MLP and gradient boosting on eleven public tables.

    python benchmarks/quality/public_tables.py --out results
    python benchmarks/quality/public_tables.py --data diabetes,wine,breast_cancer

The tables are read from $ANABRANCH_DATA/tables/NAME.csv.gz; benchmarks/README.md says where they come from. The three
in the second command come with scikit-learn. Anabranch gets the unchanged file, `--target` and `--seed`. scikit-learn's
models get the same training and test rows. Scores are accuracy, or R² in the target's units.

With --out, each score is saved as soon as it is known, and is not computed again. Delete a candidate's folder in
OUT/public_tables to repeat its runs.
"""

import argparse
import contextlib
import io
import json
import os
import statistics
import sys
import tempfile
import time
import warnings
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
import sklearn
from sklearn import compose, datasets, ensemble, impute, metrics, neural_network, pipeline, preprocessing
from sklearn.exceptions import ConvergenceWarning
from threadpoolctl import threadpool_limits

import anabranch
from anabranch.cli.main import main as command

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report

PUBLIC = {
    "penguins": ("species", "accuracy"),
    "titanic": ("survived", "accuracy"),
    "income": ("income >50K", "accuracy"),
    "mpg": ("mpg", "R²"),
    "planets": ("orbital_period", "R²"),
    "insurance": ("charges", "R²"),
    "house": ("SalePrice", "R²"),
    "taxis": ("tip", "R²"),
    "bike": ("cnt", "R²"),
    "traffic": ("traffic_volume", "R²"),
    "diamonds": ("price", "R²"),
}
BUNDLED = {"diabetes": ("target", "R²"), "wine": ("target", "accuracy"), "breast_cancer": ("target", "accuracy")}
MARGIN = 0.01  # How far Anabranch may be behind the MLP.


@dataclass(frozen=True)
class Table:
    """A CSV file, its target and metric, and the rows that have a target, indexed by their position in the file."""

    path: Path
    target: str
    metric: str
    frame: pd.DataFrame

    def split_rows(self, seed: int) -> tuple[pd.Index, pd.Index]:
        """Return the training and test rows of a run with this seed."""
        with warnings.catch_warnings(action="ignore"):
            data = anabranch.load(str(self.path), labels=self.target, problem="auto", seed=seed)
        train, test = (pd.Index(part.origin.places - 2) for part in (data.train, data.test))  # Line 1 is the header.
        return train, test


def read_table(name: str, scratch: Path) -> Table:
    """Read a public table, or write one of scikit-learn's to `scratch` and read that."""
    if name in BUNDLED:
        path = scratch / f"{name}.csv"
        getattr(datasets, f"load_{name}")(as_frame=True).frame.to_csv(path, index=False)
    elif not (path := Path(os.environ.get("ANABRANCH_DATA", "."), "tables", f"{name}.csv.gz")).is_file():
        raise SystemExit(f"{path} does not exist. Set ANABRANCH_DATA to the folder that contains tables/.")
    target, metric = (PUBLIC | BUNDLED)[name]
    return Table(path, target, metric, pd.read_csv(path).dropna(subset=target))


def run_quietly(*arguments: object) -> None:
    """Run an `anabranch` command in this process, and show its messages only if it fails."""
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(stderr := io.StringIO()):
        status = command([str(argument) for argument in arguments])
    if status:
        raise SystemExit(stderr.getvalue())


def predict_anabranch(table: Table, seed: int) -> tuple[np.ndarray, float]:
    """Return the test predictions of a default run, and the seconds that `anabranch train` took."""
    test = table.split_rows(seed)[1]
    with tempfile.TemporaryDirectory() as folder:
        run, out, start = Path(folder, "run"), Path(folder, "predictions.csv"), time.perf_counter()
        run_quietly(
            "train", "--data", table.path, "--target", table.target, "--seed", seed, "--threads", 1, "--out", run
        )
        seconds = time.perf_counter() - start
        run_quietly("predict", run, table.path, "--out", out)
        return pd.read_csv(out)["prediction" if table.metric == "R²" else "class"][test].to_numpy(), seconds


def prepare_features(table: Table) -> pd.DataFrame:
    """Return the features for scikit-learn: without row counters and free text, and with dates split into parts."""
    features = {}
    for name, column in table.frame.drop(columns=table.target).items():
        if pd.api.types.is_numeric_dtype(column):
            if not (column.diff().iloc[1:] == 1).all():
                features[name] = column
        elif column.str.match(r"\d+[-/]\d+[-/]\d+", na=False).all():
            dates = pd.to_datetime(column).dt
            features |= {
                f"{name} {part}": getattr(dates, part) for part in ("year", "month", "day", "day_of_week", "hour")
            }
        elif column.nunique() <= len(column) / 2:
            features[name] = column.fillna("missing").astype("category")
    return pd.DataFrame(features)


def build_mlp(regression: bool, seed: int) -> pipeline.Pipeline:
    """Return scikit-learn's default MLP with imputation, standardization and one-hot encoding."""
    numbers = pipeline.make_pipeline(
        impute.SimpleImputer(strategy="median", add_indicator=True), preprocessing.StandardScaler()
    )
    columns = compose.make_column_transformer(
        (numbers, compose.make_column_selector(dtype_include="number")),
        remainder=preprocessing.OneHotEncoder(handle_unknown="ignore", sparse_output=False),
    )
    if not regression:
        return pipeline.make_pipeline(columns, neural_network.MLPClassifier(random_state=seed))
    network = neural_network.MLPRegressor(random_state=seed)
    return pipeline.make_pipeline(
        columns, compose.TransformedTargetRegressor(network, transformer=preprocessing.StandardScaler())
    )


def build_boosting(regression: bool, seed: int) -> sklearn.base.BaseEstimator:
    """Return default gradient boosting, which handles categories and missing values itself."""
    kind = ensemble.HistGradientBoostingRegressor if regression else ensemble.HistGradientBoostingClassifier
    return kind(categorical_features="from_dtype", random_state=seed)


BASELINES = {"mlp": build_mlp, "boosting": build_boosting}
CANDIDATES = {"anabranch": "Anabranch", "mlp": "scikit-learn's MLP", "boosting": "`HistGradientBoosting`"}


def predict_baseline(candidate: str, table: Table, seed: int) -> tuple[np.ndarray, float]:
    """Return the test predictions of one of scikit-learn's models, and the seconds that fitting took."""
    (train, test), features = table.split_rows(seed), prepare_features(table)
    model, start = BASELINES[candidate](table.metric == "R²", seed), time.perf_counter()
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        model.fit(features.loc[train], table.frame[table.target][train])
    seconds = time.perf_counter() - start
    return model.predict(features.loc[test]), seconds


def measure(candidate: str, name: str, table: Table, seed: int, cache: Path) -> dict[str, float]:
    """Return the score and the training time on one split, from `cache` if they are there."""
    file = cache / candidate / f"{name}-{seed}.json"
    if not file.is_file():
        predictions, seconds = (
            predict_baseline(candidate, table, seed) if candidate in BASELINES else predict_anabranch(table, seed)
        )
        score = metrics.r2_score if table.metric == "R²" else metrics.accuracy_score
        targets = table.frame[table.target][table.split_rows(seed)[1]]
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps({"score": score(targets, predictions), "seconds": seconds}))
    return json.loads(file.read_text())


def compare(name: str, table: Table, candidates: list[str], splits: int, cache: Path) -> dict[str, object]:
    """Return a row of the report: each candidate's mean score and median time, and the results of all splits."""
    row = {"table": name, "rows": len(table.frame), "metric": table.metric}
    for candidate in candidates:
        results = row[f"{candidate} splits"] = [measure(candidate, name, table, seed, cache) for seed in range(splits)]
        row[candidate] = statistics.mean(result["score"] for result in results)
        row[f"{candidate} seconds"] = statistics.median(result["seconds"] for result in results)
    print(name, *(f"{candidate} {row[candidate]:.3f}" for candidate in candidates), flush=True)
    return row


def format_report(rows: list[dict[str, object]], candidates: list[str]) -> str:
    """Format the scores as a Markdown table, and say on which tables Anabranch is behind the MLP."""
    mean = {"table": "mean"} | {name: statistics.mean(row[name] for row in rows) for name in candidates}
    columns = {"table": ("table", ""), "rows": ("rows", ","), "metric": ("score", "")}
    columns |= {name: (CANDIDATES[name], ".3f") for name in candidates}
    columns |= {f"{name} seconds": (f"{CANDIDATES[name]}, s", ".1f") for name in candidates if name != "boosting"}
    text = report.table([*rows, mean], columns)
    if {"anabranch", "mlp"} <= set(candidates):
        behind = [row["table"] for row in rows if row["anabranch"] < row["mlp"] - MARGIN]
        text += f"\n\nMore than {MARGIN} behind the MLP: {', '.join(behind) or 'none'}."
    return text


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", default=",".join(PUBLIC), help="comma-separated tables")
    parser.add_argument("--candidates", default=",".join(CANDIDATES), help="default: %(default)s")
    parser.add_argument("--splits", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--short", action="store_true", help="one split of two tables that come with scikit-learn")
    parser.add_argument("--out", type=Path, help="folder for the results")
    options = parser.parse_args()
    names, splits = (["diabetes", "wine"], 1) if options.short else (options.data.split(","), options.splits)
    candidates = options.candidates.split(",")
    for given, known in ((names, PUBLIC | BUNDLED), (candidates, CANDIDATES)):
        if unknown := [name for name in given if name not in known]:
            parser.error(f"Unknown name '{unknown[0]}'. Choose from {', '.join(known)}.")
    with tempfile.TemporaryDirectory() as scratch, threadpool_limits(1):
        cache = (options.out or Path(scratch)) / "public_tables"
        rows = [compare(name, read_table(name, Path(scratch)), candidates, splits, cache) for name in names]
    machine = report.machine()
    text = f"{format_report(rows, candidates)}\n\n{report.format_machine(machine)}, scikit-learn {sklearn.__version__}"
    report.write(options.out, "public_tables", {"machine": machine, "splits": splits, "tables": rows}, text)


if __name__ == "__main__":
    main()
