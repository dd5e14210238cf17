"""Cost models of the collective algorithms in MPI libraries."""

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from anabranch.comm.costs import Price
from anabranch.errors import UsageError, unknown_name
from anabranch.simulation.cluster.description import Allreduce, Cluster, Link, Measured, Network

# The shape of a group of ranks: all that the price of a collective operation depends on, apart from bytes.


_MANY = 1024  # groups that are remembered; a program that splits at every step must not fill the memory


class Shape(NamedTuple):
    """How a group lies on its nodes.

    Attributes:
        ranks: members.
        nodes: that have a member.
        most: members on the fullest node.
    """

    ranks: int
    nodes: int
    most: int


def shape_of(ranks: Sequence[int], node: Callable[[int], int]) -> Shape:
    """Of the world ranks `ranks`, each on the node that `node` names."""
    counts = Counter(map(node, ranks))
    return Shape(len(ranks), len(counts), max(counts.values()))


class Shapes:
    """The shapes of groups. A group is known again by its tuple itself: its members are counted once, never hashed."""

    def __init__(self, node: Callable[[int], int]) -> None:
        self._node = node
        self._known: dict[int, tuple[Sequence[int], Shape]] = {}

    def find(self, ranks: Sequence[int]) -> Shape:
        """The shape of `ranks`. A list is counted each time, for it may have changed."""
        if (found := self._known.get(id(ranks))) is not None:
            return found[1]
        shape = shape_of(ranks, self._node)
        if isinstance(ranks, tuple):
            if len(self._known) >= _MANY:
                self._known.clear()
            self._known[id(ranks)] = ranks, shape  # with the tuple, which must live as long as its id is remembered
        return shape


# The rounds that collective algorithms are made of, and what one takes.
#
# In a round every rank sends at most one message and gets at most one, all of the same size (Hockney 1994: latency +
# size / bandwidth). Cards are full duplex. k messages that leave one node at once share its card: each gets a k-th of
# the bandwidth, the gap of LogGP (Alexandrov et al. 1995). The slowest message ends the round. The ranks of a group
# fill one node after the other; memory inside a node is not contended.


_Ranks = NDArray[np.int64]


class Round(NamedTuple):
    """Attributes: `streams`, the most messages that leave one node; `inside`, whether any stays in its node."""

    streams: int
    inside: bool


def seconds(network: Network, each: Round, size: float) -> float:
    """That a round of messages of `size` bytes takes.

    Raises:
        UsageError: messages leave their node, but the cluster has no link between nodes.
    """
    inside = alone(network.inside, size) if each.inside else 0.0
    if not each.streams:
        return inside
    link = link_between(network)
    sharing = each.streams if network.shared_card else 1
    return max(inside, link.latency + sharing * size / link.bandwidth)


def alone(link: Link, size: float) -> float:
    """Seconds of one message of `size` bytes."""
    return link.latency + size / link.bandwidth


def link_between(network: Network) -> Link:
    """The link between two nodes."""
    if network.between is None:
        raise UsageError("the ranks lie on several nodes, but the cluster has no link for them: add [network.between].")
    return network.between


def distances(ranks: int) -> list[int]:
    """1, 2, 4, ... below `ranks`: one for each of the ceil(log2 ranks) rounds of a tree or a doubling."""
    return [1 << bit for bit in range((ranks - 1).bit_length())]


def power_below(ranks: int) -> int:
    """The largest power of two that is at most `ranks`."""
    return 1 << (ranks.bit_length() - 1)


def shift(shape: Shape, by: int) -> Round:
    """Rank r sends to r + `by`, modulo the ranks: ring, pairwise exchange, dissemination."""
    ranks, _, most = shape
    near = min(by, ranks - by)
    return Round(min(near, most, ranks - most), near < most)


@lru_cache(maxsize=1024)
def fold(shape: Shape) -> Round:
    """Before and after a doubling between a power of two: each rank that is too many, and its neighbour."""
    rest = shape.ranks - power_below(shape.ranks)
    even = 2 * np.arange(rest)
    return _traffic(even, even + 1, shape.most)


@lru_cache(maxsize=1024)
def exchange(shape: Shape, distance: int) -> Round:
    """Pairs at `distance`, a power of two, swap data, after the `fold`: recursive doubling and halving."""
    power = power_below(shape.ranks)
    rest = shape.ranks - power
    new = np.arange(power)
    old = np.where(new < rest, 2 * new + 1, new + rest)  # of a folded pair the second one goes on
    return _traffic(old, old[new ^ distance], shape.most)


@lru_cache(maxsize=1024)
def tree(shape: Shape, distance: int) -> Round:
    """Every multiple r of 2 `distance` and r + `distance`: one round of a binomial tree, up or down."""
    parents = np.arange(0, shape.ranks - distance, 2 * distance)
    return _traffic(parents, parents + distance, shape.most)


def _traffic(source: _Ranks, to: _Ranks, most: int) -> Round:
    node = source // most
    leaving = node != to // most
    streams = int(np.bincount(node[leaving]).max()) if leaving.any() else 0
    return Round(streams, not leaving.all())


# Algorithms of allreduce, each priced by a formula.
#
# After Thakur, Rabenseifner & Gropp 2005, "Optimization of collective communication operations in MPICH", sections on
# reduce and allreduce; the numbers of rounds for ranks that are no power of two are those of MPICH: two more. Sizes are
# bytes of a whole vector; p ranks; an addition of n bytes takes n / add_bandwidth seconds.


Algorithm = Callable[[Network, Shape, float], Price]


def recursive_doubling(network: Network, shape: Shape, size: float) -> Price:
    """Pairs swap whole vectors and add, at distances 1, 2, 4, ...: log2 p rounds of n."""
    ranks, power = shape.ranks, power_below(shape.ranks)
    add = size / network.add_bandwidth
    steps = distances(power)
    spent = sum(seconds(network, exchange(shape, distance), size) + add for distance in steps)
    sent = (power * len(steps) + 2 * (ranks - power)) * size / ranks
    return Price(spent + _folding(network, shape, size), sent, "recursive doubling")


def rabenseifner(network: Network, shape: Shape, size: float) -> Price:
    """Recursive halving, near pairs first, so that the largest messages stay inside; then doubling on the way back."""
    ranks, power = shape.ranks, power_below(shape.ranks)
    spent = 0.0
    for distance in distances(power):
        part = size / (2 * distance)
        spent += 2 * seconds(network, exchange(shape, distance), part) + part / network.add_bandwidth
    sent = 2 * (power - 1 + ranks - power) * size / ranks
    return Price(spent + _folding(network, shape, size), sent, "Rabenseifner")


def ring(network: Network, shape: Shape, size: float) -> Price:
    """Reduce-scatter and allgather round a ring: 2 (p - 1) rounds of n / p; one message leaves each node."""
    ranks = shape.ranks
    part = size / ranks
    spent = (ranks - 1) * (2 * seconds(network, shift(shape, 1), part) + part / network.add_bandwidth)
    return Price(spent, 2 * (ranks - 1) * part, "ring")


def trees(network: Network, shape: Shape, size: float) -> Price:
    """Reduce to one rank and broadcast, both by binomial trees: 2 ceil(log2 p) rounds of n."""
    add = size / network.add_bandwidth
    spent = sum(2 * seconds(network, tree(shape, distance), size) + add for distance in distances(shape.ranks))
    return Price(spent, 2 * (shape.ranks - 1) * size / shape.ranks, "trees")


NATIVE: tuple[Algorithm, ...] = (recursive_doubling, rabenseifner, ring, trees)


def cheapest(network: Network, shape: Shape, size: float) -> Price:
    """As an MPI library that always chooses well."""
    return best(NATIVE, network, shape, size)


def best(algorithms: tuple[Algorithm, ...], network: Network, shape: Shape, size: float) -> Price:
    """The cheapest of `algorithms`, of equals the first."""
    return min((algorithm(network, shape, size) for algorithm in algorithms), key=lambda price: price.seconds)


def _folding(network: Network, shape: Shape, size: float) -> float:
    """Seconds before and after a doubling, to make the ranks a power of two and give all the result."""
    if shape.ranks == power_below(shape.ranks):
        return 0.0
    return 2 * seconds(network, fold(shape), size) + size / network.add_bandwidth


# The prices of all collective operations but allreduce's own algorithms.
#
# After Thakur, Rabenseifner & Gropp 2005, "Optimization of collective communication operations in MPICH", sections on
# allgather and broadcast, and Chan et al. 2007, "Collective communication: theory, practice, and experience". Each
# function wants at least two ranks, which the caller sees to. A root is taken to be the first rank of its node.


_WORDS = 16  # bytes: two numbers of each rank, such as a color and a key


def allgather_ring(network: Network, shape: Shape, size: float) -> Price:
    """Round a ring: p - 1 rounds of n bytes, where n is what one rank brings."""
    others = shape.ranks - 1
    return Price(others * seconds(network, shift(shape, 1), size), others * size, "ring")


def bruck(network: Network, shape: Shape, size: float) -> Price:
    """ceil(log2 p) rounds of n, 2 n, 4 n, ... bytes, for any p."""
    ranks = shape.ranks
    spent = sum(seconds(network, shift(shape, by), min(by, ranks - by) * size) for by in distances(ranks))
    return Price(spent, (ranks - 1) * size, "Bruck")


def allgather_doubling(network: Network, shape: Shape, size: float) -> Price:
    """As Bruck's for powers of two, with the small messages inside nodes and the large ones between."""
    ranks = shape.ranks
    spent = sum(seconds(network, exchange(shape, distance), distance * size) for distance in distances(ranks))
    return Price(spent, (ranks - 1) * size, "recursive doubling")


def allgather(network: Network, shape: Shape, size: float) -> Price:
    """The cheapest for `size` bytes of each rank."""
    is_power = shape.ranks.bit_count() == 1
    usual: tuple[Algorithm, ...] = (bruck, allgather_ring)
    return best((allgather_doubling, *usual) if is_power else usual, network, shape, size)


def binomial(network: Network, shape: Shape, size: float) -> Price:
    """A broadcast by a binomial tree: ceil(log2 p) rounds of n bytes."""
    spent = sum(seconds(network, tree(shape, distance), size) for distance in distances(shape.ranks))
    return Price(spent, (shape.ranks - 1) * size / shape.ranks, "binomial tree")


def scatter_allgather(network: Network, shape: Shape, size: float) -> Price:
    """A broadcast by a binomial scatter of chunks and their allgather round a ring (van de Geijn)."""
    chunk = size / shape.ranks
    parts, all_parts = _halving_tree(network, shape, chunk), allgather_ring(network, shape, chunk)
    return Price(parts.seconds + all_parts.seconds, parts.sent + all_parts.sent, "scatter and ring")


def broadcast(network: Network, shape: Shape, size: float) -> Price:
    """The cheapest for a vector of `size` bytes."""
    return best((binomial, scatter_allgather), network, shape, size)


def gather(network: Network, shape: Shape, size: float) -> Price:
    """A binomial tree to the root: ceil(log2 p) rounds of n, 2 n, 4 n, ... bytes."""
    return _halving_tree(network, shape, size)


def barrier(network: Network, shape: Shape, size: float = 0) -> Price:  # noqa: ARG001
    """Dissemination (Hensgen, Finkel & Manber 1988): ceil(log2 p) rounds of empty messages."""
    spent = sum(seconds(network, shift(shape, by), 0) for by in distances(shape.ranks))
    return Price(spent, 0.0, "dissemination")


def split(network: Network, shape: Shape, size: float) -> Price:  # noqa: ARG001
    """All colors and keys to all."""
    return allgather(network, shape, _WORDS)


def window(network: Network, shape: Shape, size: float) -> Price:  # noqa: ARG001
    """To open or close one: everybody learns of everybody's memory, and nobody goes on before the last has come."""
    words, meeting = allgather(network, shape, _WORDS), barrier(network, shape)
    return Price(words.seconds + meeting.seconds, words.sent, f"{words.algorithm} and {meeting.algorithm}")


def shrink(network: Network, shape: Shape, size: float) -> Price:  # noqa: ARG001
    """Three barriers between the survivors: to agree, up and down a tree, on who is dead, and to found the new group.

    An agreement among survivors takes two passes over a tree (Herault et al. 2015, "Practical scalable consensus for
    pseudo-synchronous distributed systems"); that three barriers stand for it all is our estimate.
    """
    return Price(3 * barrier(network, shape).seconds, 0.0, "agreement")


def _halving_tree(network: Network, shape: Shape, chunk: float) -> Price:
    """One `chunk` of every rank to the root, or from it: a message holds the chunks of all below it in the tree."""
    ranks = shape.ranks
    spent = sum(
        seconds(network, tree(shape, distance), min(distance, ranks - distance) * chunk)
        for distance in distances(ranks)
    )
    hops = sum(rank.bit_count() for rank in range(ranks))  # a rank's depth in the tree
    return Price(spent, hops * chunk / ranks, "binomial tree")


SMALL = 256 * 1024  # bytes of all ranks together; as in comm/reduce.py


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
    """As Anabranch's own on MPI, which adds in rank order: see `anabranch.comm.reduce`."""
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
