"""Measure how long a worker waits for augmented images, with and without a data server.

    python benchmarks/speed/data_servers.py --rounds 5

One worker trains a small network on MNIST under MPI, on one core. There are three cases: no augmentation, an elastic
distortion that takes about as long as the training, and the same distortion computed by a data server (a rank on
another core). Waiting time runs from the request for a minibatch until its arrival. The cases take turns. Each reports
its fastest epoch, because other load on the machine can only add time.

The exit code is 1 if the data server does not remove more than half of the waiting time, and 0 otherwise.
"""

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from anabranch.cli.main import main as anabranch
from anabranch.strategies.runtime.shard import Shard
from anabranch.types import Batch
from anabranch.utils.launch import find_mpirun, mpirun_command

AS_RANK = "--as-rank"
ELASTIC = ("--augment", "digits,elastic=34:4")
CASES = {
    "none": (),
    "on the worker": ELASTIC,
    "on a data server": (*ELASTIC, "--data-servers", "1"),
}
TIMEOUT = 600  # timeout of one run, in seconds


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", default="mnist")
    parser.add_argument("--model", default="mlp:784-800-10")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    common = ("--data", options.data, "--model", options.model, "--epochs", str(options.epochs))
    fastest = dict.fromkeys(CASES, (math.inf, math.inf))
    for number in range(options.rounds):
        for name, case in CASES.items():
            fastest[name] = min(fastest[name], measure_fastest_epoch((*common, *case)))
        print(f"round {number + 1} of {options.rounds}", flush=True)
    plain = fastest["none"][0]
    print("| augmentation | seconds per epoch | relative time | time waiting |\n|---|---|---|---|")
    for name, (seconds, waited) in fastest.items():
        print(f"| {name} | {seconds:.2f} | {seconds / plain:.2f} | {waited / seconds:.0%} |")
    return int(fastest["on a data server"][1] >= fastest["on the worker"][1] / 2)


def measure_fastest_epoch(arguments: tuple[str, ...]) -> tuple[float, float]:
    """Train with one core per rank, and return the duration and waiting time of the fastest epoch in seconds."""
    ranks = 2 if "--data-servers" in arguments else 1
    cores = sorted(os.sched_getaffinity(0))[:ranks]
    with tempfile.TemporaryDirectory(dir="/dev/shm") as private:
        result_file = Path(private) / "found.json"
        start = mpirun_command(find_mpirun(), ranks, private)
        training = ["--strategy", "allreduce", "--backend", "mpi", "--threads", "1", "--out", f"{private}/run"]
        subprocess.run(
            [*start, sys.executable, __file__, AS_RANK, str(result_file), *arguments, *training],
            preexec_fn=lambda: os.sched_setaffinity(0, cores),
            env=os.environ | {"PRTE_ALLOW_RUN_AS_ROOT": "1", "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1"},
            stdout=subprocess.DEVNULL,
            check=True,
            timeout=TIMEOUT,
        )
        seconds, waited = min(json.loads(result_file.read_text()))
    return seconds, waited


def run_rank(file: Path, arguments: list[str]) -> int:
    """Train as one rank. The worker writes the duration and waiting time of each epoch to `file`."""
    epochs: list[tuple[float, float]] = []
    batches = Shard.batches

    def timed_batches(shard: Shard, epoch: int, start: int = 0) -> Iterator[Batch]:
        began, waited = time.perf_counter(), 0.0
        iterator = batches(shard, epoch, start)
        while True:
            requested_at = time.perf_counter()
            batch = next(iterator, None)
            waited += time.perf_counter() - requested_at
            if batch is None:
                break
            yield batch
        epochs.append((time.perf_counter() - began, waited))

    Shard.batches = timed_batches  # type: ignore[method-assign]
    code = anabranch(["train", *arguments])
    if epochs:  # A data server runs no epochs.
        file.write_text(json.dumps(epochs))
    return code


if __name__ == "__main__":
    if sys.argv[1:2] == [AS_RANK]:
        raise SystemExit(run_rank(Path(sys.argv[2]), sys.argv[3:]))
    raise SystemExit(main())
