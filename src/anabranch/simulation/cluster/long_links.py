"""Cost models of `anabranch.comm.long_link`, the transport for links with a long round trip, with one rank per node.

Gloo sends a message once the receiver has asked for it, so the first bytes arrive after a whole round trip. Later
messages are asked for in advance.
"""

from collections.abc import Callable

from anabranch.comm.costs import CollectiveCost
from anabranch.comm.layout import Shape
from anabranch.comm.long_link import SMALL_BYTES, choose_connections
from anabranch.simulation.cluster.description import Link, Network
from anabranch.simulation.cluster.rounds import get_internode_link

EFFICIENCY = 0.88
"""The fraction of a long link's nominal rate that TCP achieves, as it keeps probing for that rate."""


def is_long(network: Network, link: Link, *, between_sites: bool = False) -> bool:
    """Return whether the transport for long links runs on `link` of `network`. NCCL and Gloo stay inside a site."""
    is_ours = network.allreduce == "ordered" or (between_sites and network.allreduce in ("nccl", "gloo"))
    return network.long_links and is_ours and bool(choose_connections(2 * link.latency))


def slow_down(link: Link) -> Link:
    """Return `link` with the bandwidth that the transport achieves on it."""
    return Link(link.latency, link.bandwidth * EFFICIENCY)


def allgather(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the cost of sending `size` bytes to every other rank. Small messages are always asked for in advance."""
    return _price(network, 1 if size <= SMALL_BYTES else 2, (shape.ranks - 1) * size)


def allreduce(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the cost of a sum. Two ranks swap their tensors, and more send chunks out and their sums back."""
    if size <= SMALL_BYTES:
        return allgather(network, shape, size)
    return _price(network, 2 if shape.ranks == 2 else 3, 2 * (shape.ranks - 1) * size / shape.ranks)


def broadcast(network: Network, shape: Shape, size: float) -> CollectiveCost:
    """Return the cost of a broadcast, whose pieces pass from each rank to the next."""
    if size <= SMALL_BYTES:
        return allgather(network, shape, size)
    return _price(network, shape.ranks, size)._replace(sent=(shape.ranks - 1) * size / shape.ranks)


def _price(network: Network, crossings: int, sent: float) -> CollectiveCost:
    link = slow_down(get_internode_link(network))
    return CollectiveCost(crossings * link.latency + sent / link.bandwidth, sent, "long link")


OPERATIONS: dict[str, Callable[[Network, Shape, float], CollectiveCost]] = {
    "allgather": allgather,
    "allreduce": allreduce,
    "broadcast": broadcast,
}
