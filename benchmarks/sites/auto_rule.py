"""Compare the choice of `auto` with other settings, in simulation.

    python benchmarks/sites/auto_rule.py --out FOLDER    # a quarter of an hour; continues if it is stopped

Two workers really train with each setting. Their time is computed from the link, which has the bits per weight and step
of `time_to_loss.py`, and one site's time to the same test loss is interpolated between runs of several lengths. The
rivals are each codec at each delay with the shortest period that hides the link, and other outer settings. If a step is
shorter than the round trip, long periods compete too.
"""

import argparse
import math
import statistics
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch

import anabranch
from anabranch.strategies.sync.choice import (
    Choice,
    Conditions,
    choose,
    predict_step_seconds,
    predict_wait,
    with_outer_settings,
)

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.hosted_runs import REFERENCE_STEP_SECONDS, Link
from harness.language_runs import SMALL_MODEL, Run, train_with_fit
from harness.results import Results, interpolate_cost


class Case(NamedTuple):
    """A transformer with Muon or AdamW, or a CNN on MNIST with SGD, whose test error takes the place of the loss."""

    optimizer: str
    rate: float
    steps: int
    mbit: float
    step_seconds: float = REFERENCE_STEP_SECONDS


CASES = {
    "usual": Case("muon", 0.01, 240, 20),
    "tenth": Case("muon", 0.01, 240, 2),
    "tenfold": Case("muon", 0.01, 240, 200),
    "long": Case("muon", 0.007, 1200, 20),
    "cnn": Case("sgd", 0.05, 400, 20),
    "adamw": Case("adamw", 0.002, 800, 20),
    "short-steps": Case("adamw", 0.002, 800, 100, step_seconds=0.03),
}
_LENGTHS = (0.7, 1, 1.5, 2.5)


def make_cnn() -> torch.nn.Module:
    nn = torch.nn
    layers = [nn.Conv2d(1, 8, 5, 2), nn.ReLU(), nn.Conv2d(8, 16, 5, 2), nn.ReLU(), nn.Flatten(), nn.Linear(256, 10)]
    return nn.Sequential(*layers)


def train(optimizer: str, rate: float, steps: int, strategy: str, workers: int, seed: int) -> float:
    if optimizer != "sgd":
        run = Run(SMALL_MODEL, 8, "", strategy, workers, optimizer, rate, steps, seed, momentum=0.8)
        return train_with_fit(run, workers=workers)[0]
    options = {"learning_rate": rate, "momentum": 0.9, "clip_norm": 1, "schedule": "wsd", "batch_size": 8}
    options |= {"strategy": f"{strategy} --early-momentum 0.9", "workers": workers, "max_steps": steps, "seed": seed}
    torch.manual_seed(seed)
    return anabranch.fit(make_cnn(), "mnist", threads=1, progress=False, **options).test_error


def iter_rivals(conditions: Conditions, chosen: Choice) -> Iterator[Choice]:
    schedules = [Choice(1, 1, 0, "fp4")]
    least_delay = next(x for x in range(1, 1000) if not predict_wait(conditions, Choice(999 * x, 999, x, "fp4")))
    if least_delay > 1:
        schedules += [Choice(every, 1, delay, "fp4") for every in (16, 48) for delay in (0, least_delay)]
    for codec, delay in (("fp4", least_delay), ("fp4", least_delay + 1), ("1bit", least_delay)):
        candidates = (Choice(count * delay, count, delay, codec) for count in range(1, 1000))
        schedules.append(next(each for each in candidates if not predict_wait(conditions, each)))
    for schedule in schedules:
        yield with_outer_settings(schedule, conditions.sites, conditions.steps, conditions.optimizer, {})
    for factor in (0.8, 1.2):
        yield chosen._replace(outer_learning_rate=round(factor * chosen.outer_learning_rate, 2))
    yield chosen._replace(outer_learning_rate=0.8, outer_momentum=0.5)


def compare(case: Case, results: Results, seeds: int) -> str:
    def score(steps: int, strategy: str, workers: int) -> float:
        runs = [(case.optimizer, case.rate, steps, strategy, workers, seed) for seed in range(seeds)]
        return statistics.median(results.get(str(run), str(run), partial(train, *run)) for run in runs)

    # Only the bits per weight matter, so the conditions are those of the larger model.
    conditions = Link(None, case.mbit, 50).describe(10**6, 2, case.step_seconds, case.steps, case.optimizer)
    alone = [(factor, score(round(factor * case.steps), "allreduce", 1)) for factor in _LENGTHS]

    def measure(choice: Choice) -> float:
        loss = score(case.steps, choice.flags, 2)
        fewer_steps = interpolate_cost(alone, loss) or (0 if loss > alone[0][1] else math.inf)
        return fewer_steps * conditions.step_seconds / predict_step_seconds(conditions, choice)

    chosen = choose(conditions)
    best = max(iter_rivals(conditions, chosen), key=measure)
    return " | ".join(f"{', '.join(map(str, each))} | {measure(each):.2f}" for each in (chosen, best))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, help="Directory for the losses. Default: a new temporary one.")
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES))
    parser.add_argument("--seeds", type=int, default=1, help="Seeds whose median counts. Default: 1.")
    options = parser.parse_args()
    (folder := options.out or Path(tempfile.mkdtemp(prefix="auto-rule-"))).mkdir(parents=True, exist_ok=True)
    results = Results(folder / "auto_rule.jsonl")
    rows = [f"| {name} | {compare(CASES[name], results, options.seeds)} |" for name in options.cases]
    print(f"\nThe settings are: {', '.join(Choice._fields)}.\n")
    print("| case | auto | speed-up | best rival | speed-up |", "|---|---|---:|---|---:|", *rows, sep="\n")


if __name__ == "__main__":
    main()
