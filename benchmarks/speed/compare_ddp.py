"""Compare the training speed of two single-threaded ranks with DistributedDataParallel and with ideal scaling.

    python benchmarks/speed/compare_ddp.py                     # two ranks on this machine, four minutes
    python benchmarks/speed/compare_ddp.py --rig --mbit 1000   # one rank on each of two hosts, as root

All candidates train the same network on the same MNIST examples, using SGD with momentum and minibatches of 100 per
rank:

- The `allreduce` strategy on MPI and on torch.distributed's Gloo. With two hosts, also with the strategy's options for
  slow networks.
- DistributedDataParallel on Gloo, and on Anabranch's MPI backend.
- Two independent processes that run `anabranch.fit` without communication. This is the upper limit: the speed of two
  ranks if communication were free.

All candidates start before the first round, wait without using the CPU, and take turns, so that background load affects
them equally. Each turn trains a new network, timed from the end of the first epoch to the end of the last. Rates are
medians over the rounds, and ratios are medians of the per-round ratios. The loss is taken from the second epoch, when
all candidates have seen the same number of examples, to show that none is faster because it learns less. Each
independent process sees half of the examples.

With --rig, the hosts are network namespaces (see `harness/rig.py`).
"""

import argparse
import json
import statistics
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from anabranch.strategies.registry.catalogue import find

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report
from harness.candidate import ROOT, pick_cores, pinned_to
from harness.group import GroupSpec, ProcessGroup, start_groups
from harness.launchers import Launcher, open_launcher
from harness.networks import BATCH, NETWORKS
from harness.rig import add_rig_option

DDP, ALONE = "DDP, Gloo", "no communication"
SLOW_NETWORK_VARIANTS: tuple[tuple[str, Mapping[str, Any]], ...] = (
    ("no overlap", {"overlap": False}),
    ("bf16", {"compress": "bf16"}),
    ("int8", {"compress": "int8"}),
    ("top 1%", {"compress": "topk:0.01"}),
    ("sufficient factors", {"push": "auto"}),
)
"""Options of `allreduce` for slow networks, by table label. Options that the strategy lacks are skipped."""

COLUMNS: report.Columns = {
    "network": ("network", ""),
    "name": ("candidate", ""),
    "samples_per_second": ("samples/s", ",.0f"),
    "of_ddp": (f"relative to {DDP}", ".2f"),
    "of_alone": ("relative to no communication", ".2f"),
    "loss": ("loss", ".3f"),
}


def main() -> int:
    options = _options()
    rows: list[dict[str, Any]] = []
    with open_launcher(options.rig, options.mbit) as launcher, pinned_to(pick_cores(2)):
        specs = list(iter_candidates(launcher, SLOW_NETWORK_VARIANTS if options.rig else ()))
        with start_groups(specs) as started:
            for network in options.networks:
                rows += measure_network(network, started, options)
    machine = report.machine()
    parts = [report.table(rows, COLUMNS), report.notes(rows), report.format_machine(machine)]
    settings = {"hosts": 2, "mbit": options.mbit} if options.rig else {"hosts": 1}
    settings |= {"batch_size": BATCH, "rounds": options.rounds, "seconds": options.seconds}
    report.write(
        options.out,
        "compare_ddp",
        {"machine": machine, "settings": settings, "rows": rows},
        "\n\n".join(filter(None, parts)),
    )
    return int(any(row["failure"] for row in rows))


def measure_network(network: str, started: Sequence[ProcessGroup], options: argparse.Namespace) -> list[dict[str, Any]]:
    """Run all rounds with one network and return one row per candidate."""
    for group in started:
        group.warm_up(network, options.examples or NETWORKS[network], options.seconds)
    for number in range(1, options.rounds + 1):
        for group in started:
            group.round()
        rates = (f"{group.spec.name} {group.rates[-1]:,.0f}" for group in started if len(group.rates) == number)
        print(f"{network}, round {number} of {options.rounds}, samples/s: {'; '.join(rates)}", flush=True)
    by_name = {group.spec.name: group for group in started}
    return [build_row(network, group, by_name[DDP], by_name[ALONE]) for group in started]


def build_row(network: str, group: ProcessGroup, ddp: ProcessGroup, alone: ProcessGroup) -> dict[str, Any]:
    """Return the table row of one candidate."""
    result: dict[str, Any] = {"network": network, "name": group.spec.name, "version": "", "note": group.spec.note}
    result |= {"failure": group.failure, "rounds": [round(rate, 1) for rate in group.rates]}
    if group.failure:
        return result
    return result | {
        "samples_per_second": round(statistics.median(group.rates), 1),
        "of_ddp": report.median_ratio(group.rates, ddp.rates),
        "of_alone": report.median_ratio(group.rates, alone.rates),
        "loss": round(statistics.median(group.losses), 4),
    }


# Candidates


def iter_candidates(launcher: Launcher, variants: Sequence[tuple[str, Mapping[str, Any]]]) -> Iterator[GroupSpec]:
    """Yield all candidates. The variants in `variants` run on MPI."""
    fit_script, ddp = (str(ROOT / "candidates" / name) for name in ("ranks_fit.py", "ranks_ddp.py"))
    environment = launcher.environment
    yield GroupSpec("allreduce, MPI", launcher.with_mpirun([fit_script, "{}"]), environment)
    supported = find("allreduce").takes
    for name, options in variants:
        if set(options) <= set(supported):
            yield GroupSpec(
                f"allreduce, MPI, {name}", launcher.with_mpirun([fit_script, json.dumps(options)]), environment
            )
    yield GroupSpec("allreduce, Gloo", launcher.with_torchrun([fit_script, "{}"]), environment)
    yield GroupSpec(DDP, launcher.with_torchrun([ddp, "gloo"]), environment)
    if variants:
        yield GroupSpec(f"{DDP}, bfloat16 hook", launcher.with_torchrun([ddp, "gloo+bf16"]), environment)
    yield GroupSpec("DDP, Anabranch MPI backend", launcher.with_mpirun([ddp, "anabranch"]), environment)
    yield GroupSpec(ALONE, launcher.alone([fit_script, "alone"]), environment)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--networks", default=",".join(NETWORKS), help="Any of: " + ", ".join(NETWORKS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="Minimum timed seconds per turn. Default: 2.")
    parser.add_argument(
        "--examples", type=int, help="Examples per epoch over both ranks. Default: depends on the network."
    )
    add_rig_option(parser)
    parser.add_argument("--mbit", type=int, default=1000, help="Link speed of each host in Mbit/s. Default: 1000.")
    parser.add_argument("--out", type=Path, help="Directory for compare_ddp.json and .md. Default: no files.")
    options = parser.parse_args()
    options.networks = options.networks.split(",")
    if unknown := sorted(set(options.networks) - set(NETWORKS)):
        parser.error(f"Unknown --networks value {', '.join(unknown)}. Choose from {', '.join(NETWORKS)}.")
    if min(options.rounds, options.mbit) < 1 or options.seconds <= 0:
        parser.error("--rounds, --mbit and --seconds must be positive.")
    if options.examples is not None and not 2 * BATCH <= options.examples <= 60_000:
        parser.error(f"--examples must be between {2 * BATCH} (one minibatch per rank) and 60,000 (all of MNIST).")
    return options


if __name__ == "__main__":
    sys.exit(main())
