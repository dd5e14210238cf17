"""Cost models of the collective algorithms in MPI libraries.

An algorithm is a sequence of rounds. In a round, every rank sends at most one message and receives at most one, all of
the same size, at a cost of latency + size / bandwidth (Hockney 1994). The slowest message ends the round. NICs are full
duplex, and k messages that leave a node together each get 1/k of its bandwidth (the gap of LogGP, Alexandrov et al.
1995). The ranks of a group fill one node after another, and a root is the first rank of its node. Memory contention
within a node is not modeled.

In the formulas, p is the number of ranks (at least two) and n is the number of bytes per rank. Adding n bytes takes
n / add_bandwidth seconds.

The algorithms follow Thakur, Rabenseifner & Gropp 2005, "Optimization of collective communication operations in MPICH",
and Chan et al. 2007, "Collective communication: theory, practice, and experience". As in MPICH, an allreduce by
recursive doubling or halving takes two more rounds if p is not a power of two.
"""

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from anabranch.comm.costs import CollectiveCost
from anabranch.errors import UsageError, unknown_name
from anabranch.simulation.cluster.description import Allreduce, Cluster, Link, Measured, Network

_MAX_CACHED_SHAPES = 1024  # Bounds the cache for programs that create a new group in every step.


class Shape(NamedTuple):
    """The layout of a group of ranks on nodes: its rank count, node count and maximum ranks per node.

    Attributes:
        ranks: Number of ranks in the group.
        nodes: Number of nodes with at least one of these ranks.
        max_per_node: Largest number of these ranks on one node.
    """

    ranks: int
    nodes: int
    max_per_node: int


def get_group_shape(ranks: Sequence[int], node: Callable[[int], int]) -> Shape:
    """Return how the given global `ranks` are spread over nodes. `node` maps a rank to its node."""
    counts = Counter(map(node, ranks))
    return Shape(len(ranks), len(counts), max(counts.values()))


class ShapeCache:
    """A cache of how groups of ranks are spread over nodes.

    The key is the identity of each group's tuple of ranks, which avoids hashing large tuples.
    """

    def __init__(self, node: Callable[[int], int]) -> None:
        self._node = node
        self._known: dict[int, tuple[Sequence[int], Shape]] = {}

    def find(self, ranks: Sequence[int]) -> Shape:
        """Return how `ranks` are spread over nodes, from the cache if possible.

        Only tuples are cached, because a list may change.
        """
        if (cached := self._known.get(id(ranks))) is not None:
            return cached[1]
        shape = get_group_shape(ranks, self._node)
        if isinstance(ranks, tuple):
            if len(self._known) >= _MAX_CACHED_SHAPES:
                self._known.clear()
            self._known[id(ranks)] = ranks, shape  # Holding the tuple prevents the reuse of its id.
        return shape


_Ranks = NDArray[np.int64]


class Round(NamedTuple):
    """A summary of the messages that are sent at the same time in one round of a collective algorithm.

    Attributes:
        streams: Largest number of messages that leave one node.
        inside: Whether any message stays within its node.
    """

    streams: int
    inside: bool


def round_seconds(network: Network, traffic: Round, size: float) -> float:
    """Return the seconds that one round of a collective takes with messages of `size` bytes."""
    inside = message_seconds(network.inside, size) if traffic.inside else 0.0
    if not traffic.streams:
        return inside
    link = get_internode_link(network)
    sharing = traffic.streams if network.shared_card else 1
    return max(inside, link.latency + sharing * size / link.bandwidth)


def message_seconds(link: Link, size: float) -> float:
    """Return the seconds that a message of `size` bytes takes on an otherwise idle link."""
    return link.latency + size / link.bandwidth


def get_internode_link(network: Network) -> Link:
    """Return the link between nodes, or raise `UsageError` if the cluster defines none."""
    if network.between is None:
        raise UsageError(
            "The ranks span several nodes, but the cluster defines no link between nodes. Add [network.between] to the "
            "cluster file."
        )
    return network.between


def distances(ranks: int) -> list[int]:
    """Return the rank distance between partners in each round of a tree collective: 1, 2, 4, and so on.

    These are the powers of two below `ranks`.

    Recursive doubling uses the same distances.
    """
    return [1 << bit for bit in range((ranks - 1).bit_length())]


def floor_power_of_two(ranks: int) -> int:
    """Return the largest power of two that is at most `ranks`."""
    return 1 << (ranks.bit_length() - 1)


def shift_round(shape: Shape, by: int) -> Round:
    """Return the traffic of a round in which each rank r sends to rank r + `by`, modulo the group size.

    The ring, pairwise exchange and dissemination algorithms consist of such rounds.
    """
    ranks, _, most = shape
    near = min(by, ranks - by)
    return Round(min(near, most, ranks - most), near < most)


@lru_cache(maxsize=1024)
def fold_round(shape: Shape) -> Round:
    """Return the traffic of the allreduce round that shrinks a group to a power-of-two number of ranks.

    Each surplus rank is paired with a neighbor.
    """
    rest = shape.ranks - floor_power_of_two(shape.ranks)
    even = 2 * np.arange(rest)
    return _count_traffic(even, even + 1, shape.max_per_node)


@lru_cache(maxsize=1024)
def exchange_round(shape: Shape, distance: int) -> Round:
    """Return the traffic of a recursive doubling or halving round, in which ranks `distance` apart swap data."""
    power = floor_power_of_two(shape.ranks)
    rest = shape.ranks - power
    new = np.arange(power)
    old = np.where(new < rest, 2 * new + 1, new + rest)  # Only the second rank of a folded pair takes part.
    return _count_traffic(old, old[new ^ distance], shape.max_per_node)


@lru_cache(maxsize=1024)
def tree_round(shape: Shape, distance: int) -> Round:
    """Return the traffic of one binomial tree round, in which parents and children are `distance` ranks apart.

    Each rank r that is a multiple of `2 * distance` is paired with rank `r + distance`.
    """
    parents = np.arange(0, shape.ranks - distance, 2 * distance)
    return _count_traffic(parents, parents + distance, shape.max_per_node)


def _count_traffic(source: _Ranks, to: _Ranks, most: int) -> Round:
    node = source // most
    leaving = node != to // most
    streams = int(np.bincount(node[leaving]).max()) if leaving.any() else 0
    return Round(streams, not leaving.all())


# Allreduce algorithms.

Algorithm = Callable[[Network, Shape, float], CollectiveCost]


def recursive_doubling(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for an allreduce by recursive doubling.

    Pairs of ranks swap and add their full vectors log2(p) times, for p ranks.
    """
    ranks, power = shape.ranks, floor_power_of_two(shape.ranks)
    add = size / network.add_bandwidth
    steps = distances(power)
    spent = sum(round_seconds(network, exchange_round(shape, distance), size) + add for distance in steps)
    sent = (power * len(steps) + 2 * (ranks - power)) * size / ranks
    return CollectiveCost(spent + _folding_seconds(network, shape, size), sent, "recursive doubling")


def rabenseifner(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for Rabenseifner's allreduce.

    It is a reduce-scatter by recursive halving, followed by an allgather by recursive doubling.

    The nearest pairs exchange first, so that the largest messages stay within a node.
    """
    ranks, power = shape.ranks, floor_power_of_two(shape.ranks)
    spent = 0.0
    for distance in distances(power):
        part = size / (2 * distance)
        spent += 2 * round_seconds(network, exchange_round(shape, distance), part) + part / network.add_bandwidth
    sent = 2 * (power - 1 + ranks - power) * size / ranks
    return CollectiveCost(spent + _folding_seconds(network, shape, size), sent, "Rabenseifner")


def ring(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for a ring allreduce of `size` bytes.

    For p ranks, it takes 2 (p - 1) rounds of `size` / p bytes, with one message leaving each node.
    """
    ranks = shape.ranks
    part = size / ranks
    spent = (ranks - 1) * (2 * round_seconds(network, shift_round(shape, 1), part) + part / network.add_bandwidth)
    return CollectiveCost(spent, 2 * (ranks - 1) * part, "ring")


def trees(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for an allreduce that reduces up a binomial tree and broadcasts down it.

    For p ranks, it takes 2 ceil(log2 p) rounds of `size` bytes.
    """
    add = size / network.add_bandwidth
    spent = sum(
        2 * round_seconds(network, tree_round(shape, distance), size) + add for distance in distances(shape.ranks)
    )
    return CollectiveCost(spent, 2 * (shape.ranks - 1) * size / shape.ranks, "trees")


NATIVE: tuple[Algorithm, ...] = (recursive_doubling, rabenseifner, ring, trees)


def cheapest(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for the fastest allreduce algorithm.

    This models the choice of an ideally tuned MPI library.
    """
    return pick_fastest(NATIVE, network, shape, size)


def pick_fastest(algorithms: tuple[Algorithm, ...], network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for the fastest of the collective `algorithms`. The first one wins a tie."""
    return min((algorithm(network, shape, size) for algorithm in algorithms), key=lambda price: price.seconds)


def _folding_seconds(network: Network, shape: Shape, size: float) -> float:
    """Return the seconds of the two extra allreduce rounds that are needed if the group size is not a power of two."""
    if shape.ranks == floor_power_of_two(shape.ranks):
        return 0.0
    return 2 * round_seconds(network, fold_round(shape), size) + size / network.add_bandwidth


# Other collectives.

_METADATA_BYTES = 16  # Bytes for two integers per rank, such as a color and a key.


def allgather_ring(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for a ring allgather of `size` bytes per rank.

    It takes p - 1 rounds for p ranks.
    """
    others = shape.ranks - 1
    return CollectiveCost(others * round_seconds(network, shift_round(shape, 1), size), others * size, "ring")


def bruck(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for Bruck's allgather, which works for any number of ranks.

    For p ranks, it takes ceil(log2 p) rounds. Messages start at `size` bytes and double in each round.
    """
    ranks = shape.ranks
    spent = sum(round_seconds(network, shift_round(shape, by), min(by, ranks - by) * size) for by in distances(ranks))
    return CollectiveCost(spent, (ranks - 1) * size, "Bruck")


def allgather_doubling(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for an allgather by recursive doubling among a power-of-two number of ranks.

    The small messages stay within nodes, and the large ones cross between nodes.
    """
    ranks = shape.ranks
    spent = sum(
        round_seconds(network, exchange_round(shape, distance), distance * size) for distance in distances(ranks)
    )
    return CollectiveCost(spent, (ranks - 1) * size, "recursive doubling")


def allgather(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for the fastest allgather algorithm with `size` bytes per rank."""
    is_power = shape.ranks.bit_count() == 1
    general: tuple[Algorithm, ...] = (bruck, allgather_ring)
    return pick_fastest((allgather_doubling, *general) if is_power else general, network, shape, size)


def binomial(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for broadcasting `size` bytes down a binomial tree.

    It takes ceil(log2 p) rounds for p ranks.
    """
    spent = sum(round_seconds(network, tree_round(shape, distance), size) for distance in distances(shape.ranks))
    return CollectiveCost(spent, (shape.ranks - 1) * size / shape.ranks, "binomial tree")


def scatter_allgather(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for van de Geijn's broadcast: a binomial scatter, then a ring allgather."""
    chunk = size / shape.ranks
    parts, all_parts = _halving_tree(network, shape, chunk), allgather_ring(network, shape, chunk)
    return CollectiveCost(parts.seconds + all_parts.seconds, parts.sent + all_parts.sent, "scatter and ring")


def broadcast(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for the fastest algorithm that broadcasts `size` bytes."""
    return pick_fastest((binomial, scatter_allgather), network, shape, size)


def gather(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for gathering `size` bytes from each rank up a binomial tree.

    For p ranks, it takes ceil(log2 p) rounds. Messages start at `size` bytes and double in each round.
    """
    return _halving_tree(network, shape, size)


def barrier(network: Network, shape: Shape, size: float = 0) -> CollectiveCost:  # noqa: ARG001
    """Return the simulated time of a dissemination barrier: ceil(log2 p) rounds of empty messages for p ranks.

    See Hensgen, Finkel & Manber 1988.
    """
    spent = sum(round_seconds(network, shift_round(shape, by), 0) for by in distances(shape.ranks))
    return CollectiveCost(spent, 0.0, "dissemination")


def split(network: Network, shape: Shape, size: float) -> CollectiveCost:  # noqa: ARG001
    """Return the time and bytes sent for splitting an MPI communicator.

    The split is modeled as an allgather of each rank's color and key.
    """
    return allgather(network, shape, _METADATA_BYTES)


def window(network: Network, shape: Shape, size: float) -> CollectiveCost:  # noqa: ARG001
    """Return the time and bytes sent for opening or closing an MPI one-sided memory window.

    The operation is modeled as an allgather of addresses and a barrier.
    """
    addresses, synchronization = allgather(network, shape, _METADATA_BYTES), barrier(network, shape)
    return CollectiveCost(
        addresses.seconds + synchronization.seconds,
        addresses.sent,
        f"{addresses.algorithm} and {synchronization.algorithm}",
    )


def shrink(network: Network, shape: Shape, size: float) -> CollectiveCost:  # noqa: ARG001
    """Return the simulated time to remove failed ranks from a communicator, modeled as three barriers.

    Agreeing on the failed ranks takes two passes over a tree (Herault et al. 2015, "Practical scalable consensus for
    pseudo-synchronous distributed systems"), and creating the new group takes a third. Using barriers for these passes
    is an approximation that does not come from the paper.
    """
    return CollectiveCost(3 * barrier(network, shape).seconds, 0.0, "agreement")


def _halving_tree(network: Network, shape: Shape, chunk: float) -> CollectiveCost:
    """Return the time and bytes sent for a binomial tree gather or scatter of `chunk` bytes per rank.

    Each message carries the chunks of an entire subtree.
    """
    ranks = shape.ranks
    spent = sum(
        round_seconds(network, tree_round(shape, distance), min(distance, ranks - distance) * chunk)
        for distance in distances(ranks)
    )
    hops = sum(rank.bit_count() for rank in range(ranks))  # a rank's depth in the tree
    return CollectiveCost(spent, hops * chunk / ranks, "binomial tree")


SMALL = 256 * 1024  # Total bytes over all ranks. Must match the threshold in comm/reduce.py.


def interpolate(table: Measured, size: float) -> float:
    """Interpolate the time of a collective for `size` bytes per rank from a table of measurements.

    Interpolation is linear on a log-log scale. Below the smallest size, latency dominates and the time is constant.
    Above the largest size, bandwidth dominates and the time grows linearly with the slope of the last segment, or in
    proportion to the size if the table has one point.
    """
    sizes, times = table.bytes, table.seconds
    if size <= sizes[0]:
        return times[0]
    if size > sizes[-1]:
        return times[-1] + (size - sizes[-1]) * _last_slope(table)
    right = min(bisect_right(sizes, size), len(sizes) - 1)
    low, high = sizes[right - 1], sizes[right]
    if low <= 0 or min(times[right - 1], times[right]) <= 0:  # The logarithm is undefined.
        return times[right - 1] + (times[right] - times[right - 1]) * (size - low) / (high - low)
    fraction = math.log(size / low) / math.log(high / low)
    return float(times[right - 1] * (times[right] / times[right - 1]) ** fraction)


def _last_slope(table: Measured) -> float:
    """Return the seconds per byte with which to extrapolate a collective's time beyond the largest measured size.

    The slope is clipped at zero, because measurement noise can make it negative.
    """
    sizes, times = table.bytes, table.seconds
    if len(sizes) == 1:
        return times[0] / sizes[0] if sizes[0] else 0.0
    return max(0.0, (times[-1] - times[-2]) / (sizes[-1] - sizes[-2]))


def ordered(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for a deterministic allreduce that sums in rank order.

    This models `anabranch.comm.reduce`.
    """
    if shape.ranks <= 2:
        return cheapest(network, shape, size)
    if size * shape.ranks < SMALL:
        rows = allgather(network, shape, size)
        adding = (shape.ranks - 1) * size / network.add_bandwidth
        return CollectiveCost(rows.seconds + adding, rows.sent, f"ordered: {rows.algorithm}")
    return chunked(network, shape, size)


def chunked(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for a deterministic allreduce that splits the vector into one chunk per rank.

    It is used for large vectors, and sums in rank order.

    Each rank receives its chunk from all others by pairwise exchange and adds them, and a ring distributes the sums.
    With t ranks per node, t (p - t) n / p bytes leave each NIC during the exchange.
    """
    ranks = shape.ranks
    chunk = size / ranks
    swapping = sum(round_seconds(network, shift_round(shape, by), chunk) for by in range(1, ranks))
    passing = round_seconds(network, shift_round(shape, 1), chunk) + chunk / network.add_bandwidth
    return CollectiveCost(swapping + (ranks - 1) * passing, 2 * (ranks - 1) * chunk, "ordered: chunks")


def master(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for a centralized allreduce through rank 0.

    Rank 0 receives and adds the vectors in turn, then broadcasts the sum.

    See De Filippo De Grazia, Stoianov & Zorzi 2012, "Parallelization of deep networks", Table 1, steps (4) to (6).
    """
    ranks, _, most = shape
    add = size / network.add_bandwidth
    spent = (most - 1) * (message_seconds(network.inside, size) + add)
    if ranks > most:
        spent += (ranks - most) * (message_seconds(get_internode_link(network), size) + add)
    back = binomial(network, shape, size)
    return CollectiveCost(spent + back.seconds, (ranks - 1) * size / ranks + back.sent, "master")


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


def get_collective_cost(cluster: Cluster, operation: str, size: float, shape: Shape) -> CollectiveCost:
    """Return the simulated time and bytes sent for the collective `operation` with `size` bytes per rank.

    `shape` describes how the group's ranks are spread over nodes.

    Measured times take precedence over the model, except for the "master" allreduce, which calibration does not
    measure. Measured times already include the call overhead, so `interface_latency` is added only to modeled times.
    """
    network = cluster.network
    if shape.ranks == 1:
        return CollectiveCost(network.interface_latency)
    modeled = _get_algorithm(network, operation)(network, shape, size)
    table = _find_measurements(cluster, operation, shape)
    if table is not None:
        return CollectiveCost(interpolate(table, size), modeled.sent, "measured")
    return modeled._replace(seconds=modeled.seconds + network.interface_latency)


def _get_algorithm(network: Network, operation: str) -> Algorithm:
    if operation == "allreduce":
        return MODES[network.allreduce]
    if operation not in OPERATIONS:
        raise unknown_name("collective operation", operation, ["allreduce", *OPERATIONS])
    return OPERATIONS[operation]


def _find_measurements(cluster: Cluster, operation: str, shape: Shape) -> Measured | None:
    if shape.nodes > 1 or (operation == "allreduce" and cluster.network.allreduce == "master"):
        return None
    matching = (table for table in cluster.measured if (table.operation, table.ranks) == (operation, shape.ranks))
    return next(matching, None)
