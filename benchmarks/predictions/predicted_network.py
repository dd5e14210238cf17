"""Measure how accurately the simulator predicts a transformer's step time on two hosts with a slow link. Requires root.

    python benchmarks/predictions/predicted_network.py --out results

The hosts are network namespaces (see `harness/rig.py`). In each round, each strategy trains for a warm-up epoch and a
timed one. Its time is the median over the rounds. Nothing from these runs enters a prediction.

The link has its nominal rate, less the headers of Ethernet, IP and TCP. There are two predictions:

- "calibrated" uses the compute speeds of `anabranch calibrate`, which times dense networks but no transformer.
- "one step" scales those speeds to the step time of this transformer in one process.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch

import anabranch
from anabranch.experiments.papers.douillard.trials import cross_entropy
from anabranch.models.transformer import BYTES, Decoder
from anabranch.simulation.cluster import Cluster, load_cluster
from anabranch.utils.launch_info import get_launcher_rank

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report
from harness.launchers import TwoHosts
from harness.rig import Rig, add_rig_option, check_rig

WIDTH, LAYERS, HEADS, LENGTH = 192, 2, 4, 64  # 1.0 million parameters
BATCH, STEPS = 8, 4  # sequences per worker and step, and steps per epoch
STRATEGIES: dict[str, dict[str, Any]] = {
    "allreduce": {"strategy": "allreduce"},
    "diloco": {"strategy": "diloco", "every": STEPS},
    "powersgd": {"strategy": "allreduce", "compress": "powersgd:2"},
}
COLUMNS = {
    "mbit": ("Mbit/s", ""),
    "strategy": ("strategy", ""),
    "measured": ("measured, ms per step", ".1f"),
    "calibrated": ("calibrated, ms", ".1f"),
    "calibrated_error": ("error", "+.1%"),
    "one step": ("one step, ms", ".1f"),
    "one step_error": ("error", "+.1%"),
}


def main() -> int:
    options = _options()
    if options.times is not None:
        # The strategies take turns, because the speed of a shared machine drifts by a third within seconds.
        rounds = [
            {name: time_step(1, 2, backend="mpi", **each) for name, each in STRATEGIES.items()}
            for _ in range(options.rounds)
        ]
        times = {name: statistics.median(each[name] for each in rounds) for name in STRATEGIES}
        if get_launcher_rank() == 0:
            options.times.write_text(json.dumps(times), encoding="utf-8")
        return 0
    check_rig(options.rig)
    rows = []
    with tempfile.TemporaryDirectory(prefix="predicted-") as scratch:
        calibrated = load_cluster(options.cluster or calibrate(Path(scratch) / "cluster.toml"))
        alone, expected = time_step(2 * options.rounds, 1), time_step(1, 1, cluster=calibrated)
        clusters = {"calibrated": calibrated, "one step": scale_compute(calibrated, alone / expected)}
        for mbit in options.mbit:
            for name, seconds in measure(Rig(options.rig, mbit, Path(scratch)), options.rounds).items():
                row: dict[str, Any] = {"mbit": mbit, "strategy": name, "measured": 1e3 * seconds}
                for source, cluster in clusters.items():
                    predicted = time_step(1, 2, cluster=connect(cluster, mbit), tasks_per_node=1, **STRATEGIES[name])
                    row |= {source: 1e3 * predicted, f"{source}_error": predicted / seconds - 1}
                print(report.table([row], COLUMNS).splitlines()[-1], file=sys.stderr, flush=True)
                rows.append(row)
    lines = [f"one process: {1e3 * alone:.1f} ms per step, calibrated {1e3 * expected:.1f} ms"]
    for source in clusters:
        errors = [abs(row[f"{source}_error"]) for row in rows]
        lines.append(f"{source}: median error {statistics.median(errors):.1%}, worst {max(errors):.1%}")
    machine = report.machine()
    text = "\n\n".join([report.format_machine(machine), report.table(rows, COLUMNS), "\n".join(lines)])
    content = {"machine": machine, "rounds": options.rounds, "one_process_seconds": alone, "rows": rows}
    report.write(options.out, "predicted_network", content, text)
    return 0


def time_step(rounds: int, workers: int, **options: Any) -> float:
    """Train with the `fit` arguments `options`, and return the median seconds per step: virtual ones on a cluster."""
    torch.manual_seed(0)
    text = torch.randint(BYTES, (workers * BATCH * STEPS, LENGTH + 1))  # The time does not depend on the values.
    clocks: list[float] = []
    anabranch.fit(
        Decoder(WIDTH, LAYERS, HEADS, LENGTH),
        (text[:, :-1], text[:, 1:]),
        test=(text[:2, :-1], text[:2, 1:]),
        loss=cross_entropy,
        workers=workers,
        epochs=1 + rounds,
        batch_size=BATCH,
        optimizer="adamw",
        learning_rate=1e-3,
        scale="none",
        threads=1,
        on_epoch=lambda epoch: clocks.append(epoch.virtual_clock or epoch.seconds),
        progress=False,
        **options,
    )
    # Only rank 0 sees the epochs.
    return statistics.median(end - start for start, end in pairwise(clocks)) / STEPS if clocks else 0.0


def measure(rig: Rig, rounds: int) -> dict[str, float]:
    """Return the seconds per step of each strategy on the hosts of `rig`."""
    path, hosts = rig.private / "times.json", TwoHosts(rig)
    program = [str(Path(__file__).resolve()), "--rig", str(rig.scripts), "--rounds", str(rounds), "--times", str(path)]
    with rig.up():
        (command,) = hosts.with_mpirun(program)
        subprocess.run(command, env=hosts.environment, stdin=subprocess.DEVNULL, check=True)
    times: dict[str, float] = json.loads(path.read_text(encoding="utf-8"))
    return times


def calibrate(path: Path) -> str:
    """Calibrate this machine, and return the path of the cluster file."""
    command = [sys.executable, "-m", "anabranch", "calibrate", "--quick", "--out", str(path)]
    subprocess.run(command, stdout=sys.stderr, check=True)
    return str(path)


def connect(cluster: Cluster, mbit: int) -> Cluster:
    """Return two nodes of `cluster` with the link of `ethernet-1g`, scaled to `mbit` Mbit/s."""
    gigabit = load_cluster("ethernet-1g").network.between
    assert gigabit is not None
    link = replace(gigabit, bandwidth=gigabit.bandwidth * mbit / 1000)
    return replace(cluster, nodes=replace(cluster.nodes, count=2), network=replace(cluster.network, between=link))


def scale_compute(cluster: Cluster, factor: float) -> Cluster:
    """Return `cluster` with cores that need `factor` times as long."""
    speeds = [
        replace(
            speed,
            flop_per_second=speed.flop_per_second / factor,
            activities_per_second=speed.activities_per_second / factor,
            parameters_per_second=speed.parameters_per_second / factor,
            updates_per_second=speed.updates_per_second / factor,
            extra_updates_per_second=speed.extra_updates_per_second and speed.extra_updates_per_second / factor,
            step_seconds=speed.step_seconds * factor,
            update_seconds=speed.update_seconds * factor,
        )
        for speed in cluster.compute
    ]
    return replace(cluster, compute=tuple(speeds))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser, is_always_used=True)
    parser.add_argument("--cluster", help="File written by anabranch calibrate. Default: run it with --quick.")
    parser.add_argument("--mbit", nargs="+", type=int, default=[100, 1000], help="Link speeds. Default: 100 1000.")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--out", type=Path, help="Directory for the results.")
    parser.add_argument("--times", type=Path, help="Internal: train as a rank, and write the step times to this file.")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
