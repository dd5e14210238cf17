"""The cluster description that a calibration produces, and its summary in words."""

import platform
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Any

from anabranch import __version__
from anabranch.simulation.calibration.fit import FittedSpeed
from anabranch.simulation.calibration.measurements import Measurements
from anabranch.simulation.cluster import AugmentationSpeed, Cluster, Link, Network, Nodes, augmentation_seconds
from anabranch.simulation.cluster.collectives import interpolate
from anabranch.simulation.cluster.toml import from_tables
from anabranch.utils.formatting import quoted
from anabranch.utils.toml import dump_dataclass


@dataclass(frozen=True)
class Computing:
    """What one process has found out by itself.

    Attributes:
        fit: of its training steps.
        add_bandwidth: bytes a second that it adds.
        cores: of its machine, that it may use.
        augmentation: how fast it changes pictures.
    """

    fit: FittedSpeed
    add_bandwidth: float
    cores: int
    augmentation: AugmentationSpeed


def cluster(name: str, about: str, computing: Computing, found: Sequence[Measurements], like: Cluster) -> Cluster:
    """The cluster that was measured; what was not (all links, where there was no MPI) is as `like` has it."""
    found = sorted(found, key=lambda each: each.ranks)
    slowdowns = {1: 1.0} | {each.most: max(1.0, each.slowdown) for each in found if each.most > 1}
    call = min([each.interface_latency for each in found] or [like.network.interface_latency])
    network = Network(
        inside=next((_beside(call, each.inside) for each in found if each.inside), like.network.inside),
        between=next((_beside(call, each.between) for each in found if each.between), None),
        add_bandwidth=computing.add_bandwidth,
        interface_latency=call,
    )
    nodes = Nodes(
        max([1, *(each.nodes for each in found)]),
        max([computing.cores, *(each.cores for each in found)]),
        tuple(sorted(slowdowns)),
        tuple(slowdowns[count] for count in sorted(slowdowns)),
    )
    measured = tuple(table for each in found for table in each.measured)
    speeds, augmentation = computing.fit.speeds, computing.augmentation
    whole = Cluster(name, nodes, network, speeds, about, measured=measured, augmentation=augmentation)
    return from_tables(rounded(dump_dataclass(whole)), name)


def _beside(call: float, link: Link) -> Link:
    """The link itself: the messages by which it was measured were calls, too, for which a cluster charges apart."""
    return Link(max(0.0, link.latency - call), link.bandwidth)


def rounded(value: Any) -> Any:
    """Nested tables with what measurements are good for: four digits of each number with a point."""
    if isinstance(value, dict):
        return {name: rounded(each) for name, each in value.items()}
    if isinstance(value, list):
        return [rounded(each) for each in value]
    return float(f"{value:.4g}") if isinstance(value, float) else value


TYPICAL = 1_600_000  # bytes: the gradient of a layer of 784 by 500 units
PICTURES, PIXELS = 60_000, 28 * 28  # of MNIST, and of each of them


def about(fit: FittedSpeed, found: Sequence[Measurements], like: Cluster, day: date) -> str:
    """Where the figures of a cluster file come from."""
    linked = any(each.inside or each.between for each in found)
    links = "" if linked else f" The links were not measured: they are those of the shipped cluster {like.name}."
    return (
        f"Measured by anabranch calibrate {__version__} on {platform.node()}, {day.isoformat()}. {errors(fit)}{links}\n"
    )


def errors(fit: FittedSpeed) -> str:
    """How well the speeds explain the steps that were measured."""
    return (
        f"Its speeds meet the training steps that were measured with a median error of {_percent(fit.median_error)}, "
        f"at worst {_percent(fit.worst_error)}."
    )


def sentences(computing: Computing, found: Sequence[Measurements], like: Cluster, path: Path) -> list[str]:
    """What a person wants to know at the end, in lines for 80 columns."""
    fit = computing.fit
    rates = [
        f"{speed.flop_per_second / 1e9:.0f} GFLOP/s in {speed.precision}"
        for speed in fit.speeds
        if speed.kind == "contrastive"
    ]
    moved, deformed = (
        augmentation_seconds(computing.augmentation, PIXELS, PICTURES, elastic=elastic) for elastic in (False, True)
    )
    lines = [
        f"computing: {', '.join(rates)}",
        f"  error of the fit {_percent(fit.median_error)} (median; worst {_percent(fit.worst_error)})",
        f"augmenting MNIST's pictures: {moved:.2f} s; with an elastic deformation {deformed:.2f} s",
    ]
    for each in sorted(found, key=lambda each: each.ranks):
        lines += _of_ranks(each)
    if not found:
        lines.append(f"no MPI found: the links are guesses, those of the shipped cluster {like.name}")
    return [*lines, f"written to {path}; now:", f"  anabranch simulate --cluster {quoted(path)}"]


def _of_ranks(found: Measurements) -> list[str]:
    parts = [
        f"{place} nodes: latency {link.latency * 1e6:.1f} µs, {link.bandwidth / 1e9:.1f} GB/s"
        for place, link in (("inside", found.inside), ("between", found.between))
        if link
    ]
    parts += [
        f"allreduce of {TYPICAL / 1e6:g} MB {interpolate(table, TYPICAL) * 1e3:.2f} ms"
        for table in found.measured
        if table.operation == "allreduce"
    ]
    if found.most > 1:
        parts.append(f"computing together {found.slowdown:.2f} times slower")
    first, *others = parts or ["nothing to measure"]
    return [f"{found.ranks} ranks: {first}", *(f"  {part}" for part in others)]


def _percent(fraction: float) -> str:
    return f"{100 * fraction:.1f} %"
