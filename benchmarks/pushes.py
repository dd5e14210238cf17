"""Measure the size and duration of a push to a parameter server, as gradients and as sufficient factors.

    python benchmarks/pushes.py                  # two ranks on this machine
    python benchmarks/pushes.py --rig FOLDER     # two hosts with a rate-limited link, as root

One worker computes the gradient of a fully connected network on random images and pushes it to one server, which
applies it. A push ends when the server replies to a subsequent request. The bytes counted by the client are compared
with the formula: 4 P for gradients, and for sufficient factors 4 k (M + N) per layer plus 4 per bias. The two formats
take turns, and each reports the median over its rounds.

The exit code is 1 if the size of a push differs from the formula, and 0 otherwise.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import torch

from anabranch.models import mlp
from anabranch.objectives import back_propagation
from anabranch.optim import Rule
from anabranch.strategies.parameter_server.client import Client
from anabranch.strategies.parameter_server.encoder import Encoder
from anabranch.strategies.parameter_server.messages import FinalHeader
from anabranch.strategies.parameter_server.partition import partition
from anabranch.strategies.parameter_server.shard_server import ShardServer, TaskTracker, Worker
from anabranch.strategies.parameter_server.transport import PushInfo, WorkerTotals
from anabranch.strategies.parameter_server.update import Descend, ShardStore
from anabranch.strategies.parameter_server.vectors import Push
from anabranch.types import Batch
from anabranch.utils.launch import find_mpirun, mpirun_command
from anabranch.utils.option_names import to_standard_value
from harness import report
from harness.rig import AS_ROOT, Rig

AS_RANK = "--as-rank"
PUSH_FORMATS: tuple[Push, ...] = ("gradients", "vectors")
COLUMNS = {
    "batch": ("examples", ",d"),
    "push": ("format", ""),
    "formula": ("expected bytes", ",d"),
    "bytes": ("counted bytes", ",d"),
    "ms": ("ms", ".1f"),
}


def main() -> int:
    if AS_RANK in sys.argv:
        run_rank(Path(sys.argv[-1]), *(list(map(int, text.split(","))) for text in sys.argv[-3:-1]))
        return 0
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", default="784,500,500,2000,10", help="Layer sizes.")
    parser.add_argument("--batches", default="10,100,1000", help="Comma-separated numbers of examples per push.")
    parser.add_argument("--rig", type=Path, help="Directory with rig.sh and rigrun.sh.")
    parser.add_argument("--mbit", type=int, default=1000, help="Link speed of the rig in Mbit/s. Default: 1000.")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pushes-") as private:
        program = [sys.executable, "-m", "mpi4py", __file__, AS_RANK, options.sizes, options.batches]
        if options.rig:
            rig = Rig(options.rig, options.mbit, Path(private))
            with rig.up():
                rows = run([*rig.mpirun, *program], rig.environment, Path(private))
        else:
            rows = run([*mpirun_command(find_mpirun(), 2, private), *program], os.environ | AS_ROOT, Path(private))
    print(f"{report.format_machine(report.machine())}\n\n{report.table(rows, COLUMNS)}")
    return int(any(row["bytes"] != row["formula"] for row in rows))


def run(command: Sequence[str], environment: dict[str, str], folder: Path) -> list[dict[str, object]]:
    """Launch two ranks of this script and return their result rows."""
    result_file = folder / "found.json"
    subprocess.run([*command, str(result_file)], check=True, timeout=600, env=environment)
    rows: list[dict[str, object]] = json.loads(result_file.read_text(encoding="utf-8"))
    return rows


def expected_bytes(push: Push, sizes: Sequence[int], batch: int) -> int:
    """Return the expected size of one push in bytes."""
    biases = sum(sizes[1:])
    if push == "gradients":
        return 4 * (biases + sum(fan_in * fan_out for fan_in, fan_out in pairwise(sizes)))
    return 4 * (biases + batch * sum(fan_in + fan_out for fan_in, fan_out in pairwise(sizes)))


def run_rank(result_file: Path, sizes: list[int], batches: list[int], rounds: int = 15) -> None:
    """Run the server on rank 0, and time the pushes on rank 1."""
    from anabranch.comm.mpi import MpiCommunicator  # Imported late because it initializes MPI.

    torch.set_num_threads(1)
    comm, objective = MpiCommunicator.world(), back_propagation(mlp(sizes))
    w = objective.weights
    shards, rows = partition(len(w), 1, "contiguous"), []
    for batch in batches:
        examples = Batch(torch.rand(batch, sizes[0]), torch.randint(sizes[-1], (batch,)))
        _, gradient, factors = objective.gradient_and_factors(examples)
        durations: dict[Push, list[float]] = {push: [] for push in PUSH_FORMATS}
        for push in PUSH_FORMATS * rounds:
            if comm.rank == 0:
                store = ShardStore(shards.owned_by(0), w, Descend(Rule("sgd", 0.1)), lambda d, part: d.rule.build(part))
                server = ShardServer(comm, shards, store, {1: Worker(0)}, 1, TaskTracker(), lambda _: None, print)
                for _ in server.serve():
                    pass
                server.send_final_results(FinalHeader(stop=0, epochs=0), [])
                continue
            client = Client(comm, shards, encoder=Encoder(push=push))
            client.get_failed_workers(1)  # Wait until the server is ready.
            began = time.perf_counter()
            client.start_push(gradient, [0], PushInfo(batch), factors).wait()
            client.get_failed_workers(1)
            durations[push].append(time.perf_counter() - began)
            client.finish_task(WorkerTotals(), torch.empty_like(w))
            if len(durations[push]) == rounds:
                ms = 1e3 * statistics.median(durations[push])
                row = {
                    "batch": batch,
                    "push": to_standard_value("push", push),
                    "formula": expected_bytes(push, sizes, batch),
                }
                rows.append(row | {"bytes": client.pushed_bytes, "ms": ms})
    if comm.rank == 1:
        result_file.write_text(json.dumps(rows), encoding="utf-8")


if __name__ == "__main__":
    raise SystemExit(main())
