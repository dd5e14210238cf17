"""Measure the wall time and memory needed to simulate one epoch of many workers (`simulate --timing-only`).

    python benchmarks/simulated_workers.py
    python benchmarks/simulated_workers.py --workers 64,256 --steps 5

The dataset grows with the number of workers, so each worker always takes the same number of steps. The time per worker
and step therefore shows how the simulator scales. Each simulation is one process on one core, and its time includes
startup and plotting.
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np

WIDTH, BATCH = 16, 4
MODEL = f"mlp:{WIDTH}-2000-500-10"


@dataclass(frozen=True)
class Row:
    """Result of one simulation: wall time and memory on this machine, and virtual time on the cluster."""

    strategy: str
    workers: int
    seconds: float
    megabytes: float
    virtual_seconds: float


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", default="64,256,1024,4096,10000")
    parser.add_argument("--steps", type=int, default=20, help="Steps per worker in the epoch.")
    parser.add_argument("--strategies", default="allreduce,averaging")
    options = parser.parse_args()
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    print("| strategy | workers | seconds | µs per worker and step | MB | virtual seconds per epoch |")
    print("|---|---:|---:|---:|---:|---:|")
    with tempfile.TemporaryDirectory(prefix="simulated-workers-") as scratch:
        for strategy in options.strategies.split(","):
            for workers in map(int, options.workers.split(",")):
                row = simulate_epoch(strategy, workers, options.steps, Path(scratch))
                step_us = row.seconds / workers / options.steps * 1e6
                result = f"{row.seconds:.1f} | {step_us:.0f} | {row.megabytes:.0f} | {row.virtual_seconds:.4g}"
                print(f"| {strategy} | {workers:,} | {result} |", flush=True)
    return 0


def simulate_epoch(strategy: str, workers: int, steps: int, folder: Path) -> Row:
    """Simulate one epoch in a subprocess, which inherits this process's single core."""
    examples = workers * steps * BATCH
    np.save(folder / "x.npy", np.zeros((examples, WIDTH), np.uint8))
    np.save(folder / "x.labels.npy", np.arange(examples) % 10)
    out = folder / f"{strategy}-{workers}"
    command = [sys.executable, "-m", "anabranch", "simulate", "--cluster", "infiniband-hdr", "--workers", str(workers)]
    command += ["--data", str(folder / "x.npy"), "--test-fraction", "0.0001", "--model", MODEL, "--epochs", "1"]
    command += ["--batch-size", str(BATCH), "--strategy", strategy, "--timing-only", "--trace", "0"]
    began = time.perf_counter()
    done = subprocess.run([*command, "--out", str(out)], capture_output=True, text=True, check=False)
    seconds = time.perf_counter() - began
    if done.returncode:
        raise SystemExit(done.stdout + done.stderr)
    (result,) = json.loads((out / "sweep.json").read_text())
    memory = (
        resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1e3
    )  # peak over all children so far; this run is the largest
    return Row(strategy, workers, seconds, memory, result["virtual_seconds"])


if __name__ == "__main__":
    sys.exit(main())
