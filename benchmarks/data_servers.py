"""How much of its time does a worker wait for its pictures, when it changes them itself, and when a data server does?

    python benchmarks/data_servers.py --rounds 5

One worker trains a small network on MNIST under MPI, on one core: on the pictures as they are; with an elastic
distortion that takes about as long as the training; and with the same made by a data server, a rank on another core.
Waiting is what passes from when the worker wants the next minibatch until it has it. The cases take turns, and each is
told by the fastest of all its epochs, for what else the machine does only adds to them.

Ends with exit code 0, or 1 if a data server leaves half of the waiting or more.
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
from anabranch.strategies.shard import Shard
from anabranch.types import Batch
from anabranch.utils.launch import find_mpirun, mpirun_command

AS_RANK = "--as-rank"
ELASTIC = ("--augment", "digits,elastic=34:4")
CASES = {
    "as they are": (),
    "changed by the worker": ELASTIC,
    "changed by a data server": (*ELASTIC, "--data-servers", "1"),
}
LIMIT = 600  # seconds that a run may take


def main() -> int:
    """Run the benchmark; return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", default="mnist")
    parser.add_argument("--model", default="mlp:784-800-10")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    what = ("--data", options.data, "--model", options.model, "--epochs", str(options.epochs))
    fastest = dict.fromkeys(CASES, (math.inf, math.inf))
    for number in range(options.rounds):
        for name, case in CASES.items():
            fastest[name] = min(fastest[name], fastest_epoch((*what, *case)))
        print(f"round {number + 1} of {options.rounds}", flush=True)
    plain = fastest["as they are"][0]
    print("| pictures | seconds an epoch | in proportion | of these waiting |\n|---|---|---|---|")
    for name, (taken, waited) in fastest.items():
        print(f"| {name} | {taken:.2f} | {taken / plain:.2f} | {waited / taken:.0%} |")
    return int(fastest["changed by a data server"][1] >= fastest["changed by the worker"][1] / 2)


def fastest_epoch(arguments: tuple[str, ...]) -> tuple[float, float]:
    """Of a run on as many cores as it has ranks: the seconds of its fastest epoch, and how many of these it waited."""
    ranks = 2 if "--data-servers" in arguments else 1
    cores = sorted(os.sched_getaffinity(0))[:ranks]
    with tempfile.TemporaryDirectory(dir="/dev/shm") as private:
        found = Path(private) / "found.json"
        start = mpirun_command(find_mpirun(), ranks, private)
        training = ["--strategy", "allreduce", "--world", "mpi", "--threads", "1", "--out", f"{private}/run"]
        subprocess.run(
            [*start, sys.executable, __file__, AS_RANK, str(found), *arguments, *training],
            preexec_fn=lambda: os.sched_setaffinity(0, cores),
            env=os.environ | {"PRTE_ALLOW_RUN_AS_ROOT": "1", "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1"},
            stdout=subprocess.DEVNULL,
            check=True,
            timeout=LIMIT,
        )
        taken, waited = min(json.loads(found.read_text()))
    return taken, waited


def as_rank(file: Path, arguments: list[str]) -> int:
    """Train as one rank; the worker writes what each of its epochs took, and how much of that was waiting."""
    epochs: list[tuple[float, float]] = []
    batches = Shard.batches

    def timed(shard: Shard, epoch: int) -> Iterator[Batch]:
        began, waited = time.perf_counter(), 0.0
        coming = batches(shard, epoch)
        while True:
            wanted = time.perf_counter()
            batch = next(coming, None)
            waited += time.perf_counter() - wanted
            if batch is None:
                break
            yield batch
        epochs.append((time.perf_counter() - began, waited))

    Shard.batches = timed  # type: ignore[method-assign]
    code = anabranch(["train", *arguments])
    if epochs:  # a data server has none
        file.write_text(json.dumps(epochs))
    return code


if __name__ == "__main__":
    if sys.argv[1:2] == [AS_RANK]:
        raise SystemExit(as_rank(Path(sys.argv[2]), sys.argv[3:]))
    raise SystemExit(main())
