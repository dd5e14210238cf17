"""Compare the speed and model quality of Anabranch's and scikit-learn's BernoulliRBM with equal parameters.

    python benchmarks/speed/estimators.py --out results
    python benchmarks/speed/estimators.py --batch-size 10   # scikit-learn's default

Each candidate runs in a separate process on one core. They take turns to train a new RBM for one epoch. Speed-up is the
median of the per-round ratios against scikit-learn on data of the same dtype (float32 for bfloat16 matmuls).
Pseudo-likelihood is measured on the binarized test images after `--epochs` epochs, in nats per image. scikit-learn
never shuffles the examples. Anabranch reshuffles them in every epoch, except in the rows marked "unshuffled".
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import sklearn

from anabranch import __version__

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report
from harness.candidate import Candidate, Entry, pick_cores, run_rounds, start_candidates
from harness.data import Files, write_data
from harness.quality import evaluate_rbm
from harness.worker import Settings

IMPLEMENTATIONS = (
    ("scikit-learn", "sklearn_rbm.py", sklearn.__version__, False, ("float32", "float64")),
    ("Anabranch, unshuffled,", "anabranch_rbm.py", __version__, False, ("float32", "float64")),
    ("Anabranch", "anabranch_rbm.py", __version__, True, ("float32", "float64", "bf16-mixed")),
)
SHORT = {"data": "digits", "hidden": 30, "batch_size": 20, "rounds": 3, "epochs": 2}
COLUMNS: report.Columns = {
    "name": ("implementation", ""),
    "precision": ("precision", ""),
    "samples_per_second": ("samples/s", ",.0f"),
    "speed_up": ("speed-up over scikit-learn", ".2f"),
    "peak_memory_mb": ("peak memory, MB", ",.0f"),
    "pseudo_likelihood": ("pseudo-likelihood", ".1f"),
}


def main(arguments: Sequence[str] | None = None) -> int:
    options = _options(arguments)
    with tempfile.TemporaryDirectory(prefix="estimators-") as scratch:
        folder = Path(scratch)
        files = write_data(options.data, folder)
        with start_candidates(build_entries(options, files), pick_cores(1), folder) as candidates:
            run_rounds(candidates, options.rounds, seconds=0)
            rows = collect_results(candidates, files, options.epochs, folder)
    content = {"machine": report.machine(), "settings": _settings(options, files), "contestants": rows}
    report.write(options.out, "estimators", content, _format_report(content))
    return 1 if any(row["failure"] for row in rows) else 0


def build_entries(options: argparse.Namespace, files: Files) -> list[Entry]:
    """Return one entry per implementation and precision."""

    def settings(precision: str, shuffle: bool) -> Settings:
        return Settings(
            sizes=(files.width, options.hidden),
            examples=files.examples,
            batch_size=options.batch_size,
            precision=precision,
            threads=1,
            data=files.data,
            learning_rate=options.learning_rate,
            shuffle=shuffle,
        )

    return [
        Entry(f"{name} {precision}", script, settings(precision, shuffle), version=version)
        for name, script, version, shuffle, precisions in IMPLEMENTATIONS
        for precision in precisions
    ]


def collect_results(candidates: Sequence[Candidate], files: Files, epochs: int, folder: Path) -> list[dict[str, Any]]:
    """Return one result row per candidate."""
    float32, float64 = candidates[:2]
    rows = []
    for candidate in candidates:
        baseline = float64 if candidate.entry.settings.precision == "float64" else float32
        row = report.speed(candidate) | {"speed_up": report.median_ratio(candidate.rates, baseline.rates)}
        rows.append(row | evaluate_rbm(candidate, files.test, epochs, folder / "parameters.npz"))
    return rows


def _settings(options: argparse.Namespace, files: Files) -> dict[str, Any]:
    names = ("data", "hidden", "batch_size", "learning_rate", "rounds", "epochs")
    return {name: getattr(options, name) for name in names} | {"visible": files.width, "examples": files.examples}


def _format_report(content: dict[str, Any]) -> str:
    s, rows = content["settings"], content["contestants"]
    description = (
        f"BernoulliRBM, {s['visible']}-{s['hidden']}, {s['data']} ({s['examples']:,} examples), batch_size "
        f"{s['batch_size']}, learning_rate {s['learning_rate']}, one core each, in turn; median of {s['rounds']} "
        f"one-epoch rounds; pseudo-likelihood of the test images after {s['epochs']} epoch(s). "
        f"scikit-learn {sklearn.__version__}."
    )
    parts = [report.format_machine(content["machine"]), description, report.table(rows, COLUMNS), report.notes(rows)]
    return "\n\n".join(part for part in parts if part)


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--data", default="mnist", help="Dataset, as for anabranch train. Default: mnist.")
    add("--hidden", type=int, default=256, help="n_components. Default: 256, as in scikit-learn.")
    add("--batch-size", type=int, default=100, help="Examples per step. Default: 100.")
    add("--learning-rate", type=float, default=0.05, help="Learning rate. Default: 0.05.")
    add("--rounds", type=int, default=5, help="Number of timed rounds. Default: 5.")
    add("--epochs", type=int, default=5, help="Training epochs before evaluation. Default: 5.")
    add("--out", type=Path, metavar="DIR", help="Directory for estimators.json and .md.")
    add("--short", action="store_true", help="Run a smoke test with a small RBM on digits.")
    if parser.parse_args(arguments).short:
        parser.set_defaults(**SHORT)
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
