"""The price list of a cluster: what a simulated world's communication costs, in virtual time.

Collective operations are priced as a whole, from when their last rank has come, and take no notice of other traffic.
But where each worker spans several ranks, groups with one rank of each average their parts at the same time, and share
the cards of their nodes. Messages and one-sided operations queue at each other's cards and memories.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Protocol

from anabranch.comm.costs import Price, Transfer
from anabranch.simulation.cluster.collectives.modes import price
from anabranch.simulation.cluster.collectives.rounds import link_between
from anabranch.simulation.cluster.description import Cluster
from anabranch.simulation.cluster.network.transfer import NetworkState
from anabranch.simulation.cluster.shape import Shape, Shapes

Losses = Mapping[int, Sequence[tuple[float, float]]]
"""Of a rank: times from which its next message is lost, and the seconds that this costs."""


class Pending:
    """The losses that have not happened yet. Each strikes once: the first communication at or after its time."""

    def __init__(self, losses: Losses) -> None:
        rows = ((at, rank, delay) for rank, each in losses.items() for at, delay in each)
        self._coming = sorted(rows, reverse=True)
        self._due: dict[int, float] = {}

    def strike(self, ranks: Iterable[int], now: float) -> float:
        """Seconds that are lost to a communication of `ranks` as of `now`.

        Losses of one rank follow each other; those of several are waited out at the same time.
        """
        while self._coming and self._coming[-1][0] <= now:
            _, rank, delay = self._coming.pop()
            self._due[rank] = self._due.get(rank, 0.0) + delay
        if not self._due:
            return 0.0
        return max([self._due.pop(rank) for rank in ranks if rank in self._due], default=0.0)


NO_LOSSES: Losses = MappingProxyType({})
_MANY = 4096  # prices that are remembered; records to gather may have any size


class Places(Protocol):
    """Where the ranks of a world are."""

    @property
    def nodes_used(self) -> int:
        """Nodes with at least one rank."""
        ...

    @property
    def most(self) -> int:
        """Ranks on the fullest node."""
        ...

    def node(self, rank: int) -> int:
        """The node of `rank`."""
        ...


class NetworkCosts:
    """See `anabranch.comm.costs.Costs`. All sizes are in bytes, all times in virtual seconds.

    Args:
        cluster: its network and its measurements.
        placement: of the ranks.
        losses: for each rank, times from which its next message, or collective operation, is lost, and what delay
            that costs.
        span: ranks of each worker.

    Raises:
        UsageError: the ranks lie on several nodes, between which the cluster has no link.
    """

    def __init__(self, cluster: Cluster, placement: Places, losses: Losses = NO_LOSSES, span: int = 1) -> None:
        if placement.nodes_used > 1:
            link_between(cluster.network)
        self.cluster = cluster
        self.placement = placement
        self.losses = losses
        self.span = span
        self._shared = sharing_cards(cluster, min(span, placement.most)) if span > 1 else cluster
        self._prices: dict[tuple[str, int, Shape, bool], Price] = {}

    def links(self) -> "NetworkLinks":
        """Idle links; they share what they remember of prices, and nothing else."""
        return NetworkLinks(self)

    def price(self, operation: str, size: int, shape: Shape, *, parts: bool = False) -> Price:
        """Of a collective operation without losses: see `anabranch.simulation.cluster.collectives.modes.price`.

        `parts` says that the group has one rank of each worker, and that others like it are at work, too.
        """
        key = operation, size, shape, parts
        if (known := self._prices.get(key)) is None:
            if len(self._prices) >= _MANY:
                self._prices.clear()
            known = self._prices[key] = price(self._shared if parts else self.cluster, operation, size, shape)
        return known


class NetworkLinks:
    """See `anabranch.comm.costs.Links`."""

    def __init__(self, costs: NetworkCosts) -> None:
        self._costs = costs
        self._call = costs.cluster.network.interface_latency
        self._node = costs.placement.node
        self._shapes = Shapes(self._node)
        self._state = NetworkState(costs.cluster.network, self._node)
        self._losses = Pending(costs.losses)

    def collective(self, operation: str, size: int, ranks: Sequence[int], now: float) -> Price:
        """The price of `operation` for the group `ranks`, with the losses of its members that are due."""
        parts = len(ranks) > 1 and ranks[1] - ranks[0] >= self._costs.span > 1
        known = self._costs.price(operation, size, self._shapes.find(ranks), parts=parts)
        lost = self._losses.strike(ranks, now) if len(ranks) > 1 else 0.0
        return known._replace(seconds=known.seconds + lost) if lost else known

    def same_node(self, one: int, other: int) -> bool:
        """As they were placed."""
        return self._node(one) == self._node(other)

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        """Carry `size` bytes. A lost message leaves its sender as late as it is sent again."""
        ready = now + self._call + (self._losses.strike((source,), now) if source != to else 0.0)
        if operation == "send":
            return self._state.message(size, source, to, now, ready)
        return self._state.one_sided(operation, size, source, to, now, ready)


def sharing_cards(cluster: Cluster, groups: int) -> Cluster:
    """`cluster` as one of several groups of ranks sees it, whose messages leave each node at the same time."""
    network = cluster.network
    if network.between is None or not network.shared_card:
        return cluster
    between = replace(network.between, bandwidth=network.between.bandwidth / groups)
    return replace(cluster, network=replace(network, between=between))
