"""Compare single-core CD-1 throughput of Anabranch, other RBM packages and the bare matmuls.

    python benchmarks/speed/cd_throughput.py --out results
    python benchmarks/speed/cd_throughput.py --peers none --hidden 2000
    python benchmarks/speed/cd_throughput.py --peers none --data random --visible 500 --hidden 2000
    python benchmarks/speed/cd_throughput.py --short --data digits

Each candidate runs in a separate process, and all are pinned to the same core. In each round, they take turns to train
a new RBM for one epoch. The first round is a warm-up. The baseline (GEMM) is a loop over the five matmuls of a
contrastive divergence (CD-1) step, timed in the same rounds, as is the processor's peak. Afterwards, each RBM is
trained for --epochs and evaluated by the same function. The other packages (peers) are installed once, each in a
separate environment under --environments.
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from anabranch.training.roofline import contrastive_divergence_matmuls

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import environments, report
from harness.candidate import PRECISIONS, Candidate, Entry, Peaks, pick_cores, run_rounds, start_candidates
from harness.data import Files, write_data
from harness.quality import evaluate_rbm
from harness.worker import Settings

BUILT_IN = (("GEMM", "gemm_loop.py"), ("Anabranch", "anabranch_task.py"))
SHORT = {"peers": ["none"], "examples": 1000, "rounds": 3, "epochs": 1}
COLUMNS = report.RATES | {
    "speed_up": ("speed-up over scikit-learn", ".2f"),
    "pseudo_likelihood": ("pseudo-likelihood", ".1f"),
    "reconstruction_error": ("reconstruction error", ".2f"),
}


def main(arguments: Sequence[str] | None = None) -> int:
    options, peaks = _options(arguments), Peaks()
    with tempfile.TemporaryDirectory(prefix="cd-throughput-") as scratch:
        folder = Path(scratch)
        files = write_data(options.data, folder, max_examples=options.examples, width=options.visible)
        entries, missing = build_entries(options, files)
        with start_candidates(entries, pick_cores(options.threads), folder) as candidates:
            run_rounds(candidates, options.rounds, options.seconds, peaks)
            rows = collect_results(candidates, peaks, files, options.epochs, folder)
    content = _build_report(options, files, [*rows, *missing]) | {"peak_gflop_per_second": peaks.gflops}
    report.write(options.out, "cd_throughput", content, _format_report(content))
    return 1 if any(row["failure"] for row in rows[: len(BUILT_IN) * len(PRECISIONS)]) else 0


def build_entries(options: argparse.Namespace, files: Files) -> tuple[list[Entry], list[dict[str, Any]]]:
    """Return the entries to run, GEMM baselines first, and result rows for the peers that cannot be installed."""
    settings = {
        precision: Settings(
            sizes=(files.width, options.hidden),
            examples=files.examples,
            batch_size=options.batch_size,
            precision=precision,
            threads=options.threads,
            data=files.data,
        )
        for precision in PRECISIONS
    }
    entries = [
        Entry(f"{name} {each.precision}", script, each) for name, script in BUILT_IN for each in settings.values()
    ]
    missing = []
    for peer in environments.PEERS:
        if peer.name in options.peers:
            try:
                environment = environments.environment(peer, options.environments, options.python, options.torch_index)
                note = "; ".join([peer.note, *environment.skipped_versions])
                entries.append(
                    Entry(peer.name, peer.script, settings["float32"], environment.python, environment.version, note)
                )
            except environments.NotInstalled as error:
                missing.append({"name": peer.name, "version": "", "precision": "float32", "failure": str(error)})
    return entries, missing


def collect_results(
    candidates: Sequence[Candidate], peaks: Peaks, files: Files, epochs: int, folder: Path
) -> list[dict[str, Any]]:
    """Return one row per candidate, with its throughput and the quality of its RBM after `epochs` epochs."""
    baselines = dict(zip(PRECISIONS, candidates, strict=False))
    reference = next((each.rates for each in candidates if each.entry.name == "scikit-learn"), None)
    rows = []
    for candidate in candidates:
        settings = candidate.entry.settings
        parameters_file = folder / "parameters.npz"
        quality = (
            {} if candidate in baselines.values() else evaluate_rbm(candidate, files.test, epochs, parameters_file)
        )
        visible, hidden = settings.sizes
        flop = contrastive_divergence_matmuls(visible, hidden, k=1).flop
        speed_up = report.median_ratio(candidate.rates, reference) if reference else None
        rows.append(report.rates(candidate, peaks, flop) | {"speed_up": speed_up} | quality)
    return rows


def _build_report(options: argparse.Namespace, files: Files, rows: list[dict[str, Any]]) -> dict[str, Any]:
    return {
        "machine": report.machine(),
        "settings": {
            "data": options.data,
            "visible": files.width,
            "hidden": options.hidden,
            "examples": files.examples,
            "batch_size": options.batch_size,
            "threads": options.threads,
            "rounds": options.rounds,
            "seconds": options.seconds,
            "epochs": options.epochs,
            "peers_python": environments.python_version(options.python),
        },
        "contestants": rows,
    }


def _format_report(content: dict[str, Any]) -> str:
    s, rows = content["settings"], content["contestants"]
    description = (
        f"CD-1, {s['visible']}-{s['hidden']}, {s['data']} ({s['examples']:,} examples), minibatches of "
        f"{s['batch_size']}, {s['threads']} thread(s); median of {s['rounds']} rounds; quality on the test images "
        f"after {s['epochs']} epoch(s). Peers on Python {s['peers_python']}. "
        + report.format_peaks(content["peak_gflop_per_second"])
    )
    parts = [report.format_machine(content["machine"]), description, report.table(rows, COLUMNS), report.notes(rows)]
    return "\n\n".join(part for part in parts if part)


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    names = [peer.name for peer in environments.PEERS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--data", default="mnist", help="Dataset, as for anabranch train, or random. Default: mnist.")
    add("--visible", type=int, help="Number of visible units for --data random.")
    add("--hidden", type=int, default=500, help="Number of hidden units. Default: 500.")
    add("--examples", type=int, help="Maximum number of training examples. Default: all.")
    add("--batch-size", type=int, default=125, help="Examples per step. Default: 125.")
    add("--threads", type=int, default=1, help="Threads and cores per process. Default: 1.")
    add("--rounds", type=int, default=5, help="Number of timed rounds. Default: 5.")
    add("--seconds", type=float, default=0.0, help="Minimum seconds per turn, in whole epochs. Default: one epoch.")
    add("--epochs", type=int, default=5, help="Training epochs before evaluation. Default: 5.")
    add("--peers", nargs="+", choices=[*names, "none"], default=names, help="Packages to compare with. Default: all.")
    add(
        "--environments",
        type=Path,
        default=environments.CACHE,
        help=f"Directory for the peers' environments. Default: {environments.CACHE}.",
    )
    add("--python", default=sys.executable, help="Interpreter for the peers' environments. Default: the current one.")
    add("--torch-index", metavar="URL", help="Package index for torch, such as https://download.pytorch.org/whl/cpu.")
    add("--out", type=Path, metavar="DIR", help="Directory for cd_throughput.json and .md.")
    add("--short", action="store_true", help="Run a smoke test with a few batches and no peers.")
    if parser.parse_args(arguments).short:
        parser.set_defaults(**SHORT)
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
