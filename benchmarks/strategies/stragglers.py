"""Measure how much throughput each strategy loses when one of four workers is four times slower.

    python benchmarks/strategies/stragglers.py --out stragglers.json
    python benchmarks/strategies/stragglers.py --backends simulated

Throughput is the number of applied examples divided by the time from the start of the workers until the last one
finishes. Each round runs every strategy three times: with all workers fast, with the last worker slow, and with a
single worker. The ideal throughput is the sum of the workers' individual speeds, which is 3.25 times the speed of one
worker for four workers and a factor of 4. The table has three ratios:

- *fraction of ideal* takes a worker's speed as a quarter of the same strategy's throughput with four fast workers. It
  can exceed 1 if the fast workers contend less when one worker is slow.
- *fraction of single-worker ideal* takes a worker's speed from the single-worker run, so it includes the cost of
  contention.
- *relative to slowest worker* divides by four times the slow worker's speed, the limit for synchronous training.

**Simulated** runs use `anabranch simulate` on a cluster without randomness, with all ranks on one node and a constant
slowdown of the slow worker. **MPI** runs launch this script's own ranks on synthetic data. There, each step is mostly a
sleep of --pause milliseconds per minibatch, so that ranks do not slow each other down when they outnumber the cores.
After a step of t seconds, the slow worker sleeps for another 3 t. With ranks:1, the server is an additional rank.
Results are medians over the rounds. Run the benchmark on an idle machine.

The exit code is 1 if Downpour reaches at most 0.75 of the ideal in any row, and 0 otherwise.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.data import Examples, load
from anabranch.models import mlp
from anabranch.objectives import BackPropagation, Objective
from anabranch.optim import Rule
from anabranch.seeding import generator
from anabranch.strategies import (
    Allreduce,
    Downpour,
    EpochReport,
    FixedEpochs,
    Hosting,
    NullJournal,
    Sandblaster,
    Shard,
    Strategy,
    Task,
)
from anabranch.types import Batch
from anabranch.utils.launch import find_mpirun, mpirun_command

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report

MIN_FRACTION = 0.75  # fraction of the ideal throughput that Downpour must exceed
BACKENDS = ("simulated", "mpi")
CASES = ("alone", "all_fast", "one_slow")
SIZES = (64, 32, 10)
BATCH, RATE = 50, 0.05
TIMEOUT = 600  # timeout of one MPI run, in seconds
AS_RANK = "--as-rank"
COLUMNS = {
    "world": ("backend", ""),
    "strategy": ("strategy", ""),
    "server": ("parameters", ""),
    "alone": ("single worker, samples/s", ",.0f"),
    "all_fast": ("all fast", ",.0f"),
    "one_slow": ("one slow", ",.0f"),
    "of_ideal": ("fraction of ideal", ".3f"),
    "of_ideal_alone": ("fraction of single-worker ideal", ".3f"),
    "of_slowest": ("relative to slowest worker", ".3f"),
}


@dataclass(frozen=True)
class Candidate:
    """Strategy, parameter placement ("" if synchronous), and whether examples are assigned by worker speed."""

    strategy: str
    server: str = ""
    balance: bool = False

    @property
    def servers(self) -> int:
        """Number of server ranks, which precede the workers."""
        return Hosting.parse(self.server).servers if self.server else 0

    def build_strategy(self) -> Strategy:
        """Build the strategy object."""
        rule = Rule("sgd", RATE)
        if not self.server:
            return Allreduce(rule, balance=self.balance)
        hosting = Hosting.parse(self.server)
        if self.strategy == "sandblaster":
            return Sandblaster(rule, hosting, warm_start=0, portion=BATCH)
        return Downpour(rule, hosting=hosting)

    @property
    def options(self) -> list[str]:
        """Options for `anabranch simulate`."""
        if self.strategy == "sandblaster":  # No --timing-only: its line search depends on the computed loss.
            return ["--server", self.server, "--warm-start", "0"]
        return ["--timing-only", *(["--server", self.server] if self.server else []), *["--balance"] * self.balance]


CANDIDATES = (
    Candidate("downpour", "window"),
    Candidate("downpour", "ranks:1"),
    Candidate("allreduce"),
    Candidate("allreduce", balance=True),
    Candidate("sandblaster", "ranks:1"),
)


@dataclass(frozen=True)
class RankJob:
    """Settings for the ranks of one MPI run. `slow` is the rank of the slow worker, or -1 for none."""

    strategy: str
    server: str
    balance: bool
    slow: int
    factor: float
    pause: float
    steps: int

    @property
    def candidate(self) -> Candidate:
        """Candidate that this run measures."""
        return Candidate(self.strategy, self.server, self.balance)


class SlowObjective(Objective):
    """Objective wrapper that adds `pause` seconds to each minibatch, then stretches the total time by `factor`."""

    def __init__(self, objective: Objective, pause: float, factor: float) -> None:
        self._objective, self._pause, self._factor = objective, pause, factor

    @property
    def weights(self) -> Tensor:
        """Weights of the wrapped objective, [P]."""
        return self._objective.weights

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Compute the wrapped objective's loss and gradient, then sleep."""
        began = time.monotonic()
        result = self._objective.gradient(batch)
        time.sleep(self._pause * len(batch) / BATCH)
        time.sleep((self._factor - 1) * (time.monotonic() - began))
        return result

    def start_epoch(self, seed: int) -> None:
        self._objective.start_epoch(seed)

    def state(self) -> dict[str, Tensor]:
        return self._objective.state()


class ExampleCounter(NullJournal):
    """Monitor that counts the applied examples, from the traffic statistics if available and else from the epochs."""

    def __init__(self) -> None:
        self.examples, self.traffic = 0, dict[str, Any]()

    def on_epoch(self, report: EpochReport) -> None:
        self.examples += report.examples

    def on_traffic(self, traffic: dict[str, Any]) -> None:
        self.examples, self.traffic = traffic["examples"]["applied"], traffic


def main() -> int:
    if AS_RANK in sys.argv:
        run_rank(RankJob(**json.loads(sys.argv[-2])), Path(sys.argv[-1]))
        return 0
    options = _options()
    rows = []
    with tempfile.TemporaryDirectory(prefix="stragglers-") as scratch:
        for backend in options.worlds:
            for candidate in CANDIDATES:
                run = measure_simulated if backend == "simulated" else measure_mpi
                rounds = 1 if backend == "simulated" else options.rounds  # Simulation is deterministic.
                results = [run(candidate, options, Path(scratch)) for _ in range(rounds)]
                rows.append(build_row(backend, candidate, results, options))
                print(f"{backend}: {candidate.strategy} {candidate.server} done", file=sys.stderr, flush=True)
    return print_report(rows, options)


def build_row(
    backend: str, candidate: Candidate, rounds: list[dict[str, float]], options: argparse.Namespace
) -> dict[str, Any]:
    """Return a table row from the throughput of each round."""
    workers, factor = options.workers, options.factor
    speeds = {case: statistics.median(each[case] for each in rounds) for case in CASES}
    ideal = workers - 1 + 1 / factor  # in workers
    worker_speed = speeds["all_fast"] / workers
    return {
        "world": backend,
        "strategy": candidate.strategy,
        "server": candidate.server or ("synchronous, balanced" if candidate.balance else "synchronous"),
        **speeds,
        "of_ideal": speeds["one_slow"] / (ideal * worker_speed),
        "of_ideal_alone": speeds["one_slow"] / (ideal * speeds["alone"]),
        "of_slowest": speeds["one_slow"] / (workers * worker_speed / factor),
        "rounds": rounds,
    }


def measure_simulated(candidate: Candidate, options: argparse.Namespace, folder: Path) -> dict[str, float]:
    """Return the simulated throughput of each case, in samples per virtual second."""
    slow = candidate.servers + options.workers - 1
    suffix = "balanced" if candidate.balance else ""
    name = f"{candidate.strategy} {candidate.server}{suffix}".strip().replace(" ", "-").replace(":", "")
    files = {law: folder / f"{name}-{law}.toml" for law in ("fast", "slow")}
    template = f'based_on = "{options.cluster}"\nseed = 0\nname = "{{}}"\n'
    files["fast"].write_text(template.format("all fast"), encoding="utf-8")
    straggling = f'[[stragglers]]\nlaw = "constant"\nfactor = {options.factor}\nranks = [{slow}]\n'
    files["slow"].write_text(template.format("one slow") + straggling, encoding="utf-8")
    counts = f"1,{options.workers}"
    alone, together = simulate(candidate, options, files["fast"], counts)
    (straggled,) = simulate(candidate, options, files["slow"], str(options.workers))
    return dict(zip(CASES, (alone, together, straggled), strict=True))


def simulate(candidate: Candidate, options: argparse.Namespace, cluster: Path, counts: str) -> list[float]:
    """Return the samples per virtual second for each worker count in `counts`."""
    out, examples = cluster.with_suffix(""), options.epochs * len(load(options.data, seed=0).train)
    command = [sys.executable, "-m", "anabranch", "simulate", "--cluster", str(cluster), *candidate.options]
    command += ["--workers", counts, "--strategy", candidate.strategy, "--data", options.data]
    command += ["--model", options.model, "--epochs", str(options.epochs), "--finetune-epochs", "0"]
    command += ["--dtype", "float32", "--threads", "1", "--out", str(out)]
    if options.batch_size:
        command += ["--batch-size", str(options.batch_size)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{' '.join(command)}\n{done.stdout}{done.stderr}")
    sweep = json.loads((out / "sweep.json").read_text(encoding="utf-8"))
    if candidate.strategy == "sandblaster":  # A line search may run past the last epoch.
        runs = (json.loads((out / f"workers-{n}" / "summary.json").read_text("utf-8")) for n in counts.split(","))
        applied = [run["tasks"][0]["traffic"]["examples"]["applied"] for run in runs]
        return [each / entry["virtual_seconds"] for each, entry in zip(applied, sweep, strict=True)]
    return [examples / each["virtual_seconds"] for each in sweep]


def measure_mpi(candidate: Candidate, options: argparse.Namespace, folder: Path) -> dict[str, float]:
    """Return the throughput of each case on MPI, in samples per second."""
    slow, pause = candidate.servers + options.workers - 1, options.pause / 1000
    cases = {"alone": (1, -1), "all_fast": (options.workers, -1), "one_slow": (options.workers, slow)}
    results = {}
    for case, (workers, rank) in cases.items():
        job = RankJob(
            candidate.strategy, candidate.server, candidate.balance, rank, options.factor, pause, options.steps
        )
        results[case] = run_on_mpi(job, workers, folder)
    return results


def run_on_mpi(job: RankJob, workers: int, folder: Path) -> float:
    """Launch this script's ranks for one run and return the samples per second."""
    servers, result = job.candidate.servers, folder / "result.json"
    result.unlink(missing_ok=True)
    with tempfile.TemporaryDirectory(prefix="stragglers-") as private:
        command = mpirun_command(find_mpirun(), servers + workers, private, fault_tolerant=servers > 0)
        command += [sys.executable, __file__, AS_RANK, json.dumps(asdict(job)), str(result)]
        as_root = {"PRTE_ALLOW_RUN_AS_ROOT": "1", "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
        done = subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=TIMEOUT, env=os.environ | as_root
        )
    if done.returncode or not result.exists():
        raise SystemExit(f"{' '.join(command)}\nfailed with exit code {done.returncode}\n{done.stdout}{done.stderr}")
    content: dict[str, Any] = json.loads(result.read_text(encoding="utf-8"))
    return float(content["examples"] / content["seconds"])


def run_rank(job: RankJob, result: Path) -> None:
    """Run as one MPI rank. Rank 0 writes the measurements to `result`."""
    from anabranch.comm.mpi import MpiCommunicator  # Imported late because it initializes MPI.

    torch.set_num_threads(1)
    comm = MpiCommunicator.world()
    results = time_epoch(job, comm)
    if comm.rank == 0:
        result.write_text(json.dumps(results), encoding="utf-8")


def time_epoch(job: RankJob, comm: Communicator) -> dict[str, Any]:
    """Train for one epoch of `steps` steps per worker, and return the duration and the applied examples."""
    servers = job.candidate.servers
    rng, count = generator(0), job.steps * BATCH * (comm.size - servers)
    source = Examples(torch.rand(count, SIZES[0], generator=rng), torch.randint(SIZES[-1], (count,)))
    shard = Shard.with_servers(source, comm, servers, BATCH, seed=0)
    factor = job.factor if comm.rank == job.slow else 1.0
    objective = SlowObjective(BackPropagation(mlp(SIZES, generator=generator(1))), job.pause, factor)
    objective.gradient(source.take(torch.arange(BATCH), torch.float32))  # warm-up
    monitor = ExampleCounter()
    task = Task(objective, shard, FixedEpochs(1), seed=comm.rank, monitor=monitor)
    comm.barrier()
    began = comm.clock()
    for _ in job.candidate.build_strategy().run(task, comm):
        pass
    return {"seconds": comm.clock() - began, "examples": monitor.examples, "traffic": monitor.traffic}


def print_report(rows: list[dict[str, Any]], options: argparse.Namespace) -> int:
    """Print the table and a summary, write the JSON file if --out is set, and return the exit code."""
    machine = report.machine()
    least = min(row["of_ideal"] for row in rows if row["strategy"] == "downpour")
    print(f"\n{report.format_machine(machine)}\n{options.workers} workers, the last {options.factor:g} times slower\n")
    print(report.table(rows, COLUMNS))
    print(f"\ndownpour: at least {least:.3f} of the ideal; more than {MIN_FRACTION} is required")
    if options.out:
        settings: Mapping[str, Any] = {name: each for name, each in vars(options).items() if name != "out"}
        content = {"machine": machine, "settings": settings, "rows": rows, "least_of_ideal": least}
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    return 0 if least > MIN_FRACTION else 1


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--backends", "--worlds", dest="worlds", nargs="+", choices=BACKENDS, default=list(BACKENDS))
    parser.add_argument("--workers", type=int, default=4, help="Number of workers. The last one is slow. Default: 4.")
    parser.add_argument("--factor", type=float, default=4.0, help="Slowdown of the slow worker. Default: 4.")
    parser.add_argument(
        "--cluster", default="ethernet-25g", help="Built-in cluster to simulate. Default: ethernet-25g."
    )
    parser.add_argument("--data", default="mnist", help="Dataset of simulated runs. Default: mnist.")
    parser.add_argument("--model", default="mlp", help="Model of simulated runs. Default: mlp.")
    parser.add_argument("--epochs", type=int, default=4, help="Epochs of simulated runs. Default: 4.")
    parser.add_argument("--batch-size", type=int, help="Batch size of simulated runs. Default: that of `simulate`.")
    parser.add_argument("--steps", type=int, default=200, help="Average steps per worker on MPI. Default: 200.")
    parser.add_argument("--pause", type=float, default=20.0, help="Sleep per minibatch on MPI, in ms. Default: 20.")
    parser.add_argument("--rounds", type=int, default=3, help="Number of rounds on MPI. Default: 3.")
    parser.add_argument("--out", type=Path, help="JSON file for the results.")
    options = parser.parse_args()
    if options.workers < 2 or options.factor < 1 or options.rounds < 1:
        parser.error("--workers must be at least 2, and --factor and --rounds at least 1.")
    return options


if __name__ == "__main__":
    sys.exit(main())
