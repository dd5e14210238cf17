"""The effect of the `allreduce` option on a simulated cluster."""

from dataclasses import replace

from anabranch.comm.native import AllreduceMode
from anabranch.errors import flag
from anabranch.simulation.cluster import Cluster
from anabranch.simulation.cluster.sharing import get_allreduce
from anabranch.utils.notices import notice


def with_allreduce(cluster: Cluster, mode: AllreduceMode) -> Cluster:
    """Return `cluster` with the allreduce that the option `mode` asks for. "auto" keeps the cluster's own."""
    described = cluster.network.allreduce
    if mode == "auto":
        return cluster
    library = get_allreduce(cluster)
    if mode == "native" and library in ("nccl", "gloo", "mpi"):
        is_far = cluster.network.between_sites is not None  # The library then also crosses that link.
        return replace(cluster, network=replace(cluster.network, long_links=False)) if is_far else cluster
    if cluster.nodes.accelerator is not None:
        notice(f"{flag('allreduce', mode)} does not change the times on {cluster.name}, whose GPUs use {library}.")
        return cluster
    network = replace(cluster.network, allreduce="cheapest" if mode == "native" else "ordered")
    if described not in ("ordered", network.allreduce):
        notice(f'{flag("allreduce", mode)} overrides the setting allreduce = "{described}" of {cluster.name}.')
    if mode == "native" and any(table.operation == "allreduce" for table in cluster.measured):
        notice(
            f"Within a node, {cluster.name} keeps its measured allreduce times, although they were not measured with "
            f"{flag('allreduce', mode)}."
        )
    return replace(cluster, network=network)
