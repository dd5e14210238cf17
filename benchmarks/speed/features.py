"""Time each feature through each interface, on a small input and one ten times as large, beside the alternative.

    python benchmarks/speed/features.py --out benchmarks/results
    python benchmarks/speed/features.py --only partial_fit "load.*dates"

Times are CPU seconds with one thread. A call is timed in this process, after a warm-up. A command includes its imports
and its child processes. Anabranch and the alternative take turns, and the ratio is the median of the rounds' ratios.
"""

import argparse
import contextlib
import gc
import os
import re
import resource
import shlex
import socket
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from statistics import median
from typing import Any

os.environ |= {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}

import numpy as np
import pandas as pd
from PIL import Image
from sklearn import neural_network
from sklearn.compose import make_column_transformer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

import anabranch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from candidates import small_loop
from harness import report
from harness.commands import ANABRANCH
from harness.results import Results

Call = Callable[[], object]
Pair = tuple[Call, Call | None]
"""Anabranch's call and the alternative's, if there is one."""

COLUMNS: report.Columns = {
    "feature": ("feature", ""),
    "input": ("input", ""),
    "seconds": ("CPU seconds", ".3f"),
    "alternative": ("alternative", ""),
    "alternative_seconds": ("its CPU seconds", ".3f"),
    "ratio": ("ratio", ".2f"),
}
SHORT_SHRINK = 10  # A smoke test divides each small input by this, and leaves out the large one.
CALLS = 50  # Calls on few rows are repeated, so that they last long enough to be timed.


@dataclass(frozen=True)
class Feature:
    """A feature, whose function `prepare` takes the size of an input and returns the calls to time.

    `size` is that of the small input, in `unit`. A feature without a unit has only one input.
    """

    name: str
    prepare: Callable[[int], Pair]
    size: int = 1
    unit: str = ""
    alternative: str | None = None
    is_command: bool = False


def main(arguments: Sequence[str] | None = None) -> int:
    options = _parse_options(arguments)
    out = options.out and options.out.resolve()
    warnings.simplefilter("ignore")
    rows = []
    with tempfile.TemporaryDirectory(prefix="features-") as scratch:
        results = Results((options.resume or Path(scratch, "figures.jsonl")).resolve())
        with contextlib.chdir(scratch):
            for feature in (*list_calls(), *list_commands()):
                if any(re.search(pattern, feature.name) for pattern in options.only):
                    rows += measure_feature(feature, options, results)
    content = {"machine": report.machine(), "settings": {"rounds": options.rounds}, "features": rows}
    heading = f"{report.format_machine(content['machine'])}\n\nMedians of {options.rounds} round(s), with one thread."
    report.write(out, "features", content, f"{heading}\n\n{report.table(rows, COLUMNS)}")
    return 0


def measure_feature(feature: Feature, options: argparse.Namespace, results: Results) -> Iterator[dict[str, Any]]:
    """Yield one row for each input of `feature`."""
    sizes = [feature.size, 10 * feature.size] if feature.unit else [feature.size]
    for size in [max(1, feature.size // SHORT_SHRINK)] if options.short else sizes:
        described = (
            f"{size:,} {feature.unit.removesuffix('s') if size == 1 else feature.unit}" if feature.unit else None
        )
        label = f"{feature.name}, {described}" if described else feature.name
        ours, theirs = results.get(label, label, partial(time_rounds, feature, size, options.rounds))
        yield {
            "feature": feature.name,
            "input": described,
            "seconds": median(ours),
            "alternative": feature.alternative,
            "alternative_seconds": median(theirs) if theirs else None,
            "ratio": report.median_ratio(ours, theirs),
        }


def time_rounds(feature: Feature, size: int, rounds: int) -> tuple[list[float], list[float]]:
    """Return the CPU seconds of Anabranch and of the alternative in each round."""
    calls = feature.prepare(size)
    if not feature.is_command:
        for call in filter(None, feature.prepare(max(1, feature.size // SHORT_SHRINK))):
            call()
    seconds: tuple[list[float], list[float]] = [], []
    for _ in range(rounds):
        for call, times in zip(calls, seconds, strict=True):
            if call:
                gc.collect()
                start = _read_cpu_seconds()
                call()
                times.append(round(_read_cpu_seconds() - start, 4))
    return seconds


def _read_cpu_seconds() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


# The inputs.


@cache
def write_table(rows: int, *, numbers: int = 16, dated: bool = False) -> str:
    """Write a CSV file with `numbers` numeric columns, two categorical ones and a label, and return its name."""
    rng = np.random.default_rng(rows)
    columns: dict[str, Any] = {f"n{index}": rng.standard_normal(rows).round(4) for index in range(numbers)}
    columns |= {
        "size": rng.choice(["S", "M", "L"], rows),
        "shop": np.char.add("shop", rng.choice(20, rows).astype(str)),
    }
    if dated:
        columns["sold"] = np.datetime64("2021-01-01T00:00:00") + rng.choice(10**8, rows)
        columns["price"] = list(map("${:,.2f}".format, rng.uniform(0, 10_000, rows)))
    columns["label"] = np.where(columns["n0"] > columns["n1"], "kept", "returned")
    pd.DataFrame(columns).to_csv(name := f"table-{rows}-{numbers}-{dated}.csv", index=False)
    return name


@cache
def write_images(count: int) -> Path:
    """Write `count` PNG files of 32 × 32 pixels, in one folder for each of five classes."""
    folder, rng = Path(f"images-{count}"), np.random.default_rng(count)
    for number in range(count):
        path = folder / f"kind{number % 5}" / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(rng.integers(256, size=(32, 32, 3), dtype=np.uint8)).save(path)
    return folder


def make_examples(rows: int) -> tuple[Any, Any]:
    """Return 64 features in [0, 1) and one of four classes for each row."""
    x = np.random.default_rng(rows).random((rows, 64))
    return x, np.argmax(x[:, :4], axis=1)


@cache
def train_run() -> str:
    """Train an MLP on a table, and return its run directory."""
    anabranch.fit("mlp", write_table(2000), target="label", epochs=1, progress=False, out="runs/table")
    return "runs/table"


# The calls.


def list_calls() -> Iterator[Feature]:
    """Yield the features of the Python interface."""
    yield Feature("load a CSV file", prepare_table, 20_000, "rows", "pandas.read_csv")
    yield Feature("load it with dates and prices", prepare_dated_table, 20_000, "rows", "load without them")
    yield Feature("load 500 columns", partial(prepare_table, numbers=500), 500, "rows", "pandas.read_csv")
    yield Feature("load images", prepare_images, 500, "files", "Pillow")
    for name in ("MLPClassifier", "MLPRegressor", "DBNClassifier", "CNNClassifier", "BernoulliRBM"):
        peer = None if name == "CNNClassifier" else "scikit-learn"
        if name != "BernoulliRBM":  # `estimators.py` times its `fit`.
            yield Feature(f"{name}.fit", partial(prepare_fit, name), 1000, "rows", peer)
        method = "transform" if name == "BernoulliRBM" else "predict"
        yield Feature(f"{name}.{method}, {CALLS} calls", partial(prepare_use, name, method, CALLS), 1, "rows", peer)
        yield Feature(f"{name}.{method}", partial(prepare_use, name, method, 1), 5000, "rows", peer)
        if name.startswith(("MLP", "Bernoulli")):
            yield Feature(f"{name}.partial_fit, {CALLS} calls", partial(prepare_updates, name), 100, "rows", peer)
    yield Feature(f"Predictor.predict, {CALLS} calls", partial(prepare_predictor, CALLS), 1, "rows", "a pipeline")
    yield Feature("Predictor.predict", partial(prepare_predictor, 1), 5000, "rows", "a pipeline")
    for interface in ("fit on tensors", "fit on a loader", "spread alone"):
        for tensors, steps in ((2, 100), (500, 3)):
            prepare = partial(prepare_module, interface, tensors)
            yield Feature(f"{interface}, {tensors} parameters", prepare, steps, "steps", "a plain loop")


def prepare_table(rows: int, numbers: int = 16) -> Pair:
    path = write_table(rows, numbers=numbers)
    return partial(anabranch.load, path, target="label"), partial(pd.read_csv, path)


def prepare_dated_table(rows: int) -> Pair:
    return partial(anabranch.load, write_table(rows, dated=True), target="label"), prepare_table(rows)[0]


def prepare_images(count: int) -> Pair:
    folder = write_images(count)

    def decode() -> object:
        return np.array([np.asarray(Image.open(path)) for path in sorted(folder.rglob("*.png"))]) / np.float32(255)

    return partial(anabranch.load, str(folder)), decode


def make_estimators(name: str) -> list[Any]:
    """Return Anabranch's estimator `name`, and scikit-learn's with the same sizes and epochs if there is one."""
    mlp = {"hidden_layer_sizes": (64,), "solver": "adam", "batch_size": 100, "max_iter": 2, "random_state": 0}
    rbm = {"n_components": 64, "batch_size": 20, "n_iter": 2, "random_state": 0}
    if name == "CNNClassifier":
        return [anabranch.CNNClassifier(batch_size=100, max_iter=2, random_state=0)]
    if name == "DBNClassifier":
        layers = [neural_network.BernoulliRBM(**rbm) for _ in range(2)]
        dbn = anabranch.DBNClassifier((64, 64), pretrain_iter=2, batch_size=20, max_iter=2, random_state=0)
        return [dbn, make_pipeline(*layers, neural_network.MLPClassifier(**mlp))]
    return [getattr(library, name)(**rbm if "RBM" in name else mlp) for library in (anabranch, neural_network)]


def _pair(calls: Sequence[Call], times: int = 1) -> Pair:
    """Return a pair of one or two `calls`, each repeated `times` times."""

    def repeat(call: Call) -> None:
        for _ in range(times):
            call()

    ours, *theirs = (partial(repeat, call) for call in calls)
    return ours, next(iter(theirs), None)


def prepare_fit(name: str, rows: int) -> Pair:
    return _pair([partial(estimator.fit, *make_examples(rows)) for estimator in make_estimators(name)])


def prepare_use(name: str, method: str, times: int, rows: int) -> Pair:
    fitted = [estimator.fit(*make_examples(100)) for estimator in make_estimators(name)]
    return _pair([partial(getattr(estimator, method), make_examples(rows)[0]) for estimator in fitted], times)


def prepare_updates(name: str, rows: int) -> Pair:
    classes = {"classes": range(4)} if name == "MLPClassifier" else {}
    calls = [partial(each.partial_fit, *make_examples(rows), **classes) for each in make_estimators(name)]
    for call in calls:
        call()
    return _pair(calls, CALLS)


def prepare_predictor(times: int, rows: int) -> Pair:
    features = pd.read_csv(write_table(2000))
    labels = features.pop("label")
    encoder = make_column_transformer((OneHotEncoder(), ["size", "shop"]), remainder=StandardScaler())
    pipeline = make_pipeline(encoder, make_estimators("MLPClassifier")[1]).fit(features, labels)
    new = features.iloc[np.arange(rows) % len(features)]
    return _pair([partial(model.predict, new) for model in (anabranch.Predictor.load(train_run()), pipeline)], times)


def prepare_module(interface: str, tensors: int, steps: int) -> Pair:
    def fit() -> None:
        model, loader = small_loop.make_job(tensors, steps)
        data = loader if interface == "fit on a loader" else loader.dataset.tensors
        options = {"batch_size": loader.batch_size, "optimizer": "adamw", "test_fraction": 0, "progress": False}
        anabranch.fit(model, data, epochs=1, **options)

    loop = partial(small_loop.train, tensors, steps)
    return partial(loop, spread=True) if interface == "spread alone" else fit, partial(loop, spread=False)


# The commands.


def list_commands() -> Iterator[Feature]:
    """Yield the features of the command line. `prepare_command` fills in the fields of their arguments."""
    torch_only, plain = ("importing torch", "{python} -c 'import torch'"), ("a plain loop", "{python} loop.py {size}")
    loop = "-- {python} loop.py {size} --spread"

    def describe(
        name: str, options: str, peer: tuple[str, str] | None = None, size: int = 1, unit: str = ""
    ) -> Feature:
        templates = [f"{shlex.join(ANABRANCH)} {name} {options}", *(peer or ())[1:]]
        prepare = partial(prepare_command, templates)
        return Feature(f"anabranch {name}", prepare, size, unit, peer and peer[0], is_command=True)

    yield describe("--help", "", ("starting Python", "{python} -c pass"))
    yield describe("train", "{table} --target label --epochs 1 --out run", torch_only, 20_000, "rows")
    yield describe("predict", "{run} {table} --out labels.csv", torch_only, 20_000, "rows")
    yield describe("evaluate", "{run} --data {table}", torch_only, 20_000, "rows")
    yield describe("export", "{run} --out model.safetensors", torch_only)
    yield describe("export --format onnx", "{run} --out model.onnx", torch_only)
    yield describe("report", "{run} --out report.html")
    yield describe("runs", "{run}/..")
    sites = "--sites {size}xa100,{size}xa100"
    yield describe("plan", f"--model transformer:gpt2-small --tokens 500M {sites}", None, 4, "GPUs per site")
    cluster = "--cluster ethernet-1g --workers {size}"
    yield describe("simulate", f"--model mlp --epochs 1 --batch-size 4 {cluster}", None, 8, "workers")
    yield describe("check", loop, plain, 100, "steps")
    yield describe("host --try-sites 2", f"--no-check --address 127.0.0.1:{{port}} {loop}", plain, 100, "steps")


def prepare_command(templates: Sequence[str], size: int) -> Pair:
    fields: dict[str, object] = {"size": size, "python": shlex.quote(sys.executable)}
    if "{table}" in templates[0]:
        fields["table"] = shlex.quote(str(Path(write_table(size)).resolve()))
    if "{run}" in templates[0]:
        fields["run"] = shlex.quote(str(Path(train_run()).resolve()))

    def run(template: str) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            command = template.format(port=probe.getsockname()[1], **fields)
        folder = tempfile.mkdtemp(dir=".")  # A second run in one folder would resume the first.
        Path(folder, "loop.py").write_bytes(Path(small_loop.__file__).read_bytes())
        done = subprocess.run(shlex.split(command), cwd=folder, capture_output=True, text=True, check=False)
        if done.returncode:
            raise SystemExit(f"{command} has failed:\n{done.stdout}{done.stderr}")

    return _pair([partial(run, template) for template in templates])


def _parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", nargs="+", default=[""], metavar="PATTERN", help="Regular expressions that select features by name.")
    add("--rounds", type=int, default=3, help="Number of timed rounds. Default: 3.")
    add("--out", type=Path, metavar="DIR", help="Directory for features.json and .md.")
    add("--resume", type=Path, metavar="FILE", help="File that keeps each figure, so that a stopped run can resume.")
    add("--short", action="store_true", help="Run a smoke test: one round on tiny inputs.")
    if parser.parse_args(arguments).short:
        parser.set_defaults(rounds=1)
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
