"""Measure the training time of a full deep belief network, and compare its speed with the processor's peak.

    python benchmarks/speed/dbn_pretrain.py --out results
    python benchmarks/speed/dbn_pretrain.py --dtype bf16-mixed --epochs 5 --parts pretraining
    python benchmarks/speed/dbn_pretrain.py --cores 1x1 2x1 --rounds 5
    python benchmarks/speed/dbn_pretrain.py --short --data digits --layers 64-32-32

pretraining: runs `anabranch train` with all its normal output files, for --epochs per layer. --cores sets the layouts:
1x1 is one process with one thread, 1x2 is one process with two threads, and 2x1 is two MPI workers with one thread
each. Each round runs every layout and measures the peak of one core. The peak of a run is that times its number of
cores. Speed-up is relative to the first layout in the same round.

finetuning: runs backpropagation through the network and a softmax layer on one core, in both precisions. It takes turns
with loops over the same matmuls (per layer, one forward and two backward; one backward for the first layer).
"""

import argparse
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch.training.roofline import mlp_matmuls

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report
from harness.candidate import PRECISIONS, Entry, Peaks, pick_cores, report_background_load, run_rounds, start_candidates
from harness.data import write_data
from harness.training import Cores, train
from harness.worker import Settings

PARTS = ("pretraining", "finetuning")
TOTAL = "whole network"
SHORT = {"epochs": 1, "rounds": 1, "steps": 4}
COLUMNS = {
    "cores": ("cores", ""),
    "task": ("task", ""),
    "seconds": ("seconds", ".2f"),
    "samples_per_second": ("samples/s", ",.0f"),
    **report.FLOP_RATES,
    "speed_up": ("speed-up", ".2f"),
}


@dataclass(frozen=True)
class Timing:
    """Timing of one task in one run.

    Attributes:
        seconds: Duration of the task.
        examples: Number of examples processed by all workers.
        flop: Dense-equivalent floating-point operations of the matmuls.
        executed_flop: Operations that were not skipped.
    """

    seconds: float
    examples: int
    flop: float
    executed_flop: float


def main(arguments: Sequence[str] | None = None) -> int:
    options = _options(arguments)
    content: dict[str, Any] = {"machine": report.machine(), "settings": _settings(options)}
    texts, peaks = [report.format_machine(content["machine"])], Peaks(sorted({*PRECISIONS, options.dtype}))
    with tempfile.TemporaryDirectory(prefix="dbn-pretrain-") as scratch:
        if "pretraining" in options.parts:
            content["pretraining"] = rows = time_pretraining(options, peaks, Path(scratch))
            texts += [_pretraining_line(options), report.table(rows, COLUMNS)]
        if "finetuning" in options.parts:
            content["finetuning"] = rows = time_finetuning(options, peaks, Path(scratch))
            texts += [_finetuning_line(options), report.table(rows, report.RATES), report.notes(rows)]
    content["peak_gflop_per_second"] = peaks.gflops
    texts.append(report.format_peaks(peaks.gflops))
    report.write(options.out, "dbn_pretrain", content, "\n\n".join(text for text in texts if text))
    return 0


def time_pretraining(options: argparse.Namespace, peaks: Peaks, folder: Path) -> list[dict[str, Any]]:
    """Time pretraining, and return rows for each layer and for the full network under each core layout."""
    usable = list(_usable(options.cores))
    rounds: dict[Cores, list[dict[str, Timing]]] = {cores: [] for cores in usable}
    with report_background_load():
        for number in range(1, options.rounds + 1):
            for cores in usable:
                summary = train(
                    _train_options(options), cores, folder / f"run-{number}-{cores.workers}x{cores.threads}"
                )
                rounds[cores].append(collect_timings(summary))
                peaks.measure()
                seconds = rounds[cores][-1][TOTAL].seconds
                print(f"round {number} of {options.rounds}, {cores}: {seconds:.2f} s", flush=True)
    peak = peaks.gflops[options.dtype]
    return [
        build_row(cores, task, peak, [each[task] for each in rounds[cores]], [each[task] for each in rounds[usable[0]]])
        for cores in usable
        for task in rounds[cores][0]
    ]


def collect_timings(summary: Mapping[str, Any]) -> dict[str, Timing]:
    """Return the timing of each layer of a run by task name, plus the total."""
    by_task = {}
    for task in summary["tasks"]:
        dense, executed = (1e9 * task["seconds"] * task[f"{kind}gflop_per_second"] for kind in ("", "executed_"))
        by_task[task["task"]] = Timing(task["seconds"], task["examples"], dense, executed)
    parts = list(by_task.values())
    total = Timing(
        sum(part.seconds for part in parts),
        sum(part.examples for part in parts),
        sum(part.flop for part in parts),
        sum(part.executed_flop for part in parts),
    )
    return by_task | {TOTAL: total}


def build_row(
    cores: Cores, task: str, peak: float, rounds: Sequence[Timing], first: Sequence[Timing]
) -> dict[str, Any]:
    """Return a table row of medians over `rounds`, with the speed-up relative to the timings in `first`.

    `peak` is the GFLOP/s of one core.
    """
    seconds, examples = statistics.median(each.seconds for each in rounds), rounds[0].examples
    executed = statistics.median(each.executed_flop for each in rounds) / examples
    speed_up = statistics.median(
        reference.seconds / each.seconds for reference, each in zip(first, rounds, strict=True)
    )
    return {
        "cores": str(cores),
        "workers": cores.workers,
        "threads": cores.threads,
        "task": task,
        "rounds": [round(each.seconds, 3) for each in rounds],
        "seconds": round(seconds, 3),
        "samples_per_second": round(examples / seconds, 1),
        **report.flop_rates(examples / seconds, rounds[0].flop / examples, executed, peak * cores.count),
        "speed_up": round(speed_up, 3),
    }


def time_finetuning(options: argparse.Namespace, peaks: Peaks, folder: Path) -> list[dict[str, Any]]:
    """Time fine-tuning, and return one row per precision for the GEMM baseline and for Anabranch."""
    files = write_data(options.data, folder, max_examples=options.steps * options.batch_size, width=options.layers[0])
    sizes = (*options.layers, files.classes)
    settings = [
        Settings(
            sizes=sizes,
            examples=files.examples,
            batch_size=options.batch_size,
            precision=precision,
            threads=1,
            data=files.data,
            labels=files.labels,
            learning_rate=0.3,
            dropout=options.dropout,
        )
        for precision in PRECISIONS
    ]
    entries = [Entry(f"GEMM {each.precision}", "gemm_loop.py", each) for each in settings]
    entries += [Entry(f"Anabranch {each.precision}", "anabranch_task.py", each) for each in settings]
    with start_candidates(entries, pick_cores(1), folder) as candidates:
        run_rounds(candidates, options.finetuning_rounds, seconds=0.0, peaks=peaks)
    return [report.rates(candidate, peaks, mlp_matmuls(sizes).flop) for candidate in candidates]


def _train_options(options: argparse.Namespace) -> list[str]:
    model = f"dbn:{'-'.join(map(str, options.layers))}"
    values = {
        "--data": options.data,
        "--model": model,
        "--epochs": options.epochs,
        "--batch-size": options.batch_size,
        "--dtype": options.dtype,
        "--finetune-epochs": 0,
    }
    return [str(part) for pair in values.items() for part in pair]


def _usable(layouts: Sequence[str]) -> Iterator[Cores]:
    """Yield the requested core layouts that fit on the available cores."""
    available = report.machine()["cores"]
    for cores in map(Cores.parse, layouts):
        if cores.count > available:
            print(f"Skipping {cores}: only {available} core(s) available.", flush=True)
        else:
            yield cores


def _settings(options: argparse.Namespace) -> dict[str, Any]:
    return {key: value for key, value in vars(options).items() if key not in ("out", "short")}


def _pretraining_line(options: argparse.Namespace) -> str:
    return (
        f"Pretraining of {'-'.join(map(str, options.layers))} on {options.data}, {options.epochs} epoch(s) per layer, "
        f"minibatches of {options.batch_size} on each worker, {options.dtype}; median of {options.rounds} round(s)."
    )


def _finetuning_line(options: argparse.Namespace) -> str:
    layers = "-".join(map(str, options.layers))
    return (
        f"Backpropagation through {layers} and a softmax layer, dropout {options.dropout}, "
        f"minibatches of {options.batch_size}, one core; median of {options.finetuning_rounds} rounds of "
        f"{options.steps} steps."
    )


def _layers(text: str) -> tuple[int, ...]:
    return tuple(int(size) for size in text.split("-"))


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--data", default="mnist", help="Dataset, as for anabranch train. Default: mnist.")
    add("--layers", type=_layers, default=(784, 500, 500, 2000), metavar="SIZES", help="Default: 784-500-500-2000.")
    add("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="Stages to benchmark. Default: both.")
    add("--batch-size", type=int, default=125, help="Examples per step and worker. Default: 125.")
    add("--epochs", type=int, default=2, help="Pretraining epochs per layer. Default: 2.")
    add(
        "--dtype", choices=("float32", "bf16-mixed"), default="float32", help="Pretraining precision. Default: float32."
    )
    add("--cores", nargs="+", default=["1x1", "1x2", "2x1"], metavar="WORKERSxTHREADS", help="Default: 1x1 1x2 2x1.")
    add("--rounds", type=int, default=3, help="Number of pretraining rounds. Default: 3.")
    add("--steps", type=int, default=100, help="Fine-tuning steps per round. Default: 100.")
    add("--finetuning-rounds", type=int, default=5, help="Number of fine-tuning rounds. Default: 5.")
    add("--dropout", type=float, default=0.2, help="Fine-tuning dropout probability. Default: 0.2.")
    add("--out", type=Path, metavar="DIR", help="Directory for dbn_pretrain.json and .md.")
    add("--short", action="store_true", help="Run a smoke test with one round of a few steps.")
    if parser.parse_args(arguments).short:
        parser.set_defaults(**SHORT)
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
