"""Measure the time and memory that distribution adds to a 22M-parameter transformer on two single-threaded ranks.

    python benchmarks/speed/transformer_overhead.py   # all candidates, five minutes
    python benchmarks/speed/transformer_overhead.py --candidates ddp,spread,fit --rounds 3 --steps 3
    python benchmarks/speed/transformer_overhead.py --rig --mbit 400 --delay-ms 50 \\
        --candidates diloco,plain,streaming-diloco,torchft,ddp --steps 2     # two distant hosts, as root

The model consists of torch's own layers, and is trained with AdamW on 128 tokens per step and rank. The candidates:

- `plain`: two independent processes that never communicate.
- `ddp`: DistributedDataParallel on Gloo, with a static graph and gradients as bucket views.
- `ddp-default`: DistributedDataParallel with its default arguments, which keep a second copy of the gradients.
- `spread` and `fit`: the `allreduce` strategy. `fit` uses its own AdamW, and all others torch's fused one.
- `diloco` and `streaming-diloco`: these strategies under `spread`, with their default options except for --every.
- `bf16` and `powersgd`: `spread` with these codecs. `ddp-bf16` and `ddp-powersgd` are DDP's matching hooks.
- `torchft`: torchft's DiLoCo with the same period. It runs only with --rig, and is installed from PyPI into a cache.

Each candidate trains one model, and pauses without using the CPU while the others take their turns. The first turn is
a warm-up. A turn of the DiLoCo variants spans one whole period. Times are those of the slower rank, as medians over the
rounds. Ratios are medians of the per-round ratios. A *synchronization* of `diloco` or `torchft` is the excess of a
turn's longest step over its median step, on the rank that waited less.

Memory is the peak resident size of the whole run on the rank that needs more, in multiples of the size of the weights.
It excludes what the process held after it had trained a tiny model in the same way: imports and compiled kernels. RSS
counts a page of shared memory in every rank that maps it. *Peak memory* divides such pages among those ranks (as PSS
does), and *peak RSS* does not. Requires Linux.
"""

import argparse
import json
import statistics
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report
from harness.candidate import ROOT, pick_cores, pinned_to
from harness.environments import install_torchft
from harness.group import GroupSpec, ProcessGroup, start_groups
from harness.launchers import Launcher, open_launcher
from harness.rig import add_rig_option

WARM_UP = 3  # steps; DDP rebuilds its buckets and starts PowerSGD within them
COLUMNS: report.Columns = {
    "name": ("candidate", ""),
    "seconds_per_step": ("s/step", ".3f"),
    "sync_seconds": ("s/synchronization", ".2f"),
    "baseline": ("baseline", ""),
    "of_baseline": ("time / baseline", ".2f"),
    "peak": ("peak memory, model sizes", ".2f"),
    "peak_rss": ("peak RSS, model sizes", ".2f"),
    "loss": ("last loss", ".2f"),
}


@dataclass(frozen=True)
class Candidate:
    """Way to train the model.

    Attributes:
        api: "plain", "ddp", "spread", "fit" or "torchft".
        baseline: Name of the candidate that this one is compared with.
        strategy: Name of the strategy.
        options: Options of the strategy.
    """

    api: str
    baseline: str
    strategy: str = "allreduce"
    options: Mapping[str, Any] = field(default_factory=dict)


def list_candidates(every: int, rank: int) -> dict[str, Candidate]:
    """Return all candidates by name, in the order of their turns."""
    bf16, powersgd = {"compress": "bf16"}, {"compress": f"powersgd:{rank}"}
    return {
        "diloco": Candidate("spread", "plain", "diloco", {"every": every}),
        "plain": Candidate("plain", "plain"),
        "streaming-diloco": Candidate("spread", "plain", "streaming-diloco", {"every": every}),
        "torchft": Candidate("torchft", "plain", "diloco", {"every": every}),
        "spread": Candidate("spread", "ddp"),
        "ddp": Candidate("ddp", "plain"),
        "ddp-default": Candidate("ddp", "ddp", options={"tuned": False}),
        "fit": Candidate("fit", "ddp"),
        "ddp-bf16": Candidate("ddp", "ddp", options=bf16),
        "bf16": Candidate("spread", "ddp-bf16", options=bf16),
        "ddp-powersgd": Candidate("ddp", "ddp", options=powersgd),
        "powersgd": Candidate("spread", "ddp-powersgd", options=powersgd),
    }


def main() -> int:
    options, candidates = _parse_options()
    with open_launcher(options.rig, options.mbit, options.delay_ms) as launcher, pinned_to(pick_cores(2)):
        specs = [build_spec(name, candidate, launcher, options) for name, candidate in candidates.items()]
        with start_groups(specs) as groups:
            pauses = run_rounds(groups, options.rounds)
            by_name = {group.spec.name: group for group in groups}
            rows = [finish(group, candidates[name].baseline, by_name) for name, group in by_name.items()]
    for row in rows:
        if candidates[row["name"]].strategy == "diloco" and not row["failure"]:
            row["sync_seconds"] = round(statistics.median(pauses[row["name"]]), 3)
    machine = report.machine()
    settings = {name: value for name, value in vars(options).items() if name not in ("out", "rig")}
    parts = [report.table(rows, COLUMNS), report.notes(rows), report.format_machine(machine)]
    content = {"machine": machine, "settings": settings, "rows": rows}
    report.write(options.out, "transformer_overhead", content, "\n\n".join(filter(None, parts)))
    return int(any(row["failure"] for row in rows))


def build_spec(name: str, candidate: Candidate, launcher: Launcher, options: argparse.Namespace) -> GroupSpec:
    """Return the commands that start the two ranks of a candidate."""
    period = candidate.options.get("every", 0)
    steps = options.every if period or candidate.api == "plain" else options.steps
    job = {"api": candidate.api, "strategy": candidate.strategy, "options": candidate.options}
    job |= {"width": options.width, "layers": options.layers, "batch": options.batch_size}
    job |= {"turns": [period + WARM_UP] + [steps] * options.rounds}  # Streaming starts after the first period.
    program = [str(ROOT / "candidates" / "ranks_transformer.py"), json.dumps(job)]
    own = launcher.with_mpirun if options.backend == "mpi" else launcher.with_torchrun
    start = {"plain": launcher.alone, "spread": own, "fit": own}.get(candidate.api, launcher.with_torchrun)
    environment = dict(launcher.environment)
    if candidate.api == "torchft":
        environment["PYTHONPATH"] += f":{install_torchft()}"
    return GroupSpec(name, start(program), environment)


def run_rounds(groups: list[ProcessGroup], rounds: int) -> dict[str, list[float]]:
    """Run the warm-up and the timed rounds, and record each group's steps per second and losses.

    Return each group's longest pause in each round, in seconds.
    """
    pauses: dict[str, list[float]] = {group.spec.name: [] for group in groups}
    for group in groups:
        group.ask("warm up")
    for number in range(1, rounds + 1):
        for group in groups:
            if replies := group.ask("train"):
                group.rates.append(1 / max(reply["seconds"] for reply in replies))
                group.losses.append(statistics.mean(reply["loss"] for reply in replies))
                pauses[group.spec.name].append(min(reply["pause"] for reply in replies))
        times = (f"{group.spec.name} {1 / group.rates[-1]:.3f}" for group in groups if not group.failure)
        print(f"round {number} of {rounds}, s/step: {'; '.join(times)}", flush=True)
    return pauses


def finish(group: ProcessGroup, baseline: str, groups: Mapping[str, ProcessGroup]) -> dict[str, Any]:
    """Let a candidate finish training, and return its table row."""
    replies = group.ask("finish")
    row: dict[str, Any] = {"name": group.spec.name, "version": "", "failure": group.failure}
    row["rounds"] = [round(1 / rate, 4) for rate in group.rates]
    if not replies:
        return row
    if baseline in groups:
        row |= {"baseline": baseline, "of_baseline": report.median_ratio(groups[baseline].rates, group.rates)}
    size = replies[0]["model_bytes"]
    row |= {key: round(max(reply[key] for reply in replies) / size, 2) for key in ("peak", "peak_rss")}
    return row | {"seconds_per_step": statistics.median(row["rounds"]), "model_bytes": size, "loss": group.losses[-1]}


def _parse_options() -> tuple[argparse.Namespace, dict[str, Candidate]]:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--candidates", help="Names, separated by commas. Default: all.")
    parser.add_argument("--backend", choices=("torch", "mpi"), default="torch", help="Backend of spread and fit.")
    counts = {
        "--rounds": (5, "Timed turns of each candidate."),
        "--steps": (6, "Steps per turn of the candidates that communicate in every step."),
        "--every": (30, "Period of the DiLoCo variants, and steps per turn for them and the plain loop."),
        "--powersgd-rank": (4, "Rank of PowerSGD's approximation."),
        "--batch-size": (2, "Sequences of 64 tokens per step and rank."),
        "--width": (512, "Width of the model, a multiple of 64."),
        "--layers": (6, "Number of attention layers."),
        "--mbit": (1000, "Link speed of each host in Mbit/s."),
    }
    for name, (default, text) in counts.items():
        parser.add_argument(name, type=int, default=default, help=f"{text} Default: {default}.")
    add_rig_option(parser)
    parser.add_argument("--delay-ms", type=float, default=0.0, help="One-way delay between the hosts. Default: 0.")
    parser.add_argument("--out", type=Path, help="Directory for transformer_overhead.json and .md. Default: no files.")
    options = parser.parse_args()
    if any(value < 1 for value in vars(options).values() if isinstance(value, int)):
        parser.error(f"{', '.join(counts)} must be positive.")
    if options.width % 64:
        parser.error(f"--width must be a multiple of 64, got {options.width}.")
    candidates = list_candidates(options.every, options.powersgd_rank)
    if not options.rig:  # Its servers would listen on all of this machine's addresses.
        del candidates["torchft"]
    names = options.candidates.split(",") if options.candidates else list(candidates)
    if unknown := sorted(set(names) - set(candidates)):
        parser.error(f"Unknown --candidates value {', '.join(unknown)}. Choose from {', '.join(candidates)}.")
    return options, {name: candidates[name] for name in names}


if __name__ == "__main__":
    sys.exit(main())
