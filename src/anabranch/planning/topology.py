"""The division of a cluster into workers, and the network as the workers see it."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from anabranch.comm.costs import CollectiveCost, Transfer
from anabranch.comm.long_link import SMALL_BYTES
from anabranch.errors import UsageError, flag
from anabranch.simulation.cluster import Cluster, Link, NetworkCosts, Straggling, customize_cluster, load_cluster
from anabranch.simulation.cluster.network import NetworkLinks
from anabranch.simulation.cluster.rounds import get_internode_link
from anabranch.utils.accelerators import get_accelerator

RELAY_CAPACITY = 1.3e9 / 8
"""The bytes per second that a coordinator passes on with one core, as `benchmarks/sites/relay.py` measures them."""

_LINK_NAMES = {"between_sites": "between sites", "between": "between nodes", "inside": "within a node"}


def replace_gpu(cluster: Cluster, name: str) -> Cluster:
    """Return `cluster` with GPUs of the model `name`. Their number and all links stay the same."""
    _check_has_gpus(cluster, "gpu")
    try:
        gpu = get_accelerator(str(name))
    except UsageError as error:
        if str(name).isdecimal():
            raise UsageError(
                f"{flag('gpu')} takes a model, such as h200. For a number of GPUs, pass {flag('gpus', name)}."
            ) from None
        raise UsageError(f"{error.marked} Describe another GPU under [nodes.accelerator] in a cluster file.") from None
    return replace(cluster, nodes=replace(cluster.nodes, accelerator=gpu))


def _check_has_gpus(cluster: Cluster, option: str) -> None:
    if not cluster.nodes.accelerators:
        raise UsageError(
            f"{cluster.name} has no GPUs. For GPUs on a slower network, set the bandwidth of a GPU cluster, as in "
            f"{flag('cluster', 'h100')} {flag('bandwidth', '10Gbit/s')}. To plan for CPUs, remove {flag(option)} and "
            f"use {flag('nodes')} or {flag('workers')}."
        )


def resize_cluster(
    cluster: Cluster, nodes: int | None, gpus: int | None, sites: int | None, link: dict[str, Any]
) -> Cluster:
    """Return `cluster` with these total numbers of nodes or GPUs and of sites, and the `link` of `customize_cluster`.

    A cluster that had no sites gets one node per site by default, and the link of the preset `h100-sites`. Unless
    `sites` is given, a last site with fewer nodes keeps its size.
    """
    per_node, per_site = cluster.nodes.accelerators, cluster.nodes.per_site
    if gpus is not None:
        _check_has_gpus(cluster, "gpus")
        per_node = min(per_node, max(1, gpus // (nodes or sites or 1)))
        if gpus % per_node or nodes not in (None, gpus // per_node):
            raise UsageError(
                f"{flag('gpus')} {gpus} cannot be divided equally among {nodes or 'the'} nodes of {cluster.name}, "
                f"which have {cluster.nodes.accelerators} GPUs each. Use a multiple of the nodes' size."
            )
        nodes, cluster = gpus // per_node, replace(cluster, nodes=replace(cluster.nodes, accelerators=per_node))
    nodes = nodes or (sites * (per_site or 1) if sites and (per_site or sites > 1) else cluster.nodes.count)
    if sites and nodes % sites:
        raise UsageError(
            f"{nodes} nodes cannot be divided equally among {sites} sites. Change {flag('sites')}, or list the GPUs of "
            "each site in it, as in 64xh100,16xh100."
        )
    per_site = nodes // sites if sites else per_site or nodes
    wide = (
        (cluster.network.between_sites or load_cluster("h100-sites").network.between_sites)
        if per_site < nodes
        else None
    )
    cluster = replace(
        customize_cluster(cluster, nodes=nodes),
        nodes=replace(cluster.nodes, count=nodes, per_site=per_site if wide else None),
        network=replace(cluster.network, between_sites=wide),
    )
    return customize_cluster(cluster, **link)


@dataclass(frozen=True)
class RelayLink:
    """A coordinator that relays all traffic, on a link of `bandwidth` bytes per second. With None, it is at a site.

    The link of that site is `headroom` times as fast as the slowest.
    """

    bandwidth: float | None = None
    headroom: float = 1.0

    def limit(self, link: Link, workers: int, sites: int) -> Link:
        """Return the link that each of the `workers` has when all send at once. Each of the `sites` has `link`.

        The result is for an equal part of the bytes of a mean, although a coordinator's own site sends more.
        """
        neighbors = workers / sites
        if self.bandwidth is None:  # The link of its own site carries one update to and from each other worker.
            updates = max(neighbors, (workers - neighbors) / self.headroom)
            rate = link.bandwidth / updates * max(1, 2 * (workers - 1) / workers)
            hops = 1 if sites == 2 else 2
        else:
            rate, hops = min(link.bandwidth / neighbors, self.bandwidth / workers), 2
        return Link(hops * link.latency, min(rate, RELAY_CAPACITY / workers))

    @property
    def exits(self) -> int:
        """The number of times that a byte between two sites leaves a site or the coordinator."""
        return 1 if self.bandwidth is None else 2


@dataclass(frozen=True)
class Topology:
    """A cluster that is divided into `workers` workers of `size` consecutive GPUs or CPU processes each.

    With a `relay`, the traffic on the outermost link passes through a coordinator.

    Raises:
        UsageError: If a worker would span sites, or have a part of a node or site and reach into the next one.
    """

    cluster: Cluster
    workers: int
    size: int
    relay: RelayLink | None = None

    def __post_init__(self) -> None:
        nodes = self.cluster.nodes
        units = (nodes.accelerators, nodes.accelerators * (nodes.per_site or 1)) if nodes.accelerator else ()
        if units and nodes.sites > 1 and self.size > units[1]:
            raise UsageError(
                f"A worker of {self.size} GPUs would span several sites of {units[1]} GPUs. Use {flag('workers')} "
                f"{nodes.sites} or more."
            )
        if self.workers > 1 and any(unit % self.size and self.size % unit for unit in units):
            raise UsageError(
                f"Workers of {self.size} GPUs do not line up with the nodes and sites of {self.cluster.name}. Change "
                f"{flag('workers')} so that each has an equal part of a node or of a site."
            )

    @property
    def per_node(self) -> int:
        """The number of workers on a node. CPU workers are spread over all nodes."""
        nodes = self.cluster.nodes
        return max(1, nodes.accelerators // self.size) if nodes.accelerator else -(-self.workers // nodes.count)

    @property
    def span(self) -> int:
        """The number of nodes of a worker."""
        nodes = self.cluster.nodes
        return max(1, self.size // nodes.accelerators) if nodes.accelerator else 1

    @property
    def link_name(self) -> str:
        """The name of the outermost link that the workers use."""
        return _LINK_NAMES[self.link_key]

    @property
    def link(self) -> Link:
        """The outermost link that the workers use, with the bandwidth of a whole site, node or GPU."""
        network = self.cluster.network
        if self.link_key == "between":
            link = get_internode_link(network)
            return replace(link, bandwidth=link.bandwidth * network.nics)
        return network.inside if self.link_key == "inside" or not network.between_sites else network.between_sites

    def share_link(self, scale: float = 1.0) -> Link:
        """Return the link that each worker has while all of them send, if `link` has `scale` times its bandwidth."""
        link = _widen(self.link, scale)
        return self.relay.limit(link, self.workers, self.ends) if self.relay else _widen(link, self.ends / self.workers)

    @property
    def link_key(self) -> str:
        """The field of `Network` that holds `link`."""
        last_node = -(-self.workers // self.per_node) * self.span - 1
        return "between_sites" if self.cluster.nodes.site(last_node) else "between" if last_node else "inside"

    @property
    def ends(self) -> int:
        """The number of sites, or else of workers, that each have a `link` of their own."""
        return self.get_site(self.workers - 1) + 1 if self.link_key == "between_sites" else self.workers

    def get_site(self, worker: int) -> int:
        """Return the site of the first node of `worker`."""
        return self.cluster.nodes.site(self._get_nodes(worker)[0])

    def _get_nodes(self, worker: int) -> range:
        first = worker // self.per_node * self.span
        return range(first, first + self.span)

    def find_slowed_ranks(self, law: Straggling, servers: int = 0) -> tuple[int, ...]:
        """Return the ranks of the workers that `law` affects on any of their nodes. `servers` ranks precede them."""
        return tuple(
            servers + worker
            for worker in range(self.workers)
            if any(law.concerns(servers + worker, node) for node in self._get_nodes(worker))
        )

    def _merge_stragglers(self, servers: int) -> Iterator[Straggling]:
        """Yield the cluster's straggler laws, with the ranks of the affected workers in place of their nodes."""
        constant = []
        for law in self.cluster.stragglers:
            if not law.nodes:
                yield law
            elif law.law in ("constant", "slow-node"):
                constant.append(law)
            elif ranks := self.find_slowed_ranks(law, servers):
                yield replace(law, ranks=ranks, nodes=())
        for worker in range(self.workers if constant else 0):
            rank = servers + worker
            # The nodes of a worker wait for each other in every step, so the slowest one sets its speed.
            factors = (math.prod(x.factor for x in constant if x.concerns(rank, n)) for n in self._get_nodes(worker))
            if (factor := max(factors)) != 1:
                yield Straggling("constant", factor, ranks=(rank,))

    def merge_workers(self, scale: float = 1.0, servers: int = 0) -> Cluster:
        """Return the cluster on which each worker is one rank, with the links of all its GPUs and NICs.

        `scale` multiplies the bandwidth of `link`. Each of the `servers` gets the hardware of one more worker.
        Failures are removed.
        """
        nodes, network = self.cluster.nodes, self.cluster.network
        if link := getattr(network, self.link_key):
            network = replace(network, **{self.link_key: _widen(link, scale)})  # type: ignore[arg-type]
        nodes = replace(nodes, count=-(-(self.workers + servers) // self.per_node))
        if nodes.accelerator:
            between = network.between and _widen(network.between, network.nics * self.span)
            inside = _widen(network.inside, min(self.size, nodes.accelerators))
            network = replace(network, inside=inside, between=between, nics=1)
            nodes = replace(nodes, accelerators=self.per_node, cores=self.per_node, processes=(), slowdown=())
        if self.relay:
            limited = self.relay.limit(getattr(network, self.link_key), self.workers, self.ends)
            network = replace(network, **{self.link_key: limited})  # type: ignore[arg-type]
        if nodes.per_site:
            is_relayed = self.relay and self.link_key == "between_sites"  # Even neighbors then meet at the relay.
            nodes = replace(nodes, per_site=1 if is_relayed else nodes.per_site // self.span)
        stragglers = tuple(self._merge_stragglers(servers))
        return replace(self.cluster, nodes=nodes, network=network, stragglers=stragglers, failures=())


def _widen(link: Link, factor: float) -> Link:
    return replace(link, bandwidth=link.bandwidth * factor)


class SiteTraffic(NetworkLinks):
    """A simulated network that counts the bytes that leave a site. `sites` holds the site of each rank.

    Every mean takes `commit_seconds` longer. A mean from messages has two phases, which share them.
    """

    def __init__(self, costs: NetworkCosts, sites: Sequence[int], commit_seconds: float = 0.0) -> None:
        super().__init__(costs)
        self._site_of, self._commit_seconds, self.bytes = sites, commit_seconds, 0.0

    def links(self) -> "SiteTraffic":
        """Return `self`, so that it serves as the cost model of one simulation."""
        return self

    def collective(self, operation: str, size: int, ranks: Sequence[int], now: float) -> CollectiveCost:
        cost = self._count(super().collective(operation, size, ranks, now), ranks)
        is_mean = operation == "allreduce" and size > SMALL_BYTES
        return cost._replace(seconds=cost.seconds + self._commit_seconds) if is_mean else cost

    def half_precision_collective(self, operation: str, size: int, ranks: Sequence[int], now: float) -> CollectiveCost:
        return self._count(super().half_precision_collective(operation, size, ranks, now), ranks)

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        if self._site_of[source] != self._site_of[to]:
            self.bytes += size * (2 if operation == "get_accumulate" else 1)
        transfer = super().transfer(operation, size, source, to, now)
        return transfer._replace(end=transfer.end + self._commit_seconds / 2)

    def _count(self, cost: CollectiveCost, ranks: Sequence[int]) -> CollectiveCost:
        if len(ranks) > 1:  # Of the n - 1 edges of a tree over the ranks, s - 1 connect their s sites.
            self.bytes += cost.sent * len(ranks) * (len({self._site_of[rank] for rank in ranks}) - 1) / (len(ranks) - 1)
        return cost
