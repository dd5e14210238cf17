"""Strategies where communication counts: a transformer of ten million weights learns to predict a text's next byte.

    python benchmarks/transformer.py --out results            # all strategies, two minutes each on two cores
    python benchmarks/transformer.py --quick                  # half a million weights, half a minute each
    python benchmarks/transformer.py --strategies allreduce,diloco --mbit 100
    python benchmarks/transformer.py --quick --tune           # a few learning rates for each strategy

The text is Python's own standard library, one file of ten held out. Each strategy trains by `anabranch.fit` on the
simulated cluster: the mathematics are real, and the time is what four nodes of one core each would take, with 1 Gbit/s
between them (`ethernet-1g`; what a step takes a core follows from the FLOP that torch counts in this network).

All begin at the same weights and see the same numbers of windows: 256 steps of 4 x 2 windows of 64 bytes. That is what
two cores can do in two minutes with ten million weights; windows are short and minibatches small so that there are
enough steps for strategies that meet every 16 of them. It is the beginning of a training: compare the rows.

Figures are told on held-out text, in bits a byte; `--tune` looks at other files than the table. All strategies have
torch's adamw with a warm-up of an epoch and a cosine. Each has the learning rate that did best among those of `--tune`
in the quick form; the large network takes a part of it, the same for all. *To N bits* are virtual seconds until the
held-out text takes N bits a byte, on a line between the ends of epochs.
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
from anabranch.comm.base import VirtualTime, virtual_time
from anabranch.experiments.papers.douillard.trials import Decoder, Windows, cross_entropy, sources, spread
from anabranch.simulation.cluster import Cluster, Link, load_cluster
from anabranch.strategies import Hosting
from anabranch.strategies.catalogue import find, strategy
from anabranch.utils.cores import cores
from harness import report

CLUSTER, PAYLOAD = "ethernet-1g", 0.936  # of a wire's bits those that are not TCP's, as that cluster has it
TUNED = (0.5, 1.0, 2.0)  # times the rate that a strategy has


@dataclass(frozen=True)
class Contestant:
    """A strategy.

    Attributes:
        name: in the tables.
        strategy: in the catalogue.
        options: its own, by the names of their flags.
        rate: the learning rate of the quick form.
    """

    name: str
    strategy: str
    options: Mapping[str, Any]
    rate: float


EVERY = {"every": 16}
CONTESTANTS = (
    Contestant("allreduce", "allreduce", {}, 1.2e-3),
    Contestant("allreduce overlap", "allreduce", {"overlap": True}, 1.2e-3),
    Contestant("allreduce bf16", "allreduce", {"compress": "bf16"}, 1.2e-3),
    Contestant("allreduce int8", "allreduce", {"compress": "int8"}, 1.2e-3),
    Contestant("allreduce top 1 %", "allreduce", {"compress": "topk:0.01"}, 1.2e-3),
    Contestant("averaging", "averaging", EVERY, 1.2e-3),
    Contestant("averaging int8", "averaging", EVERY | {"compress": "int8"}, 1.2e-3),
    Contestant("post-local", "post-local", EVERY, 1.2e-3),
    Contestant("diloco", "diloco", EVERY, 1.2e-3),
    Contestant("streaming-diloco", "streaming-diloco", EVERY, 1.2e-3),
    Contestant("allreduce powersgd", "allreduce", {"compress": "powersgd:2"}, 1.2e-3),
    Contestant("bmuf", "bmuf", EVERY, 1.2e-3),
    Contestant("downpour", "downpour", {"hosting": Hosting("ranks", 1)}, 1.2e-3),
)
"""Those with options that their strategy does not have are left out."""


@dataclass(frozen=True)
class Size:
    """What is trained, and how much of it.

    Attributes:
        width: of the network's stream.
        layers: of attention.
        heads: of each.
        rate: by which learning rates are multiplied.
        length: bytes of a window.
        batch: windows of a worker's minibatch.
        steps: of each worker in an epoch.
        epochs: after each of which the network is judged.
        judged: windows of the held-out text.
    """

    width: int = 384
    layers: int = 6
    heads: int = 6
    rate: float = 1 / 3
    length: int = 64
    batch: int = 2
    steps: int = 32
    epochs: int = 8
    judged: int = 128


FULL, QUICK = Size(), Size(width=128, layers=2, heads=4, rate=1.0)
COLUMNS: report.Columns = {
    "name": ("strategy", ""),
    "bits": ("bits a byte", ".3f"),
    "virtual_seconds": ("virtual seconds", ",.1f"),
    "sent_mb": ("sent by a worker, MB", ",.0f"),
}


class Books:
    """What is known of a run at the end of each epoch: the virtual time, and the bits a byte of held-out text."""

    def __init__(self) -> None:
        self.time: VirtualTime | None = None
        self.seconds, self.bits = list[float](), list[float]()

    def epoch_ended(self, epoch: anabranch.Epoch) -> None:
        """Note both; for `on_epoch`."""
        assert self.time is not None  # the strategy has begun
        self.seconds.append(max(account.clock for account in self.time.accounts()))
        self.bits.append(epoch.metrics["bits"] or math.nan)


@dataclass(frozen=True)
class Watched:
    """`inner`, whose cluster's time `books` can ask for."""

    inner: anabranch.Strategy
    books: Books

    @property
    def rule(self) -> anabranch.Rule:
        """The update rule, which `fit` notes."""
        found: anabranch.Rule = self.inner.rule  # type: ignore[attr-defined] # all contestants have one
        return found

    @property
    def hosting(self) -> Hosting | None:
        """Where the parameters are, which `fit` provides for."""
        return getattr(self.inner, "hosting", None)

    def run(self, task: anabranch.Task, comm: anabranch.Communicator) -> Iterator[anabranch.Step]:
        """As `inner`."""
        self.books.time = virtual_time(comm)
        return self.inner.run(task, comm)


def main() -> int:
    """Run the benchmark; return the exit code."""
    options = _options()
    size, machine = options.size, report.machine()
    weights = sum(parameter.numel() for parameter in network(size).parameters())
    print(f"{weights:,} weights, {options.workers} workers, {options.mbit} Mbit/s", flush=True)
    columns, rows = COLUMNS, []
    if options.tune:
        columns = {"name": COLUMNS["name"]} | {f"{rate}": (f"rate x {rate:g}", ".3f") for rate in TUNED}
    for one in options.strategies:
        rows.append(tuned(one, options) if options.tune else row(one, options))
        print(report.table(rows[-1:], columns).splitlines()[-1], flush=True)
    if not options.tune:
        target = options.target or reached_by_all(rows)
        columns |= {"to_target": (f"to {target:.2f} bits", ",.1f")}
        rows = [row | {"to_target": seconds_to(target, row)} for row in rows]
    settings = {"weights": weights, "workers": options.workers, "mbit": options.mbit, "size": asdict(size)}
    text = f"{report.table(rows, columns)}\n\n{report.machine_line(machine)}"
    name = "transformer-rates" if options.tune else "transformer"
    report.write(options.out, name, {"machine": machine, "settings": settings, "rows": rows}, text)
    return 0


def row(one: Contestant, options: argparse.Namespace) -> dict[str, Any]:
    """What a strategy has reached, and what it took."""
    began = perf_counter()
    books = trained(one, one.rate, "judging", options)
    assert books.time is not None
    workers = books.time.accounts()[-options.workers :]  # servers come first
    return {
        "name": one.name,
        "rate": one.rate * options.size.rate,
        "bits": books.bits[-1],
        "virtual_seconds": books.seconds[-1],
        "sent_mb": mean(account.sent for account in workers) / 1e6,
        "epochs": [{"virtual_seconds": at, "bits": bits} for at, bits in zip(books.seconds, books.bits, strict=True)],
        "seconds_of_this_machine": round(perf_counter() - began, 1),
    }


def tuned(one: Contestant, options: argparse.Namespace) -> dict[str, Any]:
    """Bits a byte with several learning rates."""
    found = {f"{factor}": trained(one, factor * one.rate, "tuning", options).bits[-1] for factor in TUNED}
    return {"name": one.name, "rate": one.rate * options.size.rate} | found


def trained(one: Contestant, rate: float, part: str, options: argparse.Namespace) -> Books:
    """The books of a run, judged on that part of the text."""
    size: Size = options.size
    rule = anabranch.Rule("adamw", rate * size.rate, schedule="cosine", epochs=size.epochs, warm_up=1)
    books = Books()
    anabranch.fit(
        network(size),
        Windows(sources("learnt"), options.workers * size.batch * size.steps, size.length),
        test=spread(sources(part), size.judged, size.length),
        loss=cross_entropy,
        strategy=Watched(strategy(one.strategy, rule, one.options), books),
        workers=options.workers,
        cluster=options.cluster,
        epochs=size.epochs,
        batch_size=size.batch,
        threads=options.threads,
        metrics={"bits": bits_a_byte},
        test_each_epoch=True,
        on_epoch=books.epoch_ended,
        progress=False,
    )
    return books


def network(size: Size) -> Decoder:
    """The same one each time."""
    torch.manual_seed(0)
    return Decoder(size.width, size.layers, size.heads, size.length)


def bits_a_byte(logits: Tensor, following: Tensor) -> float:
    """The cross-entropy of [windows, length, 256] with the bytes [windows, length] that came."""
    return float(cross_entropy(logits, following)) / math.log(2)


def reached_by_all(rows: list[dict[str, Any]]) -> float:
    """Bits a byte, rounded up to a tenth, at which every strategy has been."""
    least = [float(min(epoch["bits"] for epoch in row["epochs"])) for row in rows]
    return math.ceil(10 * max(least)) / 10


def seconds_to(target: float, row: Mapping[str, Any]) -> float | None:
    """Virtual seconds until a strategy has been at `target` bits a byte; None of one that has not."""
    ends: list[tuple[float, float]] = [(0.0, 8.0)]  # a byte without a model takes 8 bits
    ends += [(epoch["virtual_seconds"], epoch["bits"]) for epoch in row["epochs"]]
    for (before, more), (after, bits) in pairwise(ends):
        if bits <= target:
            return before + (after - before) * (more - target) / (more - bits)
    return None


def cluster_of(mbit: int) -> Cluster:
    """Nodes with a worker on each, and so much between them."""
    shipped = load_cluster(CLUSTER)
    assert shipped.network.between is not None
    between = Link(shipped.network.between.latency, PAYLOAD * mbit * 1e6 / 8)
    nodes = replace(shipped.nodes, cores=1, processes=(), slowdown=())
    return replace(shipped, nodes=nodes, network=replace(shipped.network, between=between))


def _options() -> argparse.Namespace:
    there = {one.name: one for one in CONTESTANTS if set(one.options) <= set(find(one.strategy).takes)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--strategies", default=",".join(there), help="which of: " + ", ".join(there).replace("%", "%%")
    )
    parser.add_argument("--quick", action="store_true", help="a narrower network")
    parser.add_argument("--tune", action="store_true", help="try several learning rates for each, on other text")
    parser.add_argument("--epochs", type=int, default=FULL.epochs, help=f"of {FULL.steps} steps (default: %(default)s)")
    parser.add_argument("--workers", type=int, default=4, help="each on a node of its own (default: 4)")
    parser.add_argument("--mbit", type=int, default=1000, help="per second, between nodes (default: 1000)")
    parser.add_argument("--target", type=float, help="bits a byte to be timed to (default: what all reach)")
    parser.add_argument("--threads", type=int, default=cores(), help="of this machine (default: its cores)")
    parser.add_argument("--out", type=Path, help="folder for transformer.json and .md; nothing is kept unless given")
    options = parser.parse_args()
    asked = [name.strip() for name in options.strategies.split(",")]
    if unknown := [name for name in asked if name not in there]:
        parser.error(f"--strategies has no {unknown[0]!r}: give some of {', '.join(there)}")
    if min(options.workers, options.mbit, options.threads) < 1 or options.epochs < 2:
        parser.error("there must be a worker, a rate, a thread, and two epochs or more, of which one is the warm-up")
    options.strategies = [there[name] for name in asked]
    options.size = replace(QUICK if options.quick else FULL, epochs=options.epochs)
    options.cluster = cluster_of(options.mbit)
    return options


if __name__ == "__main__":
    sys.exit(main())
