"""Measure how soon one site, DDP, torchft and Anabranch reach one test loss over a slow link.

    python benchmarks/sites/time_to_loss.py --rig --out FOLDER    # as root; over an hour; continues if it is stopped
    python benchmarks/sites/time_to_loss.py --rig --quick         # no tuning, shorter runs, no real run
    python benchmarks/sites/time_to_loss.py --quick --only-muon   # on loopback, without root, a slow link or torchft

To compare both paths, add: --libraries Anabranch "Anabranch through the relay"

A transformer of a million weights learns the bytes of Python's library, on two hosts with one core each. The target is
the test loss of one site with Muon after `--steps` steps.

1. Each variant of a candidate runs for a few rounds on the hosts. That gives the ratio of its time to its computing
   time, which hardly depends on how fast the machine is at that moment.
2. Each candidate doubles or halves its learning rate until the loss rises, and then tries its variants for equal times.
   These runs are simulated, have half the length and the seed 1, and are scored on the validation set. DDP and torchft
   are simulated by our strategy that has their arithmetic.
3. With the seed 0, the best variant runs for several lengths, each with a complete schedule, until two of them enclose
   the target. The steps to the target are interpolated between their logarithms.
4. The best variants take turns on the hosts, and their seconds per step are the medians.
5. The fastest variants of Anabranch and of torchft run on the hosts until the target.
"""

import argparse
import json
import math
import multiprocessing
import os
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.environments import install_torchft
from harness.language_runs import Run, Times, train_with_fit, train_with_peer
from harness.rig import add_rig_option, check_rig
from harness.sites import Hosts, open_hosts, wait_until

MODEL = "transformer:layers=5,hidden=128,heads=4,qk_norm=true,vocabulary=256,sequence_length=64"
ALONE, OURS, RELAYED = "one site", "Anabranch", "Anabranch through the relay"
RATES = {"adamw": 0.0015, "muon": 0.005}
"""The learning rates from which the search starts. `--quick` takes them, and also the first variant."""
_TORCHFT = "streaming-diloco --compress none --fragments 1 --mixing {} --every {} --delay {} {}"
_MILD, _PLAIN = "--outer-learning-rate 0.8 --outer-momentum 0.5", "--outer-learning-rate 1 --outer-momentum 0.2"
VARIANTS = {
    ALONE: ("allreduce",),
    "DDP": ("allreduce",),  # On the hosts it sends float16.
    "torchft": (
        _TORCHFT.format(0, 30, 0, _PLAIN),
        _TORCHFT.format(0, 30, 0, _MILD),
        _TORCHFT.format(0.5, 30, 12, _PLAIN),
        _TORCHFT.format(0.5, 16, 12, _MILD),
    ),
    OURS: (
        "streaming-diloco --every 8 --fragments 2 --delay 2",
        "streaming-diloco --every 4 --fragments 2 --delay 2",
        "streaming-diloco --every 16 --fragments 4 --delay 2",
        "diloco --every 10 --compress fp4",
    ),
}
VARIANTS[RELAYED] = VARIANTS[OURS]
_GROWTH, _MAX_LENGTHS, _MAX_DOUBLINGS, _FIRST_STEPS = 1.3, 7, 3, 3


class Results:
    """The figures measured so far, which are kept in a file."""

    def __init__(self, path: Path) -> None:
        self._path, self._lock = path, threading.Lock()
        self._values = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}

    def get(self, kind: str, run: Run, measure: Callable[[], Any]) -> Any:
        if (key := f"{kind} {run}") not in self._values:
            value = measure()
            with self._lock:
                self._values[key] = value
                self._path.write_text(json.dumps(self._values, indent=1), encoding="utf-8")
                print(f"{kind}: {describe(run)}, rate {run.rate}, {run.steps} steps: {value}", flush=True)
        return self._values[key]


@dataclass(frozen=True)
class Outcome:
    """A candidate's best variant, its loss after runs of several lengths, and its steps to the target."""

    run: Run
    losses: dict[int, float]
    steps: float
    step_seconds: float

    @property
    def seconds(self) -> float:
        return self.steps * self.step_seconds


def describe(run: Run) -> str:
    return f"{run.library}, {run.optimizer}" + f" (`{run.strategy}`)" * (len(VARIANTS[run.library]) > 1)


def simulate(run: Run) -> float:
    torch.set_num_threads(1)
    return train_with_fit(run, workers=run.sites)[0]


def train_site(run: Run, site: int, hosts: Hosts) -> None:
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[site % len(cores)]})
    if run.library == ALONE:
        result = train_with_fit(run)
    elif run.library in (OURS, RELAYED):
        hosts.invite(f"{site}/{run.sites}")
        result = train_with_fit(run, join=hosts.coordinator, site=f"{site}/{run.sites}", min_replicas=run.sites)
    else:
        result = train_with_peer(
            run, site, f"{hosts.get_address(0)}:29500" if run.library == "DDP" else hosts.coordinator
        )
    (hosts.folder / f"{site}.json").write_text(json.dumps(result), encoding="utf-8")


def host_lighthouse(hosts: Hosts) -> None:
    from torchft.coordination import LighthouseServer

    _server = LighthouseServer(hosts.coordinator, 2, quorum_tick_ms=10)
    signal.pause()


def run_on_hosts(run: Run, options: argparse.Namespace) -> tuple[float, Times]:
    """Return the first site's loss, and the times at which its steps ended. The second host has the coordinator."""
    with open_hosts(2, options.rig, options.mbit, options.delay_ms, is_relayed=run.library == RELAYED) as hosts:
        if run.library == "torchft":
            hosts.start(1, "log", partial(host_lighthouse, hosts))
            time.sleep(2)
        elif run.library in (OURS, RELAYED):
            hosts.start_coordinator()
        running = {hosts.start(site, "log", partial(train_site, run, site, hosts)) for site in range(run.sites)}

        def has_ended() -> bool:
            time.sleep(0.5)
            codes = {process: hosts.poll(process) for process in running}
            running.difference_update(process for process, code in codes.items() if code is not None)
            return not running or any(codes.values())

        wait_until(has_ended, 300 + 10 * run.steps)
        if not (hosts.folder / "0.json").exists():
            raise SystemExit(f"{describe(run)} failed:\n{(hosts.folder / 'log.log').read_text(encoding='utf-8')}")
        return json.loads((hosts.folder / "0.json").read_text(encoding="utf-8"))


def time_step(run: Run, options: argparse.Namespace) -> list[float]:
    """Return the mean seconds of a step in whole rounds after the first, and for how many training computes."""
    period = int(run.get_option("every", 1))
    first, length = period + _FIRST_STEPS, period * math.ceil(options.timed_steps / period)
    times = run_on_hosts(replace(run, steps=first + length + 2, held_out_tokens=1024), options)[1]
    return [(end - start) / length for start, end in zip(times[first], times[first + length], strict=True)]


def time_in_turns(runs: Sequence[Run], results: Results, options: argparse.Namespace) -> list[float]:
    """Return the median seconds per step of each run. They take turns, because the machine's speed drifts."""
    samples = {run: list[float]() for run in runs}
    for turn in range(options.turns or (3 if options.quick else 5)):
        for run in runs:
            if turn == 0 or run.library != "DDP":  # The link alone sets DDP's time.
                kind = f"turn {turn} at {describe_link(options)}"
                samples[run].append(results.get(kind, run, partial(time_step, run, options))[0])
    return [statistics.median(samples[run]) for run in runs]


def confirm(run: Run, options: argparse.Namespace) -> tuple[float, float, float]:
    """Return the loss of a whole run on the hosts, and the seconds and the computing seconds of its steps."""
    loss, times = run_on_hosts(run, options)
    seconds, computing = (
        (end - start) * len(times) / (len(times) - 1) for start, end in zip(times[0], times[-1], strict=True)
    )
    return loss, seconds, computing


def describe_link(options: argparse.Namespace) -> str:
    return f"{options.mbit} Mbit/s and {options.delay_ms:g} ms" if options.rig else "loopback"


def interpolate_steps(losses: dict[int, float], target: float) -> float | None:
    """Return the steps at which the loss first falls to `target`, or None if no two runs enclose it."""
    for (short, high), (long, low) in pairwise(sorted(losses.items())):
        if high > target >= low:
            return short * (long / short) ** ((high - target) / (high - low))
    return None


def guess_steps(run: Run, options: argparse.Namespace) -> int:
    factor = (2 if run.optimizer == "adamw" else 1) * (0.65 if run.sites > 1 else 1)
    return complete_round(run, options.steps * factor)


def complete_round(run: Run, steps: float) -> int:
    """Round `steps` up, for torchft to the end of a round, because it does not synchronize after its last step."""
    period = int(run.get_option("every")) if run.library == "torchft" else 1
    return period * math.ceil(steps / period)


def measure_slowdown(run: Run, results: Results, options: argparse.Namespace) -> float:
    """Return the ratio of the time of a step on the hosts to its computing time."""
    seconds, computing = results.get(f"step at {describe_link(options)}", run, partial(time_step, run, options))
    return seconds / computing


def tune(
    variants: Sequence[Run], slowdowns: dict[Run, float], score: Callable[[Run], float], options: argparse.Namespace
) -> Run:
    """Return the variant and the rate with the lowest validation loss after equal times."""
    first = variants[0]

    def validate(variant: Run, rate: float) -> float:
        steps = guess_steps(first, options) / 2
        if variant != first:
            steps *= slowdowns[first] / slowdowns[variant]
        return score(replace(variant, rate=rate, steps=round(steps), seed=1, split="validation"))

    rate = first.rate
    factor = 2 if validate(first, 2 * rate) < validate(first, rate) else 0.5
    for _ in range(_MAX_DOUBLINGS):
        if validate(first, factor * rate) < validate(first, rate):
            rate *= factor
    return replace(min(variants, key=lambda variant: validate(variant, rate)), rate=rate)


def find_steps(run: Run, target: float, first: int, score: Callable[[Run], float]) -> tuple[dict[int, float], float]:
    """Return the loss by the length of the run, and the steps to `target`. They are infinite if it is not reached."""
    losses, steps = {}, first
    for _ in range(_MAX_LENGTHS):
        losses[steps] = score(replace(run, steps=steps))
        if losses[steps] == target:
            return losses, steps
        if found := interpolate_steps(losses, target):
            return losses, found
        steps = complete_round(run, max(losses) * _GROWTH if losses[steps] > target else min(losses) / _GROWTH)
    return losses, math.inf if min(losses.values()) > target else min(losses)


def draw(outcomes: Sequence[Outcome], target: float, path: Path) -> None:
    """Draw the seconds in which each library reaches `target` with its best optimizer."""
    from matplotlib.figure import Figure

    seconds: dict[str, float] = {}
    for outcome in sorted(outcomes, key=lambda each: each.seconds):
        if math.isfinite(outcome.seconds):
            library = outcome.run.library
            seconds.setdefault(library if library == ALONE else f"two sites, {library}", outcome.seconds)
    figure = Figure((6.4, 0.8 + 0.35 * len(seconds)), layout="constrained")
    axes = figure.subplots()
    bars = axes.barh(
        list(seconds), list(seconds.values()), color=["#0072b2" if OURS in x else "#9aa4ad" for x in seconds]
    )
    axes.bar_label(bars, fmt="%.0f s", padding=4)
    axes.set_title(f"Estimated time to a test loss of {target:.2f} (shorter is better)", loc="left", fontsize=11)
    axes.set(xticks=[], xlabel="simulated steps × measured seconds per step", xmargin=0.1)
    axes.invert_yaxis()
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    figure.savefig(path)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser)
    parser.add_argument(
        "--out", type=Path, help="Directory for the results and the chart. Default: a new temporary one."
    )
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--steps", type=int, help="Default: 240, or 120 with --quick.")
    parser.add_argument("--timed-steps", type=int, default=12, help="Least number of steps that are timed.")
    parser.add_argument("--turns", type=int, help="Timings of each candidate. Default: 5, or 3 with --quick.")
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--batch-size", type=int, default=16)
    parser.add_argument("--mbit", type=int, default=20)
    parser.add_argument("--delay-ms", type=float, default=50, help="One-way delay. Default: 50.")
    parser.add_argument(
        "--libraries", nargs="+", choices=list(VARIANTS)[1:], help="Default: DDP, Anabranch and, with --rig, torchft."
    )
    parser.add_argument("--only-muon", action="store_true", help="Leave out all runs with AdamW.")
    options = parser.parse_args()
    options.steps = options.steps or (120 if options.quick else 240)
    if options.libraries is None:
        # On loopback, torchft's servers would listen on all of this machine's addresses.
        options.libraries = ["DDP", "torchft", OURS] if options.rig else ["DDP", OURS]
    return options


def list_candidates(options: argparse.Namespace) -> list[list[Run]]:
    """Return the variants of each candidate. The first candidate sets the target."""
    return [
        [
            Run(
                options.model,
                options.batch_size,
                library,
                strategy,
                1 + (library != ALONE),
                optimizer,
                RATES[optimizer],
            )
            for strategy in VARIANTS[library][: 1 if options.quick else None]
        ]
        for library in (ALONE, *options.libraries)
        for optimizer in (("muon",) if options.only_muon else ("muon", "adamw"))
        if not options.quick or optimizer == "muon" or library == ALONE
    ]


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
    results, candidates = Results(options.out / "time_to_loss.json"), list_candidates(options)
    rivals = [run for variants in candidates if len(variants) > 1 for run in variants]
    slowdowns = {run: measure_slowdown(run, results, options) for run in rivals}
    with (
        multiprocessing.get_context("fork").Pool(len(os.sched_getaffinity(0))) as pool,
        ThreadPool(8) as threads,  # Unlike an executor, it does not wait for its threads after Ctrl-C.
    ):

        def score(run: Run) -> float:
            if run.library == RELAYED:  # The path changes no weight.
                run = replace(run, library=OURS)
            return results.get("loss", run, partial(pool.apply, simulate, [run]))

        def choose(variants: list[Run]) -> Run:
            return variants[0] if options.quick else tune(variants, slowdowns, score, options)

        runs = threads.map(choose, candidates)
        target, *_ = threads.map(score, [replace(run, steps=guess_steps(run, options)) for run in runs])
        lengths = threads.map(lambda run: find_steps(run, target, guess_steps(run, options), score), runs)
    outcomes = [
        Outcome(run, *found, seconds)
        for run, found, seconds in zip(runs, lengths, time_in_turns(runs, results, options), strict=True)
    ]

    print(f"\n| to a test loss of {target:.3f} | rate | steps | seconds per step | seconds | speed-up |")
    print("|---|" + "---:|" * 5)
    for outcome in outcomes:
        speed_up = outcomes[0].seconds / outcome.seconds
        figures = f"{outcome.steps:,.0f} | {outcome.step_seconds:.3f} | {outcome.seconds:,.1f}"
        print(f"| {describe(outcome.run)} | {outcome.run.rate} | {figures} | {speed_up:.2f} |")
    draw(outcomes, target, options.out / "time_to_loss.png")
    for library in () if options.quick else {OURS, "torchft"} & {*options.libraries}:
        best = min((outcome for outcome in outcomes if outcome.run.library == library), key=lambda each: each.seconds)
        if math.isfinite(best.steps):
            run = replace(best.run, steps=complete_round(best.run, best.steps))
            kind = f"real run at {describe_link(options)}"
            loss, seconds, computing = results.get(kind, run, partial(confirm, run, options))
            print(
                f"On the hosts, {describe(run)} ended at {loss:.3f} after {run.steps:,} steps. They took "
                f"{seconds:,.1f} s, of which training computed for {computing:,.1f} s."
            )
    return 0


if __name__ == "__main__":
    sys.exit(main())
