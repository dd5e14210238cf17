"""The placement of a comparison's workers on both sides of the link that the user described."""

from dataclasses import replace

from anabranch.errors import UsageError
from anabranch.experiments.comparison.options import CompareArguments
from anabranch.simulation.cluster import Cluster, Placement
from anabranch.simulation.cluster.customize import get_outermost_link
from anabranch.utils.fields import DefaultInt
from anabranch.utils.formatting import format_bit_rate, format_count, format_duration


def with_worker_per_site(options: CompareArguments) -> CompareArguments:
    """Return `options` with one worker for each of several `--sites`, as in a plan, unless `--workers` is set."""
    if options.sites and options.sites > 1 and isinstance(options.parallel.workers, DefaultInt):
        return options.with_options(workers=options.sites)
    return options


def spread_over_link(options: CompareArguments) -> Cluster:
    """Return the cluster of `options`, rearranged if its workers would not use the link that the user described.

    Workers fill one node and one site before the next, so a few of them never cross that link. They then get a node
    each, and the sites shrink. An explicit `--nodes` or `--tasks-per-node` is kept.
    """
    if options.sites and options.sites > 1:
        return _divide_among_sites(options, options.sites)
    cluster = options.make_cluster()
    if not _has_own_link(options) or _crosses_link(cluster, options):
        return cluster
    nodes = cluster.nodes
    if options.nodes is None:
        nodes = replace(nodes, count=nodes.count if nodes.count > 1 else _count_ranks(options), spread=True)
    used = Placement(nodes, _count_ranks(options), options.tasks_per_node).nodes_used
    if nodes.per_site and used <= nodes.per_site:
        nodes = replace(nodes, per_site=-(-used // max(2, nodes.sites)))
    return replace(cluster, nodes=nodes)


def _divide_among_sites(options: CompareArguments, sites: int) -> Cluster:
    """Return the cluster of `options` with the same number of workers at each site."""
    workers, ranks = options.parallel.workers, _count_ranks(options) // sites
    if workers % sites:
        raise UsageError(f"{workers} workers cannot be divided equally among {sites} sites. Change --workers.")
    if options.nodes is None:
        capacity = max(1, options.tasks_per_node or options.make_cluster().nodes.devices)
        per_site = next(count for count in range(-(-ranks // capacity), ranks + 1) if ranks % count == 0)
        options = replace(options, nodes=sites * per_site)
    cluster = options.make_cluster()
    nodes = replace(cluster.nodes, spread=True)
    per_node = Placement(nodes, ranks * sites, options.tasks_per_node).node_capacity
    if ranks % per_node:
        raise UsageError(
            f"Each site has {format_count(ranks, 'rank')}, which cannot be placed {per_node} to a node. Change "
            f"{'--tasks-per-node' if options.tasks_per_node else '--nodes'} or --workers."
        )
    return replace(cluster, nodes=replace(nodes, per_site=ranks // per_node))  # Unused nodes must not fill a site.


def describe_network(cluster: Cluster, options: CompareArguments) -> str:
    """Return a sentence that says where the workers are, and whether they use the outermost link of `cluster`."""
    used, workers = _count_nodes(cluster, options), options.parallel.workers
    if (link := get_outermost_link(cluster)) is None:
        return ""
    speed = f"{format_bit_rate(link.bandwidth)}, latency {format_duration(link.latency)}"
    if _crosses_link(cluster, options):
        sites = cluster.nodes.site(used - 1) + 1
        where = format_count(sites, "site") if cluster.nodes.per_site else format_count(used, "node")
        return f"The {workers} workers are on {where}, linked at {speed}."
    if used == 1:
        return f"All {workers} workers are on one node, so the network ({speed}) is not used."
    return f"All {workers} workers are at one site, so the link between sites ({speed}) is not used."


def _has_own_link(options: CompareArguments) -> bool:
    return options.bandwidth is not None or options.latency is not None


def _count_ranks(options: CompareArguments) -> int:
    return options.parallel.workers * options.parallel.model_parallel_size


def _count_nodes(cluster: Cluster, options: CompareArguments) -> int:
    return Placement(cluster.nodes, _count_ranks(options), options.tasks_per_node).nodes_used


def _crosses_link(cluster: Cluster, options: CompareArguments) -> bool:
    return _count_nodes(cluster, options) > (cluster.nodes.per_site or 1)
