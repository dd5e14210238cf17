"""Is the way that `--split auto` chooses the best, or near it, of all that can be tried by hand?

    python benchmarks/split_auto.py --out results       # five networks on three clusters
    python benchmarks/split_auto.py --processes 4 --clusters laptop

The choice follows quick prices, most of them lower bounds (`anabranch/simulation/planner.py`). Here every way is a
whole run in virtual time, with all replicas and the strategy `allreduce`: what `anabranch simulate --timing-only
--split N
--workers W --strategy allreduce` does. Times are of an update in the second epoch.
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
from anabranch.simulation.planner import Job, Way, candidates, choose
from anabranch.simulation.replica import outline
from anabranch.simulation.stage import ClusterBackend, make_stage
from anabranch.simulation.timing import TimingTrainer
from anabranch.training.callbacks.progress import Display
from anabranch.training.config.parallel import ParallelOptions
from anabranch.training.config.schema import Config, ModelOptions, TrainingOptions
from anabranch.training.resolve import resolve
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
    "chosen_ms": ("ms an update", ".3g"),
    "best": ("the best of all", ""),
    "best_ms": ("ms an update", ".3g"),
    "whole_ms": ("one process a replica, ms", ".3g"),
    "worst_ms": ("the worst, ms", ".3g"),
    "ratio": ("chosen / best", ".2f"),
    "choosing": ("seconds to choose", ".1f"),
}


def main() -> int:
    """Run the benchmark; return the exit code."""
    options = _options()
    rows = []
    for network in options.networks.split(","):
        for cluster in options.clusters.split(","):
            rows.append(row(network, cluster, options))
            print(f"{network} on {cluster}: {rows[-1]['ratio']:.2f}", file=sys.stderr, flush=True)
    text = f"{report.machine_line(report.machine())}\n\n{report.table(rows, COLUMNS)}"
    report.write(options.out, "split_auto", {"machine": report.machine(), "rows": rows}, text)
    return 0


def row(network: str, cluster: str, options: argparse.Namespace) -> dict[str, Any]:
    """The choice beside all ways."""
    outlined, width = outline(ModelOptions(model=network))
    found = load_cluster(cluster)
    per_node = max(options.tasks_per_node, -(-options.processes // found.nodes.count))
    job = Job(outlined, width, options.batch_size, options.processes, found, per_node)
    began = time.perf_counter()
    choice = choose(job)
    took = time.perf_counter() - began
    times = {each.way: update_seconds(network, job, each.way) for each in candidates(job)}
    best = min(times, key=lambda way: times[way])
    chosen, whole = choice.best.way, next(way for way in times if way.sharing.ranks == 1)
    return {
        "network": network,
        "cluster": cluster,
        "chosen": str(chosen),
        "chosen_ms": 1e3 * times[chosen],
        "expected_ms": 1e3 * choice.best.seconds,
        "best": str(best),
        "best_ms": 1e3 * times[best],
        "whole_ms": 1e3 * times[whole],
        "worst_ms": 1e3 * max(times.values()),
        "ratio": times[chosen] / times[best],
        "choosing": took,
        "ways": {str(way): seconds for way, seconds in times.items()},
    }


def update_seconds(network: str, job: Job, way: Way) -> float:
    """Virtual seconds of an update in a whole run."""
    sharing = way.sharing
    config = Config(
        model=ModelOptions(model=network),
        parallel=ParallelOptions(
            strategy="allreduce",
            workers=way.replicas,
            world="simulated",
            split=sharing.ranks,
            cut=sharing.cut,
            microbatches=sharing.microbatches,
        ),
        training=TrainingOptions(epochs=2, batch_size=job.examples(way.replicas)),
    )
    outputs = int(network.rpartition("-")[2])
    run = resolve(config, dataset(job.width, outputs, STEPS * job.batch), 1)
    stage = make_stage(run, job.cluster, job.per_node)
    clock = Clock()
    TimingTrainer(run, backend=ClusterBackend(stage), display=clock).train()
    first, second = clock.ends
    return (second - first) / STEPS


class Clock(Display):
    """Notes at which virtual second each epoch ends."""

    def __init__(self) -> None:
        self.ends: list[float] = []

    def on_epoch(self, epoch: Epoch) -> None:
        """An epoch has ended; its "error" is the time."""
        self.ends.append(epoch.error)


def dataset(width: int, classes: int, count: int) -> Dataset:
    """One example so many times: nobody looks at it."""
    stored, labels = torch.zeros(1, width, dtype=torch.uint8), torch.arange(count) % classes
    examples = Examples(stored, labels, rows=torch.zeros(count, dtype=torch.int64))
    return Dataset("nothing", examples, examples, classes=classes)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--networks", default=",".join(NETWORKS), help="as of `anabranch split`, with commas")
    parser.add_argument("--clusters", default=CLUSTERS, help=f"(default: {CLUSTERS})")
    parser.add_argument("--processes", type=int, default=8, help="(default: 8)")
    parser.add_argument("--batch-size", type=int, default=800, help="examples of an update (default: 800)")
    parser.add_argument("--tasks-per-node", type=int, default=1, help="at least (default: 1)")
    parser.add_argument("--out", type=Path, help="a folder for the figures")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
