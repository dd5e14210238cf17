"""Check whether `--model-parallel auto` picks the fastest parallel plan, or one close to it.

    python benchmarks/predictions/model_parallel_auto.py --out results   # five networks on three clusters
    python benchmarks/predictions/model_parallel_auto.py --processes 4 --clusters laptop

`simulation/split_search.py` uses fast cost estimates, most of them lower bounds. This script instead
simulates a full run of every plan with all replicas, like `anabranch simulate --timing-only --model-parallel N
--workers W --strategy allreduce`. Times are per update in the second epoch.
"""

import argparse
import sys
import time
from pathlib import Path
from typing import Any

import torch

from anabranch import Epoch
from anabranch.data import Dataset, Examples
from anabranch.simulation.cluster import load_cluster
from anabranch.simulation.replica import build_meta_network
from anabranch.simulation.split_search import ParallelPlan, PlanningProblem, choose_plan, generate_plan_candidates
from anabranch.simulation.stage import ClusterBackend, make_simulation_context
from anabranch.simulation.timing import TimingTrainer
from anabranch.training.callbacks.progress import Display
from anabranch.training.config.parallel import ParallelOptions
from anabranch.training.config.schema import Config, ModelOptions, TrainingOptions
from anabranch.training.resolve import resolve

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report

NETWORKS = (
    "mlp:784-100-10",
    "mlp:784-2000-2000-10",
    "mlp:784-8000-8000-10",
    "cnn:3x32x32-conv64@5-max2-conv64@5-max2-1000-10",
    "cnn:3x200x200-local8@18s2-local8@10-100",
)
CLUSTERS = "laptop,ethernet-1g,infiniband-hdr"
STEPS = 2
COLUMNS: report.Columns = {
    "network": ("network", ""),
    "cluster": ("cluster", ""),
    "chosen": ("chosen", ""),
    "chosen_ms": ("ms per update", ".3g"),
    "best": ("best", ""),
    "best_ms": ("ms per update", ".3g"),
    "whole_ms": ("data-parallel only, ms", ".3g"),
    "worst_ms": ("worst, ms", ".3g"),
    "ratio": ("chosen / best", ".2f"),
    "choosing": ("seconds to choose", ".1f"),
}


def main() -> int:
    options = _options()
    rows = []
    for network in options.networks.split(","):
        for cluster in options.clusters.split(","):
            rows.append(build_row(network, cluster, options))
            print(f"{network} on {cluster}: {rows[-1]['ratio']:.2f}", file=sys.stderr, flush=True)
    text = f"{report.format_machine(report.machine())}\n\n{report.table(rows, COLUMNS)}"
    report.write(options.out, "model_parallel_auto", {"machine": report.machine(), "rows": rows}, text)
    return 0


def build_row(network: str, cluster: str, options: argparse.Namespace) -> dict[str, Any]:
    """Return a table row that compares the planner's choice with all plans."""
    meta_model, width = build_meta_network(ModelOptions(model=network))
    cluster_spec = load_cluster(cluster)
    per_node = max(options.tasks_per_node, -(-options.processes // cluster_spec.nodes.count))
    job = PlanningProblem(meta_model, width, options.batch_size, options.processes, cluster_spec, per_node)
    began = time.perf_counter()
    choice = choose_plan(job)
    planning_seconds = time.perf_counter() - began
    times = {each.plan: update_seconds(network, job, each.plan) for each in generate_plan_candidates(job)}
    best = min(times, key=lambda plan: times[plan])
    chosen, data_parallel = choice.best.plan, next(plan for plan in times if plan.layout.ranks == 1)
    return {
        "network": network,
        "cluster": cluster,
        "chosen": str(chosen),
        "chosen_ms": 1e3 * times[chosen],
        "expected_ms": 1e3 * choice.best.seconds,
        "best": str(best),
        "best_ms": 1e3 * times[best],
        "whole_ms": 1e3 * times[data_parallel],
        "worst_ms": 1e3 * max(times.values()),
        "ratio": times[chosen] / times[best],
        "choosing": planning_seconds,
        "ways": {str(plan): seconds for plan, seconds in times.items()},
    }


def update_seconds(network: str, job: PlanningProblem, plan: ParallelPlan) -> float:
    """Simulate a full run and return the virtual seconds per update."""
    sharing = plan.layout
    config = Config(
        model=ModelOptions(model=network),
        parallel=ParallelOptions(
            strategy="allreduce",
            workers=plan.replicas,
            backend="simulated",
            model_parallel=sharing.ranks,
            parallelism=sharing.parallelism,
            microbatches=sharing.microbatches,
        ),
        training=TrainingOptions(epochs=2, batch_size=job.get_replica_batch_size(plan.replicas)),
    )
    outputs = int(network.rpartition("-")[2])
    run = resolve(config, make_dataset(job.width, outputs, STEPS * job.batch), 1)
    stage = make_simulation_context(run, job.cluster, job.per_node)
    clock = Clock()
    TimingTrainer(run, backend=ClusterBackend(stage), display=clock).train()
    first, second = clock.ends
    return (second - first) / STEPS


class Clock(Display):
    """Display that records the virtual time at the end of each epoch."""

    def __init__(self) -> None:
        self.ends: list[float] = []

    def on_epoch(self, epoch: Epoch) -> None:
        """Record the virtual time, which a timing-only run reports as the epoch's `error`."""
        self.ends.append(epoch.error)


def make_dataset(width: int, classes: int, count: int) -> Dataset:
    """Return a placeholder dataset that repeats one example `count` times. Its values are never used."""
    stored, labels = torch.zeros(1, width, dtype=torch.uint8), torch.arange(count) % classes
    examples = Examples(stored, labels, rows=torch.zeros(count, dtype=torch.int64))
    return Dataset("nothing", examples, examples, classes=classes)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--networks", default=",".join(NETWORKS), help="Comma-separated models, as for `anabranch split`."
    )
    parser.add_argument("--clusters", default=CLUSTERS, help=f"Default: {CLUSTERS}.")
    parser.add_argument("--processes", type=int, default=8, help="Default: 8.")
    parser.add_argument("--batch-size", type=int, default=800, help="Examples per update. Default: 800.")
    parser.add_argument("--tasks-per-node", type=int, default=1, help="Minimum processes per node. Default: 1.")
    parser.add_argument("--out", type=Path, help="Directory for the results.")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
