"""Measure how much longer a step of two sites with split batches takes than the same step without any exchange.

    python benchmarks/sites/round_cost.py --rig    # as root; 3 minutes
    python benchmarks/sites/round_cost.py          # on loopback

The sites are those of `time_to_loss.py`, with a core each, of which the second also runs the coordinator. In the
reference, two processes train on half of the batch each at the same time. Both kinds of runs take turns, and a run
counts with the mean of its steps after the first ten, at its slower site.
"""

import argparse
import multiprocessing
import os
import statistics
import sys
from dataclasses import replace
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.hosted_runs import ALONE, OURS, Link, Timed, run_alone, run_on_hosts
from harness.language_runs import SPLIT_MODEL, Run, load_text
from harness.rig import add_rig_option, check_rig

_SKIPPED_STEPS = 10
_REFERENCE_STEPS = 70


def measure_step(timed: Timed) -> float:
    times = [seconds for seconds, _ in timed.curve[_SKIPPED_STEPS:]]
    return (times[-1] - times[0]) / (len(times) - 1)


def run_on_core(run: Run, core: int) -> float:
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[core % len(cores)]})
    return measure_step(run_alone(run))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser)
    parser.add_argument("--model", default=SPLIT_MODEL)
    parser.add_argument("--batch-size", type=int, default=48)
    parser.add_argument("--steps", type=int, default=70)
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    if options.rig:
        check_rig(options.rig)
    torch.set_num_threads(1)
    load_text("train")
    run = Run(options.model, options.batch_size, OURS, "auto", 2, "muon", 0.007, options.steps, is_split=True)
    run = replace(run, held_out_tokens=1024, momentum=0.8)
    half = replace(run, library=ALONE, strategy="allreduce", sites=1, batch=run.site_batch)
    half = replace(half, steps=min(run.steps, _REFERENCE_STEPS))
    ratios = []
    for _ in range(options.repeats):
        with multiprocessing.get_context("fork").Pool(2) as pool:
            reference = max(pool.starmap(run_on_core, [(half, 0), (half, 1)], 1))
        timed = run_on_hosts(run, Link(options.rig, 20, 50))
        ratios.append(measure_step(timed) / reference)
        print(f"{measure_step(timed):.3f} s against {reference:.3f} s, with {timed.choice}")
        print(f"  The whole run took {timed.seconds:.1f} s.", flush=True)
    print(f"A step with the exchange takes {statistics.median(ratios) - 1:+.1%}.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
