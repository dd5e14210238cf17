"""Compare strategies on a communication-bound task: next-byte prediction with a 10M-parameter transformer.

    python benchmarks/strategies/transformer.py --out results    # all strategies, two minutes each on two cores
    python benchmarks/strategies/transformer.py --quick          # half a million weights, half a minute each
    python benchmarks/strategies/transformer.py --strategies allreduce,diloco --mbit 100
    python benchmarks/strategies/transformer.py --quick --tune   # a few learning rates for each strategy

The text is Python's standard library, with one file in ten held out. Each strategy trains with `anabranch.fit` on a
simulated cluster. The computation is real, and the virtual time models four single-core nodes connected at 1 Gbit/s
(`ethernet-1g`). The time per step is derived from the FLOP that torch counts for the network.

All strategies start from the same weights and process the same amount of text: 256 steps of 4 x 2 windows of 64 bytes.
Two cores can compute that in two minutes. Short windows and small minibatches leave enough steps for strategies that
synchronize every 16 steps. This covers only the start of training, so compare the rows with each other.

Results are in bits per byte on held-out text, and `--tune` evaluates on different files than the table does. All
strategies use torch's AdamW with one warm-up epoch and a cosine schedule. Each uses the best learning rate from
`--quick --tune`, scaled by a common factor for the large network. *Seconds to N bits* is the virtual time until the
held-out loss reaches N bits per byte, interpolated linearly between epochs.
"""

import argparse
import math
import sys
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import mean
from time import perf_counter
from typing import Any

import torch
from torch import Tensor

import anabranch
from anabranch.comm.base import VirtualTime, get_virtual_time
from anabranch.experiments.papers.douillard.trials import Windows, cross_entropy, load_stdlib_corpus, make_even_windows
from anabranch.models.transformer import Decoder
from anabranch.simulation.cluster import Cluster, Link, load_cluster
from anabranch.strategies import Hosting
from anabranch.strategies.registry.catalogue import find, strategy
from anabranch.utils.cores import count_usable_cores

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness import report

CLUSTER, PAYLOAD = "ethernet-1g", 0.936  # PAYLOAD is the fraction of the link speed left after TCP overhead.
TUNED = (0.5, 1.0, 2.0)  # learning rate factors that --tune tries


@dataclass(frozen=True)
class Candidate:
    """Strategy to benchmark.

    Attributes:
        name: Label in the tables.
        strategy: Name in the strategy catalog.
        options: Strategy options, by flag name.
        rate: Learning rate for --quick.
    """

    name: str
    strategy: str
    options: Mapping[str, Any]
    rate: float


EVERY = {"every": 16}
CANDIDATES = (
    Candidate("allreduce", "allreduce", {}, 1.2e-3),
    Candidate("allreduce overlap", "allreduce", {"overlap": True}, 1.2e-3),
    Candidate("allreduce bf16", "allreduce", {"compress": "bf16"}, 1.2e-3),
    Candidate("allreduce int8", "allreduce", {"compress": "int8"}, 1.2e-3),
    Candidate("allreduce top 1%", "allreduce", {"compress": "topk:0.01"}, 1.2e-3),
    Candidate("averaging", "averaging", EVERY, 1.2e-3),
    Candidate("averaging int8", "averaging", EVERY | {"compress": "int8"}, 1.2e-3),
    Candidate("post-local", "post-local", EVERY, 1.2e-3),
    Candidate("diloco", "diloco", EVERY, 1.2e-3),
    Candidate("streaming-diloco", "streaming-diloco", EVERY, 1.2e-3),
    Candidate("allreduce powersgd", "allreduce", {"compress": "powersgd:2"}, 1.2e-3),
    Candidate("bmuf", "bmuf", EVERY, 1.2e-3),
    Candidate("downpour", "downpour", {"hosting": Hosting("ranks", 1)}, 1.2e-3),
)
"""Strategies to compare. Entries with options that their strategy does not support are skipped."""


@dataclass(frozen=True)
class Size:
    """Size of the network and of the training run.

    Attributes:
        width: Width of the residual stream.
        layers: Number of attention layers.
        heads: Attention heads per layer.
        rate: Factor on all learning rates.
        length: Bytes per window.
        batch: Windows per minibatch and worker.
        steps: Steps per worker and epoch.
        epochs: Number of epochs. The network is evaluated after each one.
        test_windows: Number of held-out windows.
    """

    width: int = 384
    layers: int = 6
    heads: int = 6
    rate: float = 1 / 3
    length: int = 64
    batch: int = 2
    steps: int = 32
    epochs: int = 8
    test_windows: int = 128


FULL, QUICK = Size(), Size(width=128, layers=2, heads=4, rate=1.0)
COLUMNS: report.Columns = {
    "name": ("strategy", ""),
    "bits": ("bits per byte", ".3f"),
    "virtual_seconds": ("virtual seconds", ",.1f"),
    "sent_mb": ("MB sent per worker", ",.0f"),
}


class History:
    """Virtual time and held-out bits per byte at the end of each epoch of a run."""

    def __init__(self) -> None:
        self.time: VirtualTime | None = None
        self.seconds, self.bits = list[float](), list[float]()

    def epoch_ended(self, epoch: anabranch.Epoch) -> None:
        """Record the virtual time and the bits per byte. Used as the `on_epoch` callback."""
        assert self.time is not None  # The strategy has started.
        self.seconds.append(max(account.clock for account in self.time.accounts()))
        self.bits.append(epoch.metrics["bits"] or math.nan)


@dataclass(frozen=True)
class TimedStrategy:
    """Strategy wrapper that gives `history` access to the cluster's virtual time."""

    inner: anabranch.Strategy
    history: History

    @property
    def rule(self) -> anabranch.Rule:
        """Optimizer settings of the wrapped strategy, which `fit` records."""
        result: anabranch.Rule = self.inner.rule  # type: ignore[attr-defined] # every candidate has one
        return result

    @property
    def hosting(self) -> Hosting | None:
        """Parameter placement of the wrapped strategy, from which `fit` allocates server ranks."""
        return getattr(self.inner, "hosting", None)

    def run(self, task: anabranch.Task, comm: anabranch.Communicator) -> Iterator[anabranch.Step]:
        """Store the virtual time in `history` and run the wrapped strategy."""
        self.history.time = get_virtual_time(comm)
        return self.inner.run(task, comm)


def main() -> int:
    options = _options()
    size, machine = options.size, report.machine()
    weights = sum(parameter.numel() for parameter in build_network(size).parameters())
    print(f"{weights:,} weights, {options.workers} workers, {options.mbit} Mbit/s", flush=True)
    columns, rows = COLUMNS, []
    if options.tune:
        columns = {"name": COLUMNS["name"]} | {f"{rate}": (f"rate x {rate:g}", ".3f") for rate in TUNED}
    for candidate in options.strategies:
        rows.append(tune_learning_rate(candidate, options) if options.tune else build_row(candidate, options))
        print(report.table(rows[-1:], columns).splitlines()[-1], flush=True)
    if not options.tune:
        target = options.target or find_common_target(rows)
        columns |= {"to_target": (f"seconds to {target:.2f} bits", ",.1f")}
        rows = [row | {"to_target": seconds_to(target, row)} for row in rows]
    settings = {"weights": weights, "workers": options.workers, "mbit": options.mbit, "size": asdict(size)}
    text = f"{report.table(rows, columns)}\n\n{report.format_machine(machine)}"
    name = "transformer-rates" if options.tune else "transformer"
    report.write(options.out, name, {"machine": machine, "settings": settings, "rows": rows}, text)
    return 0


def build_row(candidate: Candidate, options: argparse.Namespace) -> dict[str, Any]:
    """Train with one strategy and return its loss, virtual time and traffic as a table row."""
    began = perf_counter()
    history = train(candidate, candidate.rate, "test", options)
    assert history.time is not None
    workers = history.time.accounts()[-options.workers :]  # Servers come first.
    return {
        "name": candidate.name,
        "rate": candidate.rate * options.size.rate,
        "bits": history.bits[-1],
        "virtual_seconds": history.seconds[-1],
        "sent_mb": mean(account.sent for account in workers) / 1e6,
        "epochs": [
            {"virtual_seconds": at, "bits": bits} for at, bits in zip(history.seconds, history.bits, strict=True)
        ],
        "seconds_of_this_machine": round(perf_counter() - began, 1),
    }


def tune_learning_rate(candidate: Candidate, options: argparse.Namespace) -> dict[str, Any]:
    """Return the final bits per byte for each learning rate factor in `TUNED`."""
    result = {
        f"{factor}": train(candidate, factor * candidate.rate, "validation", options).bits[-1] for factor in TUNED
    }
    return {"name": candidate.name, "rate": candidate.rate * options.size.rate} | result


def train(candidate: Candidate, rate: float, part: str, options: argparse.Namespace) -> History:
    """Train with one strategy, evaluate on the text split `part`, and return the history."""
    size: Size = options.size
    rule = anabranch.Rule("adamw", rate * size.rate, schedule="cosine", epochs=size.epochs, warm_up=1)
    history = History()
    anabranch.fit(
        build_network(size),
        Windows(load_stdlib_corpus("train"), options.workers * size.batch * size.steps, size.length),
        test=make_even_windows(load_stdlib_corpus(part), size.test_windows, size.length),
        loss=cross_entropy,
        strategy=TimedStrategy(strategy(candidate.strategy, rule, candidate.options), history),
        workers=options.workers,
        cluster=options.cluster,
        epochs=size.epochs,
        batch_size=size.batch,
        threads=options.threads,
        metrics={"bits": bits_per_byte},
        test_each_epoch=True,
        on_epoch=history.epoch_ended,
        progress=False,
    )
    return history


def build_network(size: Size) -> Decoder:
    """Build the network with fixed initial weights."""
    torch.manual_seed(0)
    return Decoder(size.width, size.layers, size.heads, size.length)


def bits_per_byte(logits: Tensor, targets: Tensor) -> float:
    """Return the cross-entropy in bits of logits [windows, length, 256] against targets [windows, length]."""
    return float(cross_entropy(logits, targets)) / math.log(2)


def find_common_target(rows: list[dict[str, Any]]) -> float:
    """Return the lowest bits per byte that all strategies reached, rounded up to a tenth."""
    least = [float(min(epoch["bits"] for epoch in row["epochs"])) for row in rows]
    return math.ceil(10 * max(least)) / 10


def seconds_to(target: float, row: Mapping[str, Any]) -> float | None:
    """Return the virtual seconds until a strategy reached `target` bits per byte, or None if it never did."""
    ends: list[tuple[float, float]] = [(0.0, 8.0)]  # Without a model, a byte takes 8 bits.
    ends += [(epoch["virtual_seconds"], epoch["bits"]) for epoch in row["epochs"]]
    for (before, previous_bits), (after, bits) in pairwise(ends):
        if bits <= target:
            return before + (after - before) * (previous_bits - target) / (previous_bits - bits)
    return None


def build_cluster(mbit: int) -> Cluster:
    """Return a cluster of single-core nodes connected at `mbit` Mbit/s."""
    base = load_cluster(CLUSTER)
    assert base.network.between is not None
    between = Link(base.network.between.latency, PAYLOAD * mbit * 1e6 / 8)
    nodes = replace(base.nodes, cores=1, processes=(), slowdown=())
    return replace(base, nodes=nodes, network=replace(base.network, between=between))


def _options() -> argparse.Namespace:
    available = {
        candidate.name: candidate
        for candidate in CANDIDATES
        if set(candidate.options) <= set(find(candidate.strategy).takes)
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--strategies", default=",".join(available), help="Any of: " + ", ".join(available).replace("%", "%%")
    )
    parser.add_argument("--quick", action="store_true", help="Use a smaller network.")
    parser.add_argument(
        "--tune", action="store_true", help="Try several learning rates per strategy, on separate text."
    )
    parser.add_argument(
        "--epochs", type=int, default=FULL.epochs, help=f"Epochs of {FULL.steps} steps. Default: %(default)s."
    )
    parser.add_argument("--workers", type=int, default=4, help="Number of workers, one per node. Default: 4.")
    parser.add_argument("--mbit", type=int, default=1000, help="Link speed between nodes in Mbit/s. Default: 1000.")
    parser.add_argument(
        "--target", type=float, help="Target bits per byte. Default: the lowest that all strategies reach."
    )
    parser.add_argument(
        "--threads", type=int, default=count_usable_cores(), help="Threads on this machine. Default: one per core."
    )
    parser.add_argument("--out", type=Path, help="Directory for transformer.json and .md. Default: no files.")
    options = parser.parse_args()
    requested = [name.strip() for name in options.strategies.split(",")]
    if unknown := [name for name in requested if name not in available]:
        parser.error(f"Unknown --strategies value {unknown[0]!r}. Choose from {', '.join(available)}.")
    if min(options.workers, options.mbit, options.threads) < 1 or options.epochs < 2:
        parser.error("--workers, --mbit and --threads must be positive, and --epochs at least 2 (one is the warm-up).")
    options.strategies = [available[name] for name in requested]
    options.size = replace(QUICK if options.quick else FULL, epochs=options.epochs)
    options.cluster = build_cluster(options.mbit)
    return options


if __name__ == "__main__":
    sys.exit(main())
