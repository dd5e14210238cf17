"""What runs reach whose user names a strategy, a number of workers, a model and data, and leaves out all else.

    python benchmarks/defaults.py --out results
    python benchmarks/defaults.py --data wine,iris --models mlp --workers 1,8 --strategies averaging,downpour
    python benchmarks/defaults.py --strategies averaging --workers 8 --others "--learning-rate 0.1"

Each is `anabranch train` with simulated workers, in a process of its own. Tables show the test error in percent, next
to that of one process of the same model on the same data; a star marks runs that were told beforehand that fewer
workers do as well. A run misses (in bold) that is more than three points worse than one process, or ten with that word;
one example of the test part more is no miss. The whole table takes hours: what DIR holds already is not run again.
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
from anabranch.strategies.catalogue import CATALOGUE
from harness import report

TABLES = {"wine": datasets.load_wine, "iris": datasets.load_iris, "breast-cancer": datasets.load_breast_cancer}
NEAR, FAR = 0.03, 0.10
TOLD = "as well"  # the word that fewer workers would do
CASE = ("data", "model", "strategy", "workers", "others")


def run(case: dict[str, Any], folder: Path) -> dict[str, Any]:
    """One training, in a child of this process."""
    name = "-".join(str(case[key]) for key in CASE[:4]).replace(":", "-")
    out, said, began = folder / name, folder / f"{name}.txt", time.monotonic()
    data = case["data"] if case["data"] == "digits" else str(folder / f"{case['data']}.csv")
    words = ["--data", data, "--model", case["model"], "--threads", "1", "--out", str(out)]
    words += shlex.split(case["others"])
    if case["workers"]:
        words += ["--strategy", case["strategy"], "--workers", str(case["workers"])]
        words += ["--world", "simulated"] if case["workers"] > 1 else []
    child = os.fork()
    if not child:
        with said.open("w") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        code = 1
        try:
            code = anabranch_main(["train", *words])
        finally:
            sys.stdout.flush()
            os._exit(code)
    _, status = os.waitpid(child, 0)
    code, text = os.waitstatus_to_exitcode(status), said.read_text()
    summary = json.loads((out / "summary.json").read_text()) if code == 0 else {}
    examples = json.loads((out / "evaluation.json").read_text())["examples"] if code == 0 else 1
    last = (text.strip().splitlines() or [""])[-1]
    return case | {
        "command": shlex.join(["anabranch", "train", *words]),
        "code": code,
        "error": summary.get("test_error"),
        "example": 1 / examples,
        "told": TOLD in text,
        "last": last if code else "",
        "seconds": round(time.monotonic() - began, 1),
    }


def cases(options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """What one process reaches, then all others."""
    for data in options.data:
        models = options.models if data == "digits" else [m for m in options.models if m in ("dbn", "mlp")]
        counts = options.workers if data == "digits" else [n for n in options.workers if n <= 8]
        for model in models:
            for strategy, workers in [("", 0), *product(options.strategies, counts)]:
                yield dict(zip(CASE, (data, model, strategy, workers, options.others), strict=True))


def misses(found: dict[str, Any], alone: float) -> bool:
    """Whether a run is worse than it may be; one that was refused is not."""
    if found["code"]:
        return bool(found["code"] != 2)
    return bool(found["error"] > alone + max(FAR if found["told"] else NEAR, 1.01 * found["example"]))


def tables(found: Sequence[dict[str, Any]]) -> Iterator[str]:
    """One for each model and data, with a row a strategy."""
    for one in found:
        if one["workers"]:
            continue
        same = [o for o in found if (o["data"], o["model"]) == (one["data"], one["model"]) and o["workers"]]
        alone = 1.0 if one["error"] is None else one["error"]
        columns: report.Columns = {"strategy": (f"{one['model']} on {one['data']}: {100 * alone:.1f} % alone", "")}
        rows: dict[str, dict[str, Any]] = {}
        for other in same:
            columns[str(other["workers"])] = (str(other["workers"]), "")
            text = f"{100 * other['error']:.1f}" if other["code"] == 0 else "—" if other["code"] == 2 else "failed"
            text += "*" * other["told"]
            text = f"**{text}**" if misses(other, alone) else text
            rows.setdefault(other["strategy"], {"strategy": other["strategy"]})[str(other["workers"])] = text
        yield report.table(list(rows.values()), columns)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark; return the exit code, which is 1 if a run misses."""
    options = _options(arguments)
    os.environ["ANABRANCH_PAGES"] = "none"
    machine = report.machine()
    kept = options.out and options.out / "runs.jsonl"
    if kept:
        options.out.mkdir(parents=True, exist_ok=True)
    lines = kept.read_text().splitlines() if kept and kept.exists() else []
    found = {_key(one): one for one in map(json.loads, lines)}
    with tempfile.TemporaryDirectory(prefix="defaults-") as place:
        for name, load in TABLES.items():
            load(as_frame=True).frame.to_csv(Path(place) / f"{name}.csv", index=False)
        todo = [case for case in cases(options) if _key(case) not in found]
        _warm_up(Path(place))
        with ProcessPoolExecutor(options.jobs, multiprocessing.get_context("fork")) as pool:
            for ready in as_completed([pool.submit(run, case, Path(place)) for case in todo]):
                one = ready.result()
                found[_key(one)] = one
                if kept:
                    with kept.open("a") as file:
                        file.write(json.dumps(one) + "\n")
                error = f"code {one['code']}: {one['last']}" if one["code"] else f"{100 * one['error']:.1f} %"
                said = f"{_key(one)}: {error}{'*' * one['told']} ({one['seconds']} s)"
                print(said, file=sys.stderr, flush=True)
    runs = sorted(found.values(), key=_place)
    alone = {(o["data"], o["model"]): o["error"] for o in runs if not o["workers"]}
    worse = [o for o in runs if o["workers"] and misses(o, alone[o["data"], o["model"]] or 0.0)]
    text = "\n\n".join([report.machine_line(machine), *tables(runs), f"{len(worse)} of {len(runs)} miss."])
    report.write(options.out, "defaults", {"machine": machine, "runs": runs}, text)
    return int(bool(worse))


def _warm_up(folder: Path) -> None:
    """Load here what each child would take a second or two to load."""
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        for model in ("dbn", "cnn"):
            anabranch_main(["train", "--model", model, "--epochs", "1", "--threads", "1", "--out", str(folder / model)])
    gc.freeze()


def _key(case: dict[str, Any]) -> str:
    return " ".join(str(case[key]) for key in CASE if case[key])


def _place(case: dict[str, Any]) -> tuple[Any, ...]:
    names = ["", *CATALOGUE]
    return case["data"], case["model"], names.index(case["strategy"]), case["workers"]


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add, names = parser.add_argument, lambda text: text.split(",")
    add("--data", type=names, default=["digits", *TABLES], help=f"of digits, {', '.join(TABLES)} (default: all)")
    add("--models", type=names, default=["dbn", "mlp", "mlp:64-60-40-10", "cnn"], help="tables have dbn and mlp alone")
    add("--strategies", type=names, default=list(CATALOGUE), help="(default: all)")
    add("--workers", type=lambda text: [int(n) for n in text.split(",")], default=[1, 2, 3, 4, 8, 16, 32, 64])
    add("--others", default="", help="more options of all runs, in one word")
    add("--jobs", type=int, default=len(os.sched_getaffinity(0)), help="runs at a time")
    add("--out", type=Path, metavar="DIR", help="where defaults.json and .md are written")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
