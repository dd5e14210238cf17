"""Compare the test error of the default options on small tabular datasets with scikit-learn's MLPClassifier.

    python benchmarks/quality/small_tables.py --out results
    python benchmarks/quality/small_tables.py --data wine,iris --splits 5 --candidates fit-dbn,fit-mlp
    python benchmarks/quality/small_tables.py --data wine,iris,breast-cancer,digits --splits 10 --candidates deep

The table shows the mean test error over random stratified 80/20 splits, which are the same for all candidates. Unless a
row says otherwise, Anabranch gets features scaled to [0, 1] by the training set's minimum and maximum (digits are
divided by 16). scikit-learn gets standardized features. A run that diverges counts as 100% error. All runs use one
thread.
"""

import argparse
import statistics
import sys
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import sklearn
import torch
from numpy.typing import NDArray
from sklearn import datasets, neural_network
from sklearn.model_selection import train_test_split
from sklearn.preprocessing import MinMaxScaler, StandardScaler
from threadpoolctl import threadpool_limits

import anabranch
from anabranch.errors import DivergedError

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report

Array = NDArray[Any]
Table = Callable[[], tuple[Array, Array]]


@dataclass(frozen=True)
class Split:
    """Training and test set, with features both scaled to [0, 1] and standardized."""

    min_max: tuple[Array, Array]
    standard: tuple[Array, Array]
    labels: tuple[Array, Array]
    seed: int


def make_synthetic(rows: int, columns: int, classes: int, weights: list[float] | None = None) -> tuple[Array, Array]:
    """Generate a dataset with scikit-learn's `make_classification`."""
    x, y = datasets.make_classification(
        rows,
        columns,
        n_informative=columns // 4,
        n_classes=classes,
        weights=weights,
        class_sep=1.5,
        random_state=7,
    )
    return x, y


def sample_digits(rows: int) -> tuple[Array, Array]:
    """Return a random subset of `rows` examples from scikit-learn's digits."""
    x, y = datasets.load_digits(return_X_y=True)
    chosen = np.random.default_rng(0).permutation(len(x))[:rows]
    return x[chosen], y[chosen]


TABLES: dict[str, Table] = {
    "wine": partial(datasets.load_wine, return_X_y=True),
    "iris": partial(datasets.load_iris, return_X_y=True),
    "breast-cancer": partial(datasets.load_breast_cancer, return_X_y=True),
    "digits": partial(sample_digits, 1797),
    "digits-200": partial(sample_digits, 200),
    "digits-500": partial(sample_digits, 500),
    "made-200": partial(make_synthetic, 200, 20, 2),
    "made-500-uneven": partial(make_synthetic, 500, 20, 2, [0.9, 0.1]),
    "made-1000": partial(make_synthetic, 1000, 40, 3),
    "made-2000": partial(make_synthetic, 2000, 20, 2),
}


def evaluate_fit(model: str, split: Split) -> float:
    """Return the test error of `anabranch.fit`, which trains like `anabranch train`."""
    (x, x_test), (y, y_test) = split.min_max, split.labels
    trained = anabranch.fit(
        model, (x, y), test=(x_test, y_test), scale="none", seed=split.seed, threads=1, progress=False
    )
    assert trained.test_error is not None  # The test set has labels.
    return trained.test_error


def evaluate_estimator(make: Callable[..., Any], split: Split, *, standard: bool = False) -> float:
    """Return the test error of the estimator that `make` builds."""
    (x, x_test), (y, y_test) = split.standard if standard else split.min_max, split.labels
    return 1 - float(make(random_state=split.seed).fit(x, y).score(x_test, y_test))


SKLEARN = "scikit-learn"
CANDIDATES: dict[str, tuple[str, Callable[[Split], float]]] = {
    SKLEARN: (
        "scikit-learn's MLPClassifier()",
        partial(evaluate_estimator, neural_network.MLPClassifier, standard=True),
    ),
    "fit-dbn": ("train --model dbn", partial(evaluate_fit, "dbn")),
    "fit-mlp": ("train --model mlp", partial(evaluate_fit, "mlp")),
    "mlp": ("MLPClassifier()", partial(evaluate_estimator, anabranch.MLPClassifier)),
    "mlp-standard": (
        "MLPClassifier(), standardized",
        partial(evaluate_estimator, anabranch.MLPClassifier, standard=True),
    ),
    "dbn": ("DBNClassifier()", partial(evaluate_estimator, anabranch.DBNClassifier)),
}
DEFAULT_CANDIDATES = list(CANDIDATES)
for layers, cnn_layers in ((100, 100), "conv16@3-max2-100"), ((100, 100, 100), "conv16@3-max2-conv32@3-100"):
    depth = len(layers)
    CANDIDATES |= {
        f"sklearn-{depth}": (
            f"scikit-learn, {depth} hidden layers",
            partial(evaluate_estimator, partial(neural_network.MLPClassifier, layers), standard=True),
        ),
        f"mlp-{depth}": (
            f"MLPClassifier, {depth}, standardized",
            partial(evaluate_estimator, partial(anabranch.MLPClassifier, layers), standard=True),
        ),
        f"dbn-{depth}": (
            f"DBNClassifier, {depth}",
            partial(evaluate_estimator, partial(anabranch.DBNClassifier, layers)),
        ),
        f"cnn-{depth}": (
            f"CNNClassifier, {depth}",
            partial(evaluate_estimator, partial(anabranch.CNNClassifier, cnn_layers)),
        ),
    }
DEEP = [name for name in CANDIDATES if name not in DEFAULT_CANDIDATES]


def main(arguments: Sequence[str] | None = None) -> int:
    options = _options(arguments)
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")  # scikit-learn warns that it has not converged after 200 epochs.
    rows = {name: {"name": CANDIDATES[name][0]} for name in options.candidates}
    errors: dict[str, dict[str, list[float]]] = {name: {} for name in options.candidates}
    with threadpool_limits(1):
        for data in options.data:
            splits = [_split(data, seed) for seed in range(options.splits)]
            for name in options.candidates:
                if name.startswith("cnn") and not data.startswith("digits"):
                    continue  # CNNs need images.
                split_errors = errors[name][data] = [_error(CANDIDATES[name][1], split) for split in splits]
                rows[name][data] = f"{100 * statistics.mean(split_errors):.1f}"
                print(f"{data}, {CANDIDATES[name][0]}: {rows[name][data]}%", file=sys.stderr, flush=True)
    columns: report.Columns = {"name": ("test error, %", "")} | {data: (data, "") for data in options.data}
    machine = report.machine()
    description = f"Means over {options.splits} splits, one thread; scikit-learn {sklearn.__version__}."
    text = "\n\n".join([report.format_machine(machine), description, report.table(list(rows.values()), columns)])
    report.write(options.out, "small_tables", {"machine": machine, "errors": errors}, text)
    return 0


def _split(data: str, seed: int) -> Split:
    x, y = TABLES[data]()
    x, x_test, y, y_test = train_test_split(x, y, test_size=0.2, stratify=y, random_state=seed)
    scaler, standard = MinMaxScaler().fit(x), StandardScaler().fit(x)
    min_max = (x / 16, x_test / 16) if data.startswith("digits") else (scaler.transform(x), scaler.transform(x_test))
    return Split(min_max, (standard.transform(x), standard.transform(x_test)), (y, y_test), seed)


def _error(candidate: Callable[[Split], float], split: Split) -> float:
    try:
        return candidate(split)
    except (DivergedError, ValueError) as error:
        if "diverged" not in str(error) and not isinstance(error, DivergedError):
            raise
        return 1.0


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add(
        "--data",
        type=partial(_parse_names, TABLES),
        default=list(TABLES),
        help=f"Any of {', '.join(TABLES)}. Default: all.",
    )
    choices = f"Any of {', '.join(CANDIDATES)}, or deep for two and three hidden layers. Default: all except deep."
    add(
        "--candidates",
        "--entrants",
        type=lambda text: DEEP if text == "deep" else _parse_names(CANDIDATES, text),
        default=DEFAULT_CANDIDATES,
        help=choices,
    )
    add("--splits", type=int, default=20, help="Number of splits per dataset. Default: 20.")
    add("--out", type=Path, metavar="DIR", help="Directory for small_tables.json and .md.")
    return parser.parse_args(arguments)


def _parse_names(known: dict[str, Any], text: str) -> list[str]:
    names = text.split(",")
    if unknown := [name for name in names if name not in known]:
        raise argparse.ArgumentTypeError(f"Unknown name {', '.join(unknown)}. Choose from {', '.join(known)}.")
    return names


if __name__ == "__main__":
    sys.exit(main())
