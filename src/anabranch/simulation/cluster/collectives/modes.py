"""The three ways in which a simulated cluster may carry out an allreduce, and the price of any operation at all."""

import math
from bisect import bisect_right

from anabranch.comm.costs import Price
from anabranch.errors import unknown_name
from anabranch.simulation.cluster.collectives.allreduce import Algorithm, cheapest
from anabranch.simulation.cluster.collectives.operations import (
    allgather,
    barrier,
    binomial,
    broadcast,
    gather,
    shrink,
    split,
    window,
)
from anabranch.simulation.cluster.collectives.rounds import alone, link_between, seconds, shift
from anabranch.simulation.cluster.description import Allreduce, Cluster, Measured, Network
from anabranch.simulation.cluster.shape import Shape

SMALL = 256 * 1024  # bytes of all ranks together; as in comm/mpi/reduce.py, which cannot be read without MPI


def interpolate(table: Measured, size: float) -> float:
    """Seconds for `size` bytes a rank.

    Between two points the logarithms of seconds and bytes lie on a line. Below the first point its seconds hold, for
    they are latency; beyond the last, bandwidth: the last slope in bytes goes on, or with one point its proportion.
    """
    sizes, times = table.bytes, table.seconds
    if size <= sizes[0]:
        return times[0]
    if size > sizes[-1]:
        return times[-1] + (size - sizes[-1]) * _last_slope(table)
    right = min(bisect_right(sizes, size), len(sizes) - 1)
    low, high = sizes[right - 1], sizes[right]
    if low <= 0 or min(times[right - 1], times[right]) <= 0:  # no logarithm
        return times[right - 1] + (times[right] - times[right - 1]) * (size - low) / (high - low)
    part = math.log(size / low) / math.log(high / low)
    return float(times[right - 1] * (times[right] / times[right - 1]) ** part)


def _last_slope(table: Measured) -> float:
    """Seconds a byte beyond the last point; noise in the measurements must not make more bytes cheaper."""
    sizes, times = table.bytes, table.seconds
    if len(sizes) == 1:
        return times[0] / sizes[0] if sizes[0] else 0.0
    return max(0.0, (times[-1] - times[-2]) / (sizes[-1] - sizes[-2]))


def ordered(network: Network, shape: Shape, size: float) -> Price:
    """As Anabranch's own on MPI, which adds in rank order: see `anabranch.comm.mpi.reduce`."""
    if shape.ranks <= 2:
        return cheapest(network, shape, size)
    if size * shape.ranks < SMALL:
        rows = allgather(network, shape, size)
        adding = (shape.ranks - 1) * size / network.add_bandwidth
        return Price(rows.seconds + adding, rows.sent, f"ordered: {rows.algorithm}")
    return chunked(network, shape, size)


def chunked(network: Network, shape: Shape, size: float) -> Price:
    """Everybody gets its chunk from all by pairwise exchange, adds p - 1 of them, and passes the sum round a ring.

    With t ranks a node, t (p - t) n / p bytes leave each card in the exchange.
    """
    ranks = shape.ranks
    chunk = size / ranks
    swapping = sum(seconds(network, shift(shape, by), chunk) for by in range(1, ranks))
    passing = seconds(network, shift(shape, 1), chunk) + chunk / network.add_bandwidth
    return Price(swapping + (ranks - 1) * passing, 2 * (ranks - 1) * chunk, "ordered: chunks")


def master(network: Network, shape: Shape, size: float) -> Price:
    """Rank 0 gets every vector, one after the other, and adds it; then a binomial tree takes the sum back.

    After De Filippo De Grazia, Stoianov & Zorzi 2012, "Parallelization of deep networks", Table 1, steps (4) to (6).
    """
    ranks, _, most = shape
    add = size / network.add_bandwidth
    spent = (most - 1) * (alone(network.inside, size) + add)
    if ranks > most:
        spent += (ranks - most) * (alone(link_between(network), size) + add)
    back = binomial(network, shape, size)
    return Price(spent + back.seconds, (ranks - 1) * size / ranks + back.sent, "master")


MODES: dict[Allreduce, Algorithm] = {"ordered": ordered, "cheapest": cheapest, "master": master}
OPERATIONS: dict[str, Algorithm] = {
    "allgather": allgather,
    "broadcast": broadcast,
    "barrier": barrier,
    "gather": gather,
    "split": split,
    "window": window,
    "window's close": window,
    "shared": window,
    "shared memory's close": window,
    "shrink": shrink,
}


def price(cluster: Cluster, operation: str, size: float, shape: Shape) -> Price:
    """Of `operation`, a communicator's method, on `size` bytes a rank, in a group of `shape`.

    What was measured goes before what is modelled, except where a master was asked for, which nobody measured.
    A measured time includes the call itself; a modelled one gets `interface_latency` more.

    Raises:
        UsageError: there is no such operation, or no link that it needs.
    """
    network = cluster.network
    if shape.ranks == 1:
        return Price(network.interface_latency)
    modelled = _algorithm(network, operation)(network, shape, size)
    table = _measured(cluster, operation, shape)
    if table is not None:
        return Price(interpolate(table, size), modelled.sent, "measured")
    return modelled._replace(seconds=modelled.seconds + network.interface_latency)


def _algorithm(network: Network, operation: str) -> Algorithm:
    if operation == "allreduce":
        return MODES[network.allreduce]
    if operation not in OPERATIONS:
        raise unknown_name("collective operation", operation, ["allreduce", *OPERATIONS])
    return OPERATIONS[operation]


def _measured(cluster: Cluster, operation: str, shape: Shape) -> Measured | None:
    if shape.nodes > 1 or (operation == "allreduce" and cluster.network.allreduce == "master"):
        return None
    fitting = (table for table in cluster.measured if (table.operation, table.ranks) == (operation, shape.ranks))
    return next(fitting, None)
