"""Measure in whole runs how much sooner several sites end one recipe than one site does, over a slow link.

    python benchmarks/sites/time_to_loss.py --rig --out FOLDER    # as root; 40 minutes; continues if it is stopped
    python benchmarks/sites/time_to_loss.py --rig --out FOLDER --paced --only-muon   # 2, 4 and 8 sites
    python benchmarks/sites/time_to_loss.py --rig --out FOLDER --paced --only-muon --sites 2 --slowness 2
    python benchmarks/sites/time_to_loss.py --rig --quick         # no tuning, one seed
    python benchmarks/sites/time_to_loss.py --quick --only-muon   # on loopback, without root, a slow link or the peers

A transformer of 0.6M weights learns the bytes of our source at a fixed commit, on hosts with one core each. The
sites divide each batch. Anabranch runs through the relay, with no flag but those of the recipe and `start_sites`.

1. Simulation only tunes, on the validation set and with a seed of its own. One site moves its learning rate and then
   Muon's momentum for as long as the loss falls, and all candidates take that recipe. torchft and Flower also try four
   variants for equal times. A peer is simulated by our strategy that has its arithmetic.
2. For each seed, one site and each candidate run the recipe. A time runs from the first step to the final weights, and
   so includes the probing of `auto`. The start-up before that is reported apart, without the imports.
3. One site runs complete schedules of other lengths, until two enclose a candidate's loss. Its steps are interpolated
   between their logarithms, and each counts with its time in the recipe. Ratios are medians over the seeds.

With `--paced`, a smaller model's step sleeps as if it waited for a GPU. A whole batch takes 2 s, of which 2% are fixed.
The link has as many bits per weight in 0.5 s as `--mbit` gives a million weights in 0.35 s.

With `--add-batches`, each site adds a batch of its own, the model has a million weights, and a paced step takes 0.5 s.
Every candidate is then tuned by itself, and one site runs for longer.
"""

import argparse
import math
import multiprocessing
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Any, NamedTuple

import torch

from anabranch.strategies.sync.choice import choose

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.environments import install_flower, install_torchft
from harness.hosted_runs import ALONE, OURS, REFERENCE_STEP_SECONDS, Link, Timed, run_alone, run_on_hosts
from harness.language_runs import MODEL, SMALL_MODEL, SPLIT_MODEL, Run, load_text, train_with_fit
from harness.results import Results, interpolate_cost
from harness.rig import add_rig_option, check_rig

RATES = (0.0003, 0.0005, 0.0007, 0.001, 0.0015, 0.0022, 0.0033, 0.005, 0.007, 0.01, 0.014, 0.02, 0.03)
MOMENTA = (0.3, 0.6, 0.8, 0.9, 0.95)
_TORCHFT = "streaming-diloco --compress none --fragments 1 --mixing {} --every {} --delay {} {}"
_MILD, _PLAIN = "--outer-learning-rate 0.8 --outer-momentum 0.5", "--outer-learning-rate 1 --outer-momentum 0.2"
VARIANTS = {
    OURS: ("auto",),
    "torchft": (
        _TORCHFT.format(0.5, 16, 12, _MILD),
        _TORCHFT.format(0.5, 16, 8, _PLAIN),
        _TORCHFT.format(0.5, 32, 16, _PLAIN),
        _TORCHFT.format(0, 32, 0, _PLAIN),
    ),
    "Flower": tuple(f"averaging --every {period}" for period in (16, 8, 32, 80)),
    "DDP": ("allreduce",),  # On the hosts it sends float16.
}
PACE, SPLIT_PACE = 0.5, 2.0
_PEERS = ("torchft", "Flower")
_WINDOW = 12  # steps, over which the chart averages the loss
_TUNING_SEED, _GROWTH, _MAX_LENGTHS = 100, math.sqrt(2), 8


class Row(NamedTuple):
    """A candidate's whole runs, and the seconds in which one site reaches the loss of each with its `baseline`."""

    run: Run
    timed: list[Timed]
    alone: list[float]
    baseline: Run
    baseline_timed: list[Timed]

    @property
    def time_ratio(self) -> float:
        return statistics.median(
            one.seconds / x.seconds for one, x in zip(self.baseline_timed, self.timed, strict=True)
        )

    @property
    def speed_ups(self) -> list[float]:
        return sorted(alone / timed.seconds for alone, timed in zip(self.alone, self.timed, strict=True))


def name(run: Run) -> str:
    return f"{run.library}, {run.optimizer}" + f", {run.sites} sites" * (run.sites > 1)


def describe(run: Run) -> str:
    return f"{name(run)}, rate {run.rate}" + f", momentum {run.momentum}" * (run.optimizer == "muon")


def simulate(run: Run) -> float:
    return train_with_fit(replace(run, batch=run.site_batch, is_split=False), workers=run.sites)[0]


def descend(run: Run, field: str, values: Sequence[float], score: Callable[[Run], float]) -> Run:
    """Return `run` with its `field` moved along `values`, for as long as the `score` falls."""
    for direction in (1, -1):
        while 0 <= (index := values.index(getattr(run, field)) + direction) < len(values):
            if not score(neighbor := replace(run, **{field: values[index]})) < score(run):
                break
            run = neighbor
    return run


def complete_round(run: Run, steps: float) -> Run:
    """Return `run` with about that many `steps`. The peers need whole rounds, to synchronize at the end."""
    period = int(run.get_option("every")) if run.library in _PEERS else 1
    return replace(run, steps=period * max(1, round(steps / period)))


class Benchmark:
    """The runs for the command's `options`. Those that need no hosts take the processes of `pool`."""

    def __init__(self, options: argparse.Namespace, pool: Any) -> None:
        self._options, self._pool = options, pool
        self._results = Results(options.out / "time_to_loss.jsonl")
        self.candidates = [
            self._make_candidate(library, sites, optimizer)
            for optimizer in options.optimizers
            for library in options.libraries
            for sites in options.sites
            if optimizer == "muon" or library not in _PEERS
        ]
        self.link, self._reference = Link(options.rig, options.mbit, options.delay_ms), Link(None, 20, 50)
        if options.paced and not options.batch_seconds:
            self.link, self._reference = (
                x.scale(self.candidates[0].weights, PACE) for x in (self.link, self._reference)
            )

    def _make_candidate(self, library: str, sites: int, optimizer: str) -> Run:
        options = self._options
        for_adamw, for_muon, for_paced = (0.0015, 0.005, 0.01) if options.add_batches else (0.0022, 0.007, 0.02)
        rate = for_adamw if optimizer == "adamw" else for_paced if options.paced else for_muon
        run = Run(options.model, options.batch_size, library, VARIANTS[library][0], sites, optimizer, rate)
        run = replace(run, momentum=0.8, is_split=not options.add_batches, slowness=options.slowness)
        if options.paced:
            run = replace(run, pace=options.batch_seconds or (SPLIT_PACE if run.is_split else PACE))
        return complete_round(run, options.steps * (1.5 if optimizer == "adamw" and not run.is_split else 1))

    def _get(self, kind: str, run: Run, measure: Callable[[], Any]) -> Any:
        return self._results.get(f"{kind} {run}", f"{kind}: {describe(run)}, {run.steps} steps", measure)

    def _validate(self, run: Run) -> float:
        if run.library == OURS:
            step = run.pace or REFERENCE_STEP_SECONDS
            conditions = self._reference.describe(run.weights, run.sites, step, run.steps, run.optimizer)
            run = replace(run, strategy=choose(conditions).flags)
        run = replace(run, seed=_TUNING_SEED, split="validation", pace=0.0)
        return self._get("simulated", run, partial(self._pool.apply, simulate, [run]))

    def tune(self, run: Run) -> Run:
        """Return `run` with its best learning rate and momentum."""
        if self._options.quick:
            return run
        run = descend(run, "rate", RATES, self._validate)
        return descend(run, "momentum", MOMENTA, self._validate) if run.optimizer == "muon" else run

    def choose_variant(self, run: Run, threads: ThreadPool) -> Run:
        """Return the variant of `run` with the lowest validation loss after equal times."""
        variants = [replace(run, strategy=strategy) for strategy in VARIANTS[run.library]]
        if self._options.quick or len(variants) == 1:
            return run
        trials = [complete_round(replace(each, held_out_tokens=1024), 32 if run.is_split else 64) for each in variants]
        paces = [self.time(trial).seconds / trial.steps for trial in trials]
        timed = [
            replace(x, steps=round(run.steps * min(paces) / pace)) for x, pace in zip(variants, paces, strict=True)
        ]
        losses = threads.map(self._validate, timed)
        return complete_round(variants[losses.index(min(losses))], run.steps)

    def time(self, run: Run) -> Timed:
        if run.library == ALONE:
            return Timed(*self._get("whole run", run, partial(self._pool.apply, run_alone, [run])))
        return Timed(*self._get(f"whole run at {self.link}", run, partial(run_on_hosts, run, self.link)))

    def time_alone(self, baseline: Run, target: float) -> float:
        """Return the seconds in which one site reaches the loss `target`, in runs of about the length of `baseline`."""
        runs, power = dict[int, Timed](), 0
        for _ in range(_MAX_LENGTHS):
            runs[power] = self._time_length(baseline, power)
            if seconds := interpolate_cost([(each.seconds, each.loss) for _, each in sorted(runs.items())], target):
                return seconds
            power += 1 if runs[power].loss > target else -1
        return math.nan

    def _time_length(self, baseline: Run, power: int) -> Timed:
        run = lengthen(baseline, power)
        if not (run.is_split and power):
            return self.time(run)
        # The machine's speed drifts, so both of a candidate's ratios rest on the same run.
        seconds = self.time(baseline).seconds * run.steps / baseline.steps
        return self.time(replace(run, pace=0.0))._replace(seconds=seconds)

    def make_baseline(self, run: Run) -> Run:
        """Return the recipe of `run` on one site. With added batches, it should end a little above that loss."""
        run = self._make_candidate(OURS, run.sites, run.optimizer)
        steps = run.steps if run.is_split else round(run.steps * run.sites**0.6)
        return replace(run, library=ALONE, strategy="allreduce", sites=1, steps=steps, slowness=1.0)

    def _tune_all(self, threads: ThreadPool) -> list[tuple[Run, Run]]:
        """Return each candidate with its baseline."""
        baselines = [self.make_baseline(run) for run in self.candidates]
        untuned = list(dict.fromkeys([*(run for run in self.candidates if not run.is_split), *baselines]))
        tuned = dict(zip(untuned, threads.map(self.tune, untuned), strict=True))
        return [
            (tuned.get(run) or replace(run, rate=tuned[x].rate, momentum=tuned[x].momentum), tuned[x])
            for run, x in zip(self.candidates, baselines, strict=True)
        ]

    def measure(self, threads: ThreadPool) -> list[Row]:
        seeds = range(self._options.seeds)
        pairs = self._tune_all(threads)
        baselines = [baseline for _, baseline in pairs]
        if self._options.tune_only:
            return []
        rows = [Row(self.choose_variant(run, threads), [], [], baseline, []) for run, baseline in pairs]
        if self._options.paced:  # These runs mostly sleep, so they can share the cores.
            powers = (0, 1) if self._options.add_batches else (0,)
            alone = {lengthen(replace(x, seed=seed), power) for x in baselines for seed in seeds for power in powers}
            threads.map(self.time, alone, 1)
        for seed in seeds:  # The runs of a seed follow each other, because the machine's speed drifts.
            for row in rows:
                row.baseline_timed.append(self.time(replace(row.baseline, seed=seed)))
                row.timed.append(self.time(replace(row.run, seed=seed)))
                if self._options.add_batches:
                    self.time_alone(replace(row.baseline, seed=seed), row.timed[-1].loss)

        def find_equal_losses(seed: int) -> list[float]:
            return [self.time_alone(replace(row.baseline, seed=seed), row.timed[seed].loss) for row in rows]

        for row, *seconds in zip(rows, *threads.map(find_equal_losses, seeds), strict=True):
            row.alone.extend(seconds)
        print()
        for baseline in dict.fromkeys(baselines):
            runs = [self.time(replace(baseline, seed=seed)) for seed in seeds]
            loss, step = statistics.median(x.loss for x in runs), statistics.median(x.seconds for x in runs)
            step /= baseline.steps
            print(f"{describe(baseline)} for {baseline.steps:,} steps: test loss {loss:.3f}, {step:.3f} s per step")
        return rows


def lengthen(run: Run, power: int) -> Run:
    return replace(run, steps=max(2, round(run.steps * _GROWTH**power)))


def print_table(rows: Sequence[Row], title: str) -> None:
    for row in rows:
        print(f"{describe(row.run)}: {statistics.mode(each.choice for each in row.timed) or row.run.strategy}")
    print(f"\n| {title} | steps | test loss | start-up, s | seconds | speed-up | to equal loss | range |")
    print("|---|" + "---:|" * 7)
    for row in rows:
        loss, seconds, start_up = (statistics.median(each[index] for each in row.timed) for index in range(3))
        times = f"{start_up:.1f} | {seconds:.1f} | " + (f"{row.time_ratio:.2f}" if row.run.is_split else "-")
        ratios = f"{statistics.median(row.speed_ups):.2f} | {row.speed_ups[0]:.2f} to {row.speed_ups[-1]:.2f}"
        print(f"| {name(row.run)} | {row.run.steps:,} | {loss:.3f} | {times} | {ratios} |")


def draw(rows: Sequence[Row], benchmark: Benchmark, title: str, path: Path) -> None:
    """Draw the loss against time with the first optimizer, for the seed with our median speed-up."""
    from matplotlib.figure import Figure

    first = rows[0]
    seeds = sorted(range(len(first.timed)), key=lambda seed: first.alone[seed] / first.timed[seed].seconds)
    seed = seeds[len(seeds) // 2]
    runs = {
        f"{x.run.sites} sites, {x.run.library}": x.timed[seed] for x in rows if x.run.optimizer == first.run.optimizer
    }
    runs[ALONE] = benchmark.time(replace(first.baseline, seed=seed))
    figure = Figure((6.4, 3), layout="constrained", dpi=120)
    axes = figure.subplots()
    lowest = math.inf
    for label, timed in runs.items():
        seconds, losses = zip(*timed.curve, strict=True)
        smooth = [statistics.fmean(losses[max(0, end - _WINDOW) : end]) for end in range(1, len(losses) + 1)]
        style = {"color": "0.3", "linestyle": "--"} if label == ALONE else {"linewidth": 2.4 if OURS in label else 1.2}
        axes.plot(seconds, smooth, label=f"{label}: test loss {timed.loss:.2f} after {timed.seconds:.0f} s", **style)
        lowest = min(lowest, *smooth)
    axes.set(xlabel=f"seconds, at {title}", ylabel="training loss", xlim=0, ylim=(lowest - 0.05, lowest + 1.2))
    axes.legend(frameon=False, fontsize=9)
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser)
    parser.add_argument("--out", type=Path, help="Directory for the results and the chart. Default: a temporary one.")
    parser.add_argument("--quick", action="store_true", help="Do not tune, and take one seed.")
    parser.add_argument("--tune-only", action="store_true", help="Stop before the runs that need an idle machine.")
    parser.add_argument("--paced", action="store_true", help="Train a smaller model, whose steps sleep.")
    parser.add_argument("--batch-seconds", type=float, help="Time of a paced batch. The link is then not scaled.")
    parser.add_argument("--slowness", type=float, default=1.0, help="Factor on the last site's paced steps.")
    parser.add_argument("--add-batches", action="store_true", help="Give each site a batch of its own.")
    parser.add_argument("--sites", type=int, nargs="+", help="Default: 2, or 2, 4 and 8 with --paced.")
    parser.add_argument("--steps", type=int, help="Default: 160, or 240 with --paced.")
    parser.add_argument("--seeds", type=int, help="Default: 3.")
    parser.add_argument("--model")
    parser.add_argument("--batch-size", type=int, help="Default: 48. With --add-batches it is 16, or 8 with --paced.")
    parser.add_argument("--mbit", type=float, default=20)
    parser.add_argument("--delay-ms", type=float, default=50, help="One-way delay. Default: 50.")
    parser.add_argument("--libraries", nargs="+", choices=list(VARIANTS), help="Default: Anabranch and its peers.")
    parser.add_argument("--optimizers", nargs="+", choices=["muon", "adamw"], default=["muon", "adamw"])
    parser.add_argument("--only-muon", action="store_const", dest="optimizers", const=["muon"])
    options = parser.parse_args()
    # On loopback, torchft's servers would listen on all of this machine's addresses.
    libraries = [OURS, *_PEERS] if options.rig else [OURS, "DDP"]
    model, batch, paced_batch = (MODEL, 16, 8) if options.add_batches else (SPLIT_MODEL, 48, 48)
    defaults = {"model": model, "batch_size": batch, "steps": 160, "sites": [2], "libraries": libraries}
    if options.paced:
        defaults = {"model": SMALL_MODEL, "batch_size": paced_batch, "steps": 240, "sites": [2, 4, 8]}
        defaults["libraries"] = [OURS]
    for option, value in (defaults | {"seeds": 1 if options.quick else 3}).items():
        setattr(options, option, getattr(options, option) or value)
    if options.paced and options.libraries != [OURS]:
        parser.error("Only Anabranch can be paced. Remove --libraries.")
    if (options.slowness != 1 or options.batch_seconds) and not options.paced:
        parser.error("Only a paced site can be slowed. Add --paced.")
    return options


def main() -> int:
    options = parse_options()
    if options.rig:
        check_rig(options.rig)
    else:
        print("The sites run on loopback. To measure over a slow link, pass --rig as root.", file=sys.stderr)
    if options.out is None:
        options.out = Path(tempfile.mkdtemp(prefix="time-to-loss-"))
        print(f"The results go to {options.out}. To continue a stopped run, pass that as --out.", file=sys.stderr)
    options.out.mkdir(parents=True, exist_ok=True)
    if "torchft" in options.libraries:
        sys.path.append(str(install_torchft()))
    if "Flower" in options.libraries:
        sys.path.append(str(install_flower()))
    torch.set_num_threads(1)
    load_text("train")
    processes = 2 * options.seeds * len(options.sites) if options.paced else len(os.sched_getaffinity(0))
    with (
        multiprocessing.get_context("fork").Pool(processes) as pool,
        ThreadPool(32) as threads,  # Unlike an executor, it does not wait for its threads after Ctrl-C.
    ):
        benchmark = Benchmark(options, pool)
        rows = benchmark.measure(threads)
    if rows:
        title = "paced, " * options.paced + str(benchmark.link)
        print_table(rows, title)
        draw(rows, benchmark, title, options.out / ("paced.png" if options.paced else "time_to_loss.png"))
    return 0


if __name__ == "__main__":
    sys.exit(main())
