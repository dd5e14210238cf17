"""Measure the test error with default options, given only a strategy, a worker count, a model and a dataset.

    python benchmarks/quality/defaults.py --out results
    python benchmarks/quality/defaults.py --data wine,iris --models mlp --workers 1,8 --strategies averaging,downpour
    python benchmarks/quality/defaults.py --strategies averaging --workers 8 --others "--learning-rate 0.1"

Each run is `anabranch train` with simulated workers, in a separate process. The tables show the test error in percent,
next to that of a single process with the same model and data. A star marks runs that printed a warning that fewer
workers would do as well. A run misses the target (bold) if it is more than three points worse than a single process, or
ten points if it was warned. One extra misclassified test example is never a miss. The full table takes hours, so runs
already stored in the --out directory are not repeated.
"""

import argparse
import gc
import io
import json
import multiprocessing
import os
import shlex
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import redirect_stderr, redirect_stdout
from itertools import product
from pathlib import Path
from typing import Any

from sklearn import datasets

from anabranch.cli.main import main as anabranch_main
from anabranch.strategies.registry.catalogue import CATALOGUE

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report

TABLES = {"wine": datasets.load_wine, "iris": datasets.load_iris, "breast-cancer": datasets.load_breast_cancer}
TOLERANCE, WARNED_TOLERANCE = 0.03, 0.10
FEWER_WORKERS_WARNING = "would train equally well"  # part of the warning that a run has too many workers
WARNED = "warned"  # key in runs.jsonl: whether the run printed that warning
CASE = ("data", "model", "strategy", "workers", "others")


def run_case(case: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Train one case in a child process and return its results."""
    name = "-".join(str(case[key]) for key in CASE[:4]).replace(":", "-")
    out, log_file, began = folder / name, folder / f"{name}.txt", time.monotonic()
    data = case["data"] if case["data"] == "digits" else str(folder / f"{case['data']}.csv")
    argv = ["--data", data, "--model", case["model"], "--threads", "1", "--out", str(out)]
    argv += shlex.split(case["others"])
    if case["workers"]:
        argv += ["--strategy", case["strategy"], "--workers", str(case["workers"])]
        argv += ["--backend", "simulated"] if case["workers"] > 1 else []
    child = os.fork()
    if not child:
        with log_file.open("w") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        code = 1
        try:
            code = anabranch_main(["train", *argv])
        finally:
            sys.stdout.flush()
            os._exit(code)
    _, status = os.waitpid(child, 0)
    code, text = os.waitstatus_to_exitcode(status), log_file.read_text()
    summary = json.loads((out / "summary.json").read_text()) if code == 0 else {}
    examples = json.loads((out / "evaluation.json").read_text())["examples"] if code == 0 else 1
    last = (text.strip().splitlines() or [""])[-1]
    return case | {
        "command": shlex.join(["anabranch", "train", *argv]),
        "code": code,
        "error": summary.get("test_error"),
        "example": 1 / examples,
        WARNED: FEWER_WORKERS_WARNING in text,
        "last": last if code else "",
        "seconds": round(time.monotonic() - began, 1),
    }


def iter_cases(options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield the cases for each dataset and model, starting with the single-process baseline."""
    for data in options.data:
        models = options.models if data == "digits" else [m for m in options.models if m in ("dbn", "mlp")]
        counts = options.workers if data == "digits" else [n for n in options.workers if n <= 8]
        for model in models:
            for strategy, workers in [("", 0), *product(options.strategies, counts)]:
                yield dict(zip(CASE, (data, model, strategy, workers, options.others), strict=True))


def is_miss(result: dict[str, Any], serial_error: float) -> bool:
    """Return whether a run crashed or missed its error target. A run rejected with a usage error is not a miss."""
    if result["code"]:
        return bool(result["code"] != 2)
    return bool(
        result["error"]
        > serial_error + max(WARNED_TOLERANCE if result[WARNED] else TOLERANCE, 1.01 * result["example"])
    )


def format_tables(results: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield one table per model and dataset, with one row per strategy."""
    for result in results:
        if result["workers"]:
            continue
        same = [o for o in results if (o["data"], o["model"]) == (result["data"], result["model"]) and o["workers"]]
        serial_error = 1.0 if result["error"] is None else result["error"]
        columns: report.Columns = {
            "strategy": (f"{result['model']} on {result['data']}: {100 * serial_error:.1f}% serial", "")
        }
        rows: dict[str, dict[str, Any]] = {}
        for other in same:
            columns[str(other["workers"])] = (str(other["workers"]), "")
            text = f"{100 * other['error']:.1f}" if other["code"] == 0 else "—" if other["code"] == 2 else "failed"
            text += "*" * other[WARNED]
            text = f"**{text}**" if is_miss(other, serial_error) else text
            rows.setdefault(other["strategy"], {"strategy": other["strategy"]})[str(other["workers"])] = text
        yield report.table(list(rows.values()), columns)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return 1 if a run misses its target, and 0 otherwise."""
    options = _options(arguments)
    os.environ["ANABRANCH_PAGES"] = "none"
    machine = report.machine()
    runs_file = options.out and options.out / "runs.jsonl"
    if runs_file:
        options.out.mkdir(parents=True, exist_ok=True)
    lines = runs_file.read_text().splitlines() if runs_file and runs_file.exists() else []
    results = {_key(result): result for result in map(json.loads, lines)}
    with tempfile.TemporaryDirectory(prefix="defaults-") as scratch:
        for name, load in TABLES.items():
            load(as_frame=True).frame.to_csv(Path(scratch) / f"{name}.csv", index=False)
        todo = [case for case in iter_cases(options) if _key(case) not in results]
        _warm_up(Path(scratch))
        with ProcessPoolExecutor(options.jobs, multiprocessing.get_context("fork")) as pool:
            for future in as_completed([pool.submit(run_case, case, Path(scratch)) for case in todo]):
                result = future.result()
                results[_key(result)] = result
                if runs_file:
                    with runs_file.open("a") as file:
                        file.write(json.dumps(result) + "\n")
                error = (
                    f"code {result['code']}: {result['last']}" if result["code"] else f"{100 * result['error']:.1f}%"
                )
                message = f"{_key(result)}: {error}{'*' * result[WARNED]} ({result['seconds']} s)"
                print(message, file=sys.stderr, flush=True)
    runs = sorted(results.values(), key=_sort_key)
    serial_error = {(o["data"], o["model"]): o["error"] for o in runs if not o["workers"]}
    worse = [o for o in runs if o["workers"] and is_miss(o, serial_error[o["data"], o["model"]] or 0.0)]
    text = "\n\n".join(
        [report.format_machine(machine), *format_tables(runs), f"{len(worse)} of {len(runs)} runs miss the target."]
    )
    report.write(options.out, "defaults", {"machine": machine, "runs": runs}, text)
    return int(bool(worse))


def _warm_up(folder: Path) -> None:
    """Trigger the lazy imports once, so that each forked child saves a second or two."""
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        for model in ("dbn", "cnn"):
            anabranch_main(["train", "--model", model, "--epochs", "1", "--threads", "1", "--out", str(folder / model)])
    gc.freeze()


def _key(case: dict[str, Any]) -> str:
    return " ".join(str(case[key]) for key in CASE if case[key])


def _sort_key(case: dict[str, Any]) -> tuple[Any, ...]:
    names = ["", *CATALOGUE]
    return case["data"], case["model"], names.index(case["strategy"]), case["workers"]


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add, names = parser.add_argument, lambda text: text.split(",")
    add("--data", type=names, default=["digits", *TABLES], help=f"Any of digits, {', '.join(TABLES)}. Default: all.")
    add(
        "--models",
        type=names,
        default=["dbn", "mlp", "mlp:64-60-40-10", "cnn"],
        help="Tabular data uses only dbn and mlp.",
    )
    add("--strategies", type=names, default=list(CATALOGUE), help="Comma-separated strategies. Default: all.")
    add("--workers", type=lambda text: [int(n) for n in text.split(",")], default=[1, 2, 3, 4, 8, 16, 32, 64])
    add("--others", default="", help="Extra options for all runs, as one quoted string.")
    add("--jobs", type=int, default=len(os.sched_getaffinity(0)), help="Number of concurrent runs.")
    add("--out", type=Path, metavar="DIR", help="Directory for defaults.json and .md.")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
