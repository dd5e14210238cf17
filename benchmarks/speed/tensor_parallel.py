"""Compare the training speed of one large network on two ranks with that of a single process.

    python benchmarks/speed/tensor_parallel.py   # 784-8000-8000-10, four minutes
    python benchmarks/speed/tensor_parallel.py --sizes 784-2000-2000-10 --rounds 3

All candidates take the same steps (SGD with momentum, minibatches of 100 random examples). They are one process with
one thread, one process with two threads, Anabranch's tensor parallelism on two ranks (`--model-parallel 2`), and
torch's tensor parallelism on two ranks over Anabranch's MPI backend. Each round runs them in sequence. Rates are
medians over the rounds, and ratios are medians of the per-round ratios.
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

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report

AS_RANK = "--as-rank"
BATCH, WARM_UP = 100, 2
RULE = Rule("sgd", 0.01, momentum=0.9, early_epochs=0)
CANDIDATES = {
    "one thread": (1, 1),
    "two threads": (1, 2),
    "model-parallel 2": (2, 1),
    "torch's tensor parallelism": (2, 1),
}
"""Number of ranks and threads per rank of each candidate."""
COLUMNS: report.Columns = {
    "name": ("candidate", ""),
    "rate": ("samples/s", ",.0f"),
    "of_one": ("speed-up over one thread", ".2f"),
}


def main() -> int:
    if AS_RANK in sys.argv:
        at = sys.argv.index(AS_RANK)
        name, sizes, steps, result = sys.argv[at + 1 :]
        run_rank(name, tuple(map(int, sizes.split("-"))), int(steps), Path(result))
        return 0
    options = _options()
    rounds: list[dict[str, float]] = []
    for number in range(options.rounds):
        rounds.append({name: measure_throughput(name, options) for name in CANDIDATES})
        print(f"round {number + 1} of {options.rounds} done", file=sys.stderr, flush=True)
    rows = [
        {
            "name": name,
            "rate": statistics.median(each[name] for each in rounds),
            "of_one": statistics.median(each[name] / each["one thread"] for each in rounds),
        }
        for name in CANDIDATES
    ]
    print(f"\n{report.format_machine(report.machine())}\n{options.sizes}, minibatches of {BATCH}\n")
    print(report.table(rows, COLUMNS))
    return 0


def measure_throughput(name: str, options: argparse.Namespace) -> float:
    """Run one candidate and return its throughput in examples per second."""
    ranks, threads = CANDIDATES[name]
    with tempfile.TemporaryDirectory(prefix="split-") as folder:
        result = Path(folder) / "result.json"
        command = [sys.executable, __file__, AS_RANK, name, options.sizes, str(options.steps), str(result)]
        if ranks > 1:
            command = [*mpirun_command(find_mpirun(), ranks, folder), *command]
        as_root = {"PRTE_ALLOW_RUN_AS_ROOT": "1", "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
        environment = os.environ | as_root | {"OMP_NUM_THREADS": str(threads)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=300)
        if done.returncode or not result.exists():
            raise SystemExit(f"{name} failed with exit code {done.returncode}\n{done.stdout}{done.stderr}")
        return float(json.loads(result.read_text(encoding="utf-8")))


def run_rank(name: str, sizes: tuple[int, ...], steps: int, result: Path) -> None:
    """Run the training steps as one rank. Rank 0 writes the throughput to `result`."""
    ranks, threads = CANDIDATES[name]
    torch.set_num_threads(threads)
    network = mlp(sizes, generator=torch.Generator().manual_seed(0))
    x, y = torch.rand(BATCH, sizes[0]), torch.randint(sizes[-1], (BATCH,))
    step, rank = (
        make_parallel_step(name, network, Batch(x, y))
        if ranks > 1
        else (make_step(BackPropagation(network), Batch(x, y)), 0)
    )
    for _ in range(WARM_UP):
        step()
    began = time.monotonic()
    for _ in range(steps):
        step()
    if rank == 0:
        result.write_text(json.dumps(steps * BATCH / (time.monotonic() - began)), encoding="utf-8")


def make_step(objective: Objective, batch: Batch) -> Callable[[], object]:
    """Return a function that takes one Anabranch training step."""
    optimizer = RULE.build(objective.weights, objective.shapes())
    return lambda: objective.descend(batch, optimizer)


def make_parallel_step(name: str, network: nn.Sequential, batch: Batch) -> tuple[Callable[[], object], int]:
    """Return a function that takes one tensor-parallel training step, and this process's rank."""
    if name == "model-parallel 2":
        from anabranch.comm.mpi import MpiCommunicator  # Imported late because it initializes MPI.
        from anabranch.models.parallel.network import SplitNetwork
        from anabranch.models.parallel.plan import build_split_plan
        from anabranch.objectives.split import SplitBackPropagation

        comm = MpiCommunicator.world()
        shard = SplitNetwork(build_split_plan(network, (batch.x.shape[1],), comm.size), comm)
        return make_step(SplitBackPropagation(shard), batch), comm.rank
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    import anabranch.distributed  # noqa: F401 - registers the backend

    dist.init_process_group("anabranch")
    linear = [key for key, module in network.named_children() if isinstance(module, nn.Linear)]
    styles = {key: RowwiseParallel() if number % 2 else ColwiseParallel() for number, key in enumerate(linear)}
    if len(linear) % 2:
        del styles[linear[-1]]  # Replicate the output layer on every rank.
    parallel = parallelize_module(network, init_device_mesh("cpu", (dist.get_world_size(),)), styles)
    optimizer = torch.optim.SGD(parallel.parameters(), lr=RULE.learning_rate, momentum=RULE.momentum)

    def step() -> None:
        optimizer.zero_grad()
        F.cross_entropy(parallel(batch.x), batch.y).backward()
        optimizer.step()

    return step, dist.get_rank()


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", default="784-8000-8000-10", help="Layer sizes.")
    parser.add_argument("--steps", type=int, default=6, help="Number of timed steps. Default: 6.")
    parser.add_argument("--rounds", type=int, default=5, help="Default: 5.")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
