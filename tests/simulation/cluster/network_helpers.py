"""A network whose costs are exact binary numbers: 64 bytes take 4 s inside a node and 8 s between nodes."""

from dataclasses import dataclass

from anabranch.comm.layout import Shape
from anabranch.simulation.cluster.description import Allreduce, Cluster, Link, Measured, Network, Nodes
from anabranch.simulation.cluster.rounds import Round

INSIDE = Link(latency=1.0, bandwidth=16.0)
BETWEEN = Link(latency=4.0, bandwidth=8.0)


def network(shared_card: bool = True, allreduce: Allreduce = "ordered", call: float = 0.0) -> Network:
    """Return a network with round numbers. Its latency of seconds stands for a short link."""
    return Network(
        INSIDE, BETWEEN, shared_card, allreduce, add_bandwidth=64.0, interface_latency=call, long_links=False
    )


def cluster(net: Network, *measured: Measured) -> Cluster:
    return Cluster("test", Nodes(count=8, cores=8), net, (), measured=measured)


def block(ranks: int, per_node: int) -> Shape:
    return Shape(ranks, -(-ranks // per_node), per_node)


def flat(ranks: int) -> Shape:
    return block(ranks, ranks)


@dataclass(frozen=True)
class Block:
    """Block placement with `max_per_node` consecutive ranks on each node."""

    ranks: int
    max_per_node: int

    @property
    def nodes_used(self) -> int:
        return block(self.ranks, self.max_per_node).nodes

    def node(self, rank: int) -> int:
        return rank // self.max_per_node


def count_round(pairs: list[tuple[int, int]], per_node: int) -> Round:
    """Return the `Round` for (source, destination) pairs, by counting the messages that leave each node."""
    leaving = [source // per_node for source, to in pairs if source // per_node != to // per_node]
    return Round(max(map(leaving.count, leaving), default=0), len(leaving) < len(pairs))
