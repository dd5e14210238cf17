"""One large network on two ranks: is it faster than in one process?

    python benchmarks/split_network.py                        # 784-8000-8000-10 by units: four minutes
    python benchmarks/split_network.py --sizes 784-2000-2000-10 --rounds 3

The contestants take the same steps (SGD with momentum, minibatches of 100 random examples): one process with one
thread, one with two, two ranks that share the network out (`--split 2`), and torch's own tensor parallelism on two
ranks, over Anabranch's back end for MPI. Each round starts all of them, one after another; rates are the medians of
the rounds, and ratios the medians of the rounds' own ratios.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F

from anabranch.models import mlp
from anabranch.objectives import BackPropagation, Objective
from anabranch.optim import Rule
from anabranch.types import Batch
from anabranch.utils.launch import find_mpirun, mpirun_command
from harness import report

AS_RANK = "--as-rank"
BATCH, WARM_UP = 100, 2
RULE = Rule("sgd", 0.01, momentum=0.9, early_epochs=0)
CONTESTANTS = {"one thread": (1, 1), "two threads": (1, 2), "split": (2, 1), "torch's tensor parallelism": (2, 1)}
"""Ranks, and threads of each."""
COLUMNS: report.Columns = {
    "name": ("contestant", ""),
    "rate": ("samples/s", ",.0f"),
    "of_one": ("times one thread", ".2f"),
}


def main() -> int:
    """Run the benchmark; return the exit code."""
    if AS_RANK in sys.argv:
        at = sys.argv.index(AS_RANK)
        name, sizes, steps, result = sys.argv[at + 1 :]
        as_rank(name, tuple(map(int, sizes.split("-"))), int(steps), Path(result))
        return 0
    options = _options()
    rounds: list[dict[str, float]] = []
    for number in range(options.rounds):
        rounds.append({name: timed(name, options) for name in CONTESTANTS})
        print(f"round {number + 1} of {options.rounds} done", file=sys.stderr, flush=True)
    rows = [
        {
            "name": name,
            "rate": statistics.median(each[name] for each in rounds),
            "of_one": statistics.median(each[name] / each["one thread"] for each in rounds),
        }
        for name in CONTESTANTS
    ]
    print(f"\n{report.machine_line(report.machine())}\n{options.sizes}, minibatches of {BATCH}\n")
    print(report.table(rows, COLUMNS))
    return 0


def timed(name: str, options: argparse.Namespace) -> float:
    """Examples a second of one contestant."""
    ranks, threads = CONTESTANTS[name]
    with tempfile.TemporaryDirectory(prefix="split-") as folder:
        result = Path(folder) / "result.json"
        command = [sys.executable, __file__, AS_RANK, name, options.sizes, str(options.steps), str(result)]
        if ranks > 1:
            command = [*mpirun_command(find_mpirun(), ranks, folder), *command]
        allowed = {"PRTE_ALLOW_RUN_AS_ROOT": "1", "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
        environment = os.environ | allowed | {"OMP_NUM_THREADS": str(threads)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=300)
        if done.returncode or not result.exists():
            raise SystemExit(f"{name} ended with {done.returncode}\n{done.stdout}{done.stderr}")
        return float(json.loads(result.read_text(encoding="utf-8")))


def as_rank(name: str, sizes: tuple[int, ...], steps: int, result: Path) -> None:
    """Take the steps as one rank; the first one writes the rate."""
    ranks, threads = CONTESTANTS[name]
    torch.set_num_threads(threads)
    network = mlp(sizes, generator=torch.Generator().manual_seed(0))
    x, y = torch.rand(BATCH, sizes[0]), torch.randint(sizes[-1], (BATCH,))
    step, rank = made(name, network, Batch(x, y)) if ranks > 1 else (descent(BackPropagation(network), Batch(x, y)), 0)
    for _ in range(WARM_UP):
        step()
    began = time.monotonic()
    for _ in range(steps):
        step()
    if rank == 0:
        result.write_text(json.dumps(steps * BATCH / (time.monotonic() - began)), encoding="utf-8")


def descent(objective: Objective, batch: Batch) -> Callable[[], object]:
    """One step of ours."""
    optimizer = RULE.build(objective.weights, objective.shapes())
    return lambda: objective.descend(batch, optimizer)


def made(name: str, network: nn.Sequential, batch: Batch) -> tuple[Callable[[], object], int]:
    """One step on several ranks, and this one's number."""
    if name == "split":
        from anabranch.comm.mpi import MpiCommunicator  # starts MPI: only where it is wanted
        from anabranch.models.parallel.network import SplitNetwork
        from anabranch.models.parallel.plan import plan
        from anabranch.objectives.split import SplitBackPropagation

        comm = MpiCommunicator.world()
        own = SplitNetwork(plan(network, (batch.x.shape[1],), comm.size), comm)
        return descent(SplitBackPropagation(own), batch), comm.rank
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    import anabranch.distributed  # noqa: F401 - its back end

    dist.init_process_group("anabranch")
    linear = [key for key, module in network.named_children() if isinstance(module, nn.Linear)]
    ways = {key: RowwiseParallel() if number % 2 else ColwiseParallel() for number, key in enumerate(linear)}
    if len(linear) % 2:
        del ways[linear[-1]]  # the outputs, on every rank
    parallel = parallelize_module(network, init_device_mesh("cpu", (dist.get_world_size(),)), ways)
    rule = torch.optim.SGD(parallel.parameters(), lr=RULE.learning_rate, momentum=RULE.momentum)

    def step() -> None:
        rule.zero_grad()
        F.cross_entropy(parallel(batch.x), batch.y).backward()
        rule.step()

    return step, dist.get_rank()


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", default="784-8000-8000-10", help="of the network's layers")
    parser.add_argument("--steps", type=int, default=6, help="that are timed (default: 6)")
    parser.add_argument("--rounds", type=int, default=5, help="(default: 5)")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
