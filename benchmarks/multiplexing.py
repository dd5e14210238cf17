"""Measure the overhead of multiplexing two logical workers on each process, and of writing checkpoints.

    python benchmarks/multiplexing.py

`allreduce` trains 784-500-500-10 on two MPI processes with 200 examples per step. Then one process pretrains
784-500-500-2000 with the default checkpoint interval.
"""

import subprocess
import sys
import tempfile
import time
from statistics import median
from unittest.mock import patch

import anabranch
from anabranch.training.journal import RunJournal
from anabranch.utils.launch import find_mpirun, mpirun_command
from anabranch.utils.launch_info import count_mpi_ranks, get_launcher_rank
from harness.networks import build, digits

FIT_OPTIONS = {"threads": 1, "progress": False}


def measure_throughput(workers: int) -> float:
    options = {"strategy": "allreduce", "workers": workers, "batch_size": 200 // workers, "epochs": 1}
    return anabranch.fit(build("mlp"), digits(20_000), **options, **FIT_OPTIONS).summary["samples_per_second"]


def time_checkpoints(out: str) -> None:
    save, seconds = RunJournal.save, []

    def timed_save(*args: object) -> None:
        began = time.monotonic()
        save(*args)
        seconds.append(time.monotonic() - began)

    with patch.object(RunJournal, "save", timed_save):
        run = anabranch.fit("dbn:784-500-500-2000", "mnist", epochs=2, finetune_epochs=0, out=out, **FIT_OPTIONS)
    print(f"{len(seconds)} checkpoints: {sum(seconds):.2f} of {run.seconds:.1f} s")


if __name__ == "__main__" and count_mpi_ranks():
    rounds = [(two := measure_throughput(2), four := measure_throughput(4), four / two) for _ in range(6)][1:]
    if get_launcher_rank() == 0:
        print("samples/s: 2 workers {:,.0f}, 4 workers {:,.0f}: {:.2f}".format(*map(median, zip(*rounds, strict=True))))
elif __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*mpirun_command(find_mpirun(), 2, folder), sys.executable, __file__], check=True)
        time_checkpoints(f"{folder}/run")
