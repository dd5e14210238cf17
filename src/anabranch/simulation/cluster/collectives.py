"""Cost models of the collective algorithms in MPI libraries, and the choice of a model for each collective.

An algorithm is a sequence of rounds. In a round, every rank sends at most one message and receives at most one, all of
the same size, at a cost of latency + size / bandwidth (Hockney 1994). The slowest message ends the round. NICs are full
duplex, and k messages that leave a node together each get 1/k of its bandwidth (the gap of LogGP, Alexandrov et al.
1995). The ranks of a group fill one node after another, and a root is the first rank of its node. `libraries.py` has
the algorithms of NCCL and Gloo, and `sharing.py` gives each group its share of the NICs and of the memory bandwidth.

In the formulas, p is the number of ranks (at least two) and n is the number of bytes per rank. Adding n bytes takes
n / add_bandwidth seconds.

The algorithms follow Thakur, Rabenseifner & Gropp 2005, "Optimization of collective communication operations in MPICH",
and Chan et al. 2007, "Collective communication: theory, practice, and experience". As in MPICH, an allreduce by
recursive doubling or halving takes two more rounds if p is not a power of two.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from anabranch.comm.costs import CollectiveCost
from anabranch.comm.layout import Shape, choose_algorithm, get_shape
from anabranch.errors import unknown_name
from anabranch.simulation.cluster import libraries, long_links, node_reductions
from anabranch.simulation.cluster.description import Allreduce, Cluster, Measured, Network
from anabranch.simulation.cluster.measurements import interpolate as interpolate
from anabranch.simulation.cluster.rounds import (
    distances,
    exchange_round,
    floor_power_of_two,
    fold_round,
    get_internode_link,
    message_seconds,
    round_seconds,
    shift_round,
    tree_round,
)
from anabranch.simulation.cluster.sharing import ALONE, Sharing, get_group_network, get_site_network

_MAX_CACHED_SHAPES = 1024  # Bounds the cache for programs that create a new group in every step.


def get_group_shape(ranks: Sequence[int], node: Callable[[int], int]) -> Shape:
    """Return how the given global `ranks` are spread over nodes. `node` maps a rank to its node."""
    return get_shape([node(rank) for rank in ranks])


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


def send(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for one message between the two ranks of `shape`."""
    link = network.inside if shape.nodes == 1 else get_internode_link(network)
    return CollectiveCost(message_seconds(link, size), size, "message")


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


def ordered(network: Network, shape: Shape, size: float, widening: int = 1) -> CollectiveCost:
    """Return the time and bytes sent for the allreduce in rank order that the communicators choose.

    Partial sums are `widening` times as large as the tensor.
    """
    algorithm = choose_algorithm(size, shape)
    if algorithm == "shared":
        return node_reductions.shared_allreduce(network, shape, size)
    if algorithm == "chain":
        return node_reductions.chain_allreduce(network, shape, size, widening)
    if shape.ranks <= 2:  # The order cannot matter, so the library's allreduce runs.
        return cheapest(network, shape, size)
    if algorithm == "gather":
        rows = allgather(network, shape, size)
        adding = (shape.ranks - 1) * size / network.add_bandwidth
        return CollectiveCost(rows.seconds + adding, rows.sent, f"ordered: {rows.algorithm}")
    return chunked(network, shape, size)


def reduce_scatter(network: Network, shape: Shape, size: float, widening: int = 1) -> CollectiveCost:
    """Return the time and bytes sent for reducing one slice of a tensor of `size` bytes on each rank, in rank order."""
    algorithm = choose_algorithm(size, shape)
    if algorithm == "shared":
        return node_reductions.shared_reduce_scatter(network, shape, size)
    if algorithm == "chain":
        return node_reductions.chain_reduce_scatter(network, shape, size, widening)
    allreduce_cost, gathering = chunked(network, shape, size), allgather_ring(network, shape, size / shape.ranks)
    return CollectiveCost(
        allreduce_cost.seconds - gathering.seconds, allreduce_cost.sent - gathering.sent, allreduce_cost.algorithm
    )


def allgather_slices(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the time and bytes sent for completing a tensor of `size` bytes of which each rank holds one slice."""
    algorithm = choose_algorithm(size, shape)
    if algorithm == "shared":
        return node_reductions.shared_allgather(network, shape, size)
    if algorithm == "chain":
        return node_reductions.chain_allgather(network, shape, size)
    return allgather_ring(network, shape, size / shape.ranks)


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
    ranks, most = shape.ranks, shape.max_per_node
    add = size / network.add_bandwidth
    spent = (most - 1) * (message_seconds(network.inside, size) + add)
    if ranks > most:
        spent += (ranks - most) * (message_seconds(get_internode_link(network), size) + add)
    back = binomial(network, shape, size)
    return CollectiveCost(spent + back.seconds, (ranks - 1) * size / ranks + back.sent, "master")


MODES: dict[Allreduce, Algorithm] = {
    "ordered": ordered,
    "cheapest": cheapest,
    "master": master,
    "mpi": cheapest,  # Unlike "cheapest", it is not replaced by NCCL on GPUs.
    "nccl": libraries.nccl_allreduce,
    "gloo": libraries.gloo_allreduce,
}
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


_HALVES: dict[str, Algorithm] = {"reduce_scatter": reduce_scatter, "allgather_slices": allgather_slices}

# What a library runs in place of the algorithms above. Its remaining operations are modeled as in MPI.
_LIBRARIES: dict[Allreduce, dict[str, Algorithm]] = {
    "nccl": {
        "allgather": libraries.nccl_allgather,
        "allgather_slices": libraries.nccl_half,
        "reduce_scatter": libraries.nccl_half,
        "broadcast": libraries.nccl_broadcast,
        "send": libraries.nccl_send,
    },
    "gloo": {"allgather": libraries.gloo_allgather, "send": libraries.gloo_send},
}


def get_collective_cost(
    cluster: Cluster,
    operation: str,
    size: float,
    shape: Shape,
    *,
    half_precision: bool = False,
    sharing: Sharing = ALONE,
) -> CollectiveCost:
    """Return the simulated time and bytes sent for the collective `operation` with `size` bytes per rank.

    `shape` describes how the group's ranks are spread over nodes, and `sharing` its sites and the groups that compete
    with it. With `half_precision`, the tensor has 16-bit floats.

    Measured times take precedence over the model, except for the "master" allreduce, which calibration does not
    measure. Measured times already include the call overhead, so `interface_latency` is added only to modeled times.
    """
    if shape.ranks == 1:
        return CollectiveCost(cluster.network.interface_latency)
    sites = sharing.sites or cluster.nodes.site(shape.nodes - 1) + 1
    if sites == 1:
        network = get_group_network(cluster, shape, sharing.per_node)
        return _price(network, cluster.measured, operation, size, shape, half_precision=half_precision)

    # The group works within each site and then among the sites, so that each byte crosses the slow link least often.
    ranks = -(-shape.ranks // sites)
    local = Shape(ranks, -(-shape.nodes // sites), min(shape.max_per_node, ranks), shape.consecutive)
    near_size = size * sites if operation == "allgather" else size
    far_size = size * ranks if operation in ("allgather", "gather") else size
    near = get_collective_cost(
        cluster, operation, near_size, local, half_precision=half_precision, sharing=sharing._replace(sites=1)
    )
    network = get_site_network(cluster, local, sharing)
    if long_links.is_long(network, get_internode_link(network), between_sites=True):
        network = replace(network, allreduce="ordered")
    far = _price(network, (), operation, far_size, Shape(sites, sites, 1), half_precision=half_precision)
    algorithm = f"{near.algorithm}, and {far.algorithm} between sites" if near.algorithm else far.algorithm
    seconds = near.seconds + far.seconds - network.interface_latency  # It is one call.
    return CollectiveCost(seconds, near.sent + far.sent / ranks, algorithm)


def _price(
    network: Network, measured: Sequence[Measured], operation: str, size: float, shape: Shape, *, half_precision: bool
) -> CollectiveCost:
    """Return the cost of a collective on the links that its group has to itself.

    A reduce-scatter and an allgather of slices each cost half an allreduce, if that is measured or they have no model.
    """
    library = _LIBRARIES.get(network.allreduce, {})
    if shape.nodes > 1 and long_links.is_long(network, get_internode_link(network)):
        if shape.max_per_node == 1:
            library = long_links.OPERATIONS
        else:  # The nodes form a chain, over the same connections.
            network = replace(network, between=long_links.slow_down(get_internode_link(network)))
    is_modeled = network.allreduce == "ordered" or operation in library
    if operation in _HALVES and (not is_modeled or _find_measurements(network, measured, "allreduce", shape)):
        allreduce_cost = _price(network, measured, "allreduce", size, shape, half_precision=False)
        return CollectiveCost(allreduce_cost.seconds / 2, allreduce_cost.sent / 2, allreduce_cost.algorithm)
    algorithm = library.get(operation) or _HALVES.get(operation) or _get_algorithm(network, operation)
    if half_precision and algorithm in (ordered, reduce_scatter):
        algorithm = partial(ordered if algorithm is ordered else reduce_scatter, widening=2)
    modeled = algorithm(network, shape, size)
    table = _find_measurements(network, measured, operation, shape)
    if table is not None:
        return CollectiveCost(interpolate(table, size), modeled.sent, "measured")
    return modeled._replace(seconds=modeled.seconds + network.interface_latency)


def _get_algorithm(network: Network, operation: str) -> Algorithm:
    if operation == "allreduce":
        return MODES[network.allreduce]
    if operation == "send":
        return send
    if operation not in OPERATIONS:
        raise unknown_name("collective operation", operation, ["allreduce", *OPERATIONS])
    return OPERATIONS[operation]


def _find_measurements(network: Network, measured: Sequence[Measured], operation: str, shape: Shape) -> Measured | None:
    if shape.nodes > 1 or (operation == "allreduce" and network.allreduce == "master"):
        return None
    matching = (table for table in measured if (table.operation, table.ranks) == (operation, shape.ranks))
    return next(matching, None)
