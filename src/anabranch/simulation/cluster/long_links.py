"""Cost models of `anabranch.comm.long_link`, the transport for links with a long round trip, with one rank per node.

Gloo sends a message once the receiver has asked for it, so the first bytes arrive after a whole round trip. Later
messages are asked for in advance.
"""

import math
from collections.abc import Callable

from anabranch.comm.costs import CollectiveCost
from anabranch.comm.layout import Shape
from anabranch.comm.long_link import SMALL_BYTES, choose_connections
from anabranch.simulation.cluster.description import Link, Network
from anabranch.simulation.cluster.rounds import get_internode_link

EFFICIENCY = 0.88
"""The fraction of a long link's nominal rate that TCP achieves, as it keeps probing for that rate."""
_QUEUE_BYTES, _RECOVERY_TRIPS = 8e6, 2  # as measured between virtual hosts


def is_long(network: Network, link: Link, *, between_sites: bool = False) -> bool:
    """Return whether the transport for long links runs on `link` of `network`. NCCL and Gloo stay inside a site."""
    is_ours = network.allreduce == "ordered" or (between_sites and network.allreduce in ("nccl", "gloo"))
    return network.long_links and is_ours and bool(choose_connections(2 * link.latency))


def slow_down(link: Link) -> Link:
    """Return `link` with the bandwidth that the transport achieves on it."""
    return Link(link.latency, link.bandwidth * EFFICIENCY)


def time_recovery(link: Link, seconds: float) -> float:
    """Return the delay of a burst that takes `seconds` at the nominal rate.

    A long burst overflows the link's queue, and sending the lost packets again takes up to two round trips.
    """
    return min(max(0.0, seconds - _QUEUE_BYTES / link.bandwidth), _RECOVERY_TRIPS * 2 * link.latency)


class Burst:
    """The messages that one rank has sent on a long link without a pause."""

    def __init__(self) -> None:
        self._seconds, self._start, self._until, self._was_asked = 0.0, 0.0, -math.inf, False

    def add(self, link: Link, size: int, now: float) -> tuple[float, int]:
        """Return when a message of `size` bytes can leave, and the bytes that take as long at the nominal rate."""
        if (idle := now - self._until) > link.latency / 2:  # The queue has drained.
            # Replies are asked for in advance. They begin a burst of their own only after a short one.
            is_reply = self._was_asked and self._seconds < link.latency and idle < 2 * link.latency
            self._was_asked = size > SMALL_BYTES and not is_reply
            self._seconds, self._start = 0.0, now + link.latency * self._was_asked
        before, self._seconds = self._seconds, self._seconds + size / link.bandwidth
        recovery = time_recovery(link, self._seconds) - time_recovery(link, before)
        charged = size / EFFICIENCY + (recovery * link.bandwidth if recovery else 0.0)
        self._until = max(self._until, self._start, now) + charged / link.bandwidth
        return max(now, self._start), round(charged)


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
    link = get_internode_link(network)
    seconds = sent / link.bandwidth
    return CollectiveCost(
        crossings * link.latency + seconds / EFFICIENCY + time_recovery(link, seconds), sent, "long link"
    )


OPERATIONS: dict[str, Callable[[Network, Shape, float], CollectiveCost]] = {
    "allgather": allgather,
    "allreduce": allreduce,
    "broadcast": broadcast,
}
