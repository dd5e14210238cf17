"""How many bytes is a push to a parameter server, as gradients and as vectors, and how long does it take?

    python benchmarks/pushes.py                  # two ranks on this machine
    python benchmarks/pushes.py --rig FOLDER     # two hosts with a wire between them, as root

One worker computes the gradient of a fully connected network on random pictures and pushes it to one server, which
applies it; a push ends when the server answers a question that was asked thereafter. Bytes are those that the client
has counted, beside the formula: 4 P for gradients; for vectors 4 k (M + N) of every layer, and 4 for each bias. The
ways take turns, and each has the median of its rounds.

Ends with exit code 0, or 1 if a push has other bytes than the formula.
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
from anabranch.strategies.parameter_server.messages import Final
from anabranch.strategies.parameter_server.partition import partition
from anabranch.strategies.parameter_server.shard_server import ShardServer, TaskTracker, Worker
from anabranch.strategies.parameter_server.transport import PushInfo, WorkerTotals
from anabranch.strategies.parameter_server.update import Descend, ShardStore
from anabranch.strategies.parameter_server.vectors import Push
from anabranch.types import Batch
from anabranch.utils.launch import find_mpirun, mpirun_command
from harness import report
from harness.rig import AS_ROOT, Rig

AS_RANK = "--as-rank"
WAYS: tuple[Push, ...] = ("gradients", "vectors")
COLUMNS = {
    "batch": ("examples", ",d"),
    "push": ("pushed", ""),
    "formula": ("bytes, by formula", ",d"),
    "bytes": ("counted", ",d"),
    "ms": ("ms", ".1f"),
}


def main() -> int:
    """Run the benchmark; return the exit code."""
    if AS_RANK in sys.argv:
        as_rank(Path(sys.argv[-1]), *(list(map(int, text.split(","))) for text in sys.argv[-3:-1]))
        return 0
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", default="784,500,500,2000,10", help="units of the network's layers")
    parser.add_argument("--batches", default="10,100,1000", help="examples of a push")
    parser.add_argument("--rig", type=Path, help="folder with rig.sh and rigrun.sh")
    parser.add_argument("--mbit", type=int, default=1000, help="per second, of each wire of the rig (default: 1000)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pushes-") as private:
        program = [sys.executable, "-m", "mpi4py", __file__, AS_RANK, options.sizes, options.batches]
        if options.rig:
            rig = Rig(options.rig, options.mbit, Path(private))
            with rig.up():
                rows = run([*rig.mpirun, *program], rig.environment, Path(private))
        else:
            rows = run([*mpirun_command(find_mpirun(), 2, private), *program], os.environ | AS_ROOT, Path(private))
    print(f"{report.machine_line(report.machine())}\n\n{report.table(rows, COLUMNS)}")
    return int(any(row["bytes"] != row["formula"] for row in rows))


def run(command: Sequence[str], environment: dict[str, str], folder: Path) -> list[dict[str, object]]:
    """What two ranks of this script find."""
    found = folder / "found.json"
    subprocess.run([*command, str(found)], check=True, timeout=600, env=environment)
    rows: list[dict[str, object]] = json.loads(found.read_text(encoding="utf-8"))
    return rows


def formula(push: Push, sizes: Sequence[int], batch: int) -> int:
    """Bytes of a push."""
    biases = sum(sizes[1:])
    if push == "gradients":
        return 4 * (biases + sum(one * other for one, other in pairwise(sizes)))
    return 4 * (biases + batch * sum(one + other for one, other in pairwise(sizes)))


def as_rank(found: Path, sizes: list[int], batches: list[int], rounds: int = 15) -> None:
    """Serve, or push and time it."""
    from anabranch.comm.mpi import MpiCommunicator  # starts MPI: only where it is wanted

    torch.set_num_threads(1)
    comm, objective = MpiCommunicator.world(), back_propagation(mlp(sizes))
    w = objective.weights
    shards, rows = partition(len(w), 1, "contiguous"), []
    for batch in batches:
        examples = Batch(torch.rand(batch, sizes[0]), torch.randint(sizes[-1], (batch,)))
        _, gradient, factors = objective.gradient_and_factors(examples)
        taken: dict[Push, list[float]] = {push: [] for push in WAYS}
        for push in WAYS * rounds:
            if comm.rank == 0:
                store = ShardStore(shards.of(0), w, Descend(Rule("sgd", 0.1)), lambda d, part: d.rule.build(part))
                server = ShardServer(comm, shards, store, {1: Worker(0)}, 1, TaskTracker(), lambda _: None, print)
                for _ in server.serve():
                    pass
                server.dismiss(Final(stop=0, epochs=0), [])
                continue
            client = Client(comm, shards, encoder=Encoder(push=push))
            client.roster(1)  # the server is there
            began = time.perf_counter()
            client.start_push(gradient, [0], PushInfo(batch), factors).wait()
            client.roster(1)
            taken[push].append(time.perf_counter() - began)
            client.farewell(WorkerTotals(), torch.empty_like(w))
            if len(taken[push]) == rounds:
                ms = 1e3 * statistics.median(taken[push])
                told = {"batch": batch, "push": push, "formula": formula(push, sizes, batch)}
                rows.append(told | {"bytes": client.pushed_bytes, "ms": ms})
    if comm.rank == 1:
        found.write_text(json.dumps(rows), encoding="utf-8")


if __name__ == "__main__":
    raise SystemExit(main())
