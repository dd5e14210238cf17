"""Turn the hardware columns of published measurements into clusters, and predict the rows of `collectives.csv`.

`published_scaling.py` uses this module. Only the columns that describe hardware and software are read, and nothing is
calibrated: what a row does not state comes from the typical values below.
"""

import re
import sys
from collections.abc import Iterable, Mapping
from dataclasses import replace

from anabranch.errors import UsageError
from anabranch.simulation.cluster import Accelerator, Cluster, Link, Network, Nodes, get_accelerator, predict_collective
from anabranch.simulation.cluster.description import Allreduce, Interconnect

Row = Mapping[str, str]

# One-way latencies in seconds. EFA bypasses the kernel like RDMA, but runs on a cloud's Ethernet.
NVLINK_LATENCY, PCIE_LATENCY, SHARED_MEMORY_LATENCY = 1e-6, 2e-6, 0.5e-6
RDMA_LATENCY, ETHERNET_LATENCY = 2e-6, 25e-6

# Bytes per second. PCIe has 16 lanes, and the node is a server with two sockets.
PCIE_BANDWIDTH = {3: 16e9, 4: 31e9, 5: 63e9, 6: 126e9}
CORE_BANDWIDTH, NODE_MEMORY_BANDWIDTH = 10e9, 200e9

# Approximate data sheets of GPUs that `get_accelerator` may lack: the closest known model, and what differs from it.
_SIMILAR: dict[str, tuple[str, dict[str, float]]] = {
    "h200": ("H100", {"memory": 141e9, "memory_bandwidth": 4.8e12}),
    "h800": ("H100", {"nvlink_bandwidth": 200e9}),
    "a800": ("A100", {"nvlink_bandwidth": 200e9}),
    "b200": ("H100", {"memory": 180e9, "memory_bandwidth": 8e12, "nvlink_bandwidth": 900e9}),
    r"[12]080|titan|k80|[mp]40\b": ("T4", {}),
    r"[345]0[6-9]0|a10g?\b|a40\b|a[456]000|l40|6000": ("RTX 4090", {}),
}
_NUMBERS = {"one": 1, "single": 1, "two": 2, "dual": 2, "three": 3, "four": 4, "six": 6, "eight": 8, "sixteen": 16}
_OPERATIONS = {
    "allreduce": "allreduce",
    "reducescatter": "reduce_scatter",
    "allgather": "allgather",
    "broadcast": "broadcast",
    "bcast": "broadcast",
    "reduce": "broadcast",  # the same traffic in the other direction
    "send": "send",
    "sendrecv": "send",
    "p2p": "send",
    "pointtopoint": "send",
}


def cluster_of(row: Row) -> Cluster:
    """Return the cluster that a row of `steps.csv` or `collectives.csv` describes.

    Raises:
        UsageError: If the row has several nodes and no network rate.
    """
    per_node = int(_read_number(row, "gpus_per_node") or _read_number(row, "ranks_per_node") or 1)
    count = int(_read_number(row, "nodes") or -(-_read_number(row, "gpus") // per_node) or 1)
    device, software = _read_text(row, "gpu", "device"), _read_text(row, "library", "framework")
    is_cpu = re.search(r"cpu|xeon|epyc|graviton", device) or (not device and "ccl" not in software and "gpu" not in row)
    if is_cpu:
        nodes = Nodes(count, per_node, memory_bandwidth=NODE_MEMORY_BANDWIDTH)
        network = Network(Link(SHARED_MEMORY_LATENCY, CORE_BANDWIDTH), add_bandwidth=CORE_BANDWIDTH)
    else:
        gpu = find_accelerator(device)
        nodes = Nodes(count, per_node, accelerator=gpu, accelerators=per_node)
        interconnect, inside = _read_inside_link(_read_text(row, "intra_node_link"), gpu)
        network = Network(inside, interconnect=interconnect)
    library: Allreduce = "gloo" if "gloo" in software and "nccl" not in software else "mpi" if is_cpu else "nccl"
    return Cluster("published", nodes, _add_nics(replace(network, allreduce=library), row, count))


def find_accelerator(name: str) -> Accelerator:
    """Return the data sheet of the GPU `name`, or else of the most similar one, or else of an A100."""
    for candidate in (name, *re.findall(r"\b[a-z]\d+", name.lower())):
        try:
            return get_accelerator(candidate)
        except UsageError:
            continue
    model, changes = next((like for key, like in _SIMILAR.items() if re.search(key, name.lower())), ("A100", {}))
    return replace(get_accelerator(model), name=name or model, **changes)


def predict_collectives(rows: Iterable[Row]) -> list[float | None]:
    """Return the predicted seconds of each row of `collectives.csv`, or None if it cannot be expressed."""
    predictions: list[float | None] = []
    for index, row in enumerate(rows, 1):
        try:
            predictions.append(_predict_row(row))
        except (UsageError, ValueError) as error:
            print(f"Collective {index} cannot be expressed: {error}", file=sys.stderr)
            predictions.append(None)
    return predictions


def _predict_row(row: Row) -> float:
    cluster, name = cluster_of(row), _read_text(row, "operation") or "allreduce"
    operation = _OPERATIONS.get(re.sub(r"[^a-z2]|perf$|^osu|^mpi", "", name), name)
    per_node, nbytes = cluster.nodes.devices, float(row.get("bytes") or "")
    return predict_collective(cluster, operation, nbytes, cluster.nodes.count * per_node, per_node)


def _read_inside_link(text: str, gpu: Accelerator) -> tuple[Interconnect, Link]:
    has_nvlink = re.search(r"(?<!no )(?<!without )(nvlink|nvswitch)|xgmi|infinity", text)
    if has_nvlink or (gpu.nvlink_bandwidth and not re.search("pci|none|nvlink", text)):
        bandwidth = gpu.nvlink_bandwidth or 50e9  # a bridge between two cards
        # Boards with an A100 or later have a switch, unless the row says otherwise.
        is_mesh = "switch" not in text and ("mesh" in text or 50e9 < bandwidth < 200e9)
        return "nvlink" if is_mesh else "nvswitch", Link(NVLINK_LATENCY, bandwidth)
    version = re.search(r"(?:pcie|gen)\W*([3-6])", text)
    bandwidth = PCIE_BANDWIDTH[int(version[1])] if version else gpu.pcie_bandwidth or PCIE_BANDWIDTH[3]
    if lanes := re.search(r"x(4|8)\b", text):
        bandwidth *= int(lanes[1]) / 16
    if re.search(r"(no|without) (peer|p2p)|(peer|p2p) (disabled|off)", text):
        bandwidth /= 2  # Each byte is copied to the host, and from there to the other GPU.
    return "pcie", Link(PCIE_LATENCY, bandwidth)


def _add_nics(network: Network, row: Row, nodes: int) -> Network:
    text, gigabits = _read_text(row, "network"), _read_number(row, "network_gbit_per_node")
    if not gigabits:
        if nodes > 1:
            raise UsageError(f"The row has {nodes} nodes, but no network_gbit_per_node. Fill in that column.")
        return network
    is_fabric = re.search(r"infiniband|\bib\b|\b[efhn]dr|roce|rdma|\befa|slingshot|omni|aries|tcpx|gpudirect", text)
    # Without a named protocol, Ethernet above 100 Gbit/s is only built with RDMA.
    is_tcp = re.search(r"tcp\b|ipoib|socket|(no|without) (rdma|efa)", text) or (not is_fabric and gigabits <= 100)
    latency = ETHERNET_LATENCY if is_tcp or re.search(r"\befa|tcpx", text) else RDMA_LATENCY
    stated = re.search(rf"\b(\d+|{'|'.join(_NUMBERS)})[ -](?:[a-z][\w-]* )?(?:adapter|port|nic|hca|card|rail)", text)
    # No common NIC is faster than 400 Gbit/s, or than 100 with TCP.
    nics = int(_NUMBERS.get(stated[1], stated[1])) if stated else int(-(-gigabits // (100 if is_tcp else 400)))
    between = Link(latency + _read_number(row, "added_delay_ms") / 1e3, gigabits * 1e9 / 8 / nics)
    return replace(network, between=between, nics=nics, transport="tcp" if is_tcp else "rdma")


def _read_text(row: Row, *columns: str) -> str:
    return " ".join(row.get(column) or "" for column in columns).strip().lower()


def _read_number(row: Row, column: str) -> float:
    """Return the number in a cell, or 0 if the cell is missing or has none."""
    try:
        return float(row.get(column) or 0)
    except ValueError:
        return 0.0
