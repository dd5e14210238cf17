"""Identities and limits of `predict_collective`, and its agreement with the simulator."""

from dataclasses import replace

import pytest
from network_helpers import Block, block, cluster, network

from anabranch.errors import UsageError
from anabranch.simulation.cluster import Cluster, Link, NetworkCosts, load_cluster, predict_collective
from anabranch.simulation.cluster.description import Allreduce
from anabranch.simulation.cluster.sharing import get_group_network

HUGE = 2**40  # So large that latency does not count.
OPERATIONS = ("allreduce", "reduce_scatter", "allgather", "broadcast", "send")


@pytest.fixture(scope="module")
def a100() -> Cluster:
    return load_cluster("a100")


@pytest.fixture(scope="module")
def sites() -> Cluster:
    return load_cluster("h100-sites")


@pytest.mark.parametrize("name", ["v100", "h100", "h100-sites", "ethernet-10g"])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_time_and_achieved_bandwidth_grow_with_size(name: str, operation: str) -> None:
    hardware = load_cluster(name)
    if hardware.network.allreduce == "ordered":  # It switches algorithms at fixed sizes, so its time can drop there.
        hardware = replace(hardware, network=replace(hardware.network, allreduce="mpi"))
    for ranks in (2, 3, 16, 100):
        times = [predict_collective(hardware, operation, 32**power, ranks) for power in range(2, 7)]
        assert times == sorted(times)
        assert times[0] / 32**2 > times[-1] / 32**6


def test_ring_allreduce_is_a_reduce_scatter_and_an_allgather(a100: Cluster) -> None:
    whole, first, second = (predict_collective(a100, operation, HUGE, 64) for operation in OPERATIONS[:3])
    assert first == second
    assert whole == pytest.approx(first + second, rel=1e-3)
    assert whole == pytest.approx(2 * 63 / 64 * HUGE / (0.92 * 8 * 25e9), rel=1e-3)


def test_latency_of_a_small_allreduce_grows_with_the_logarithm_of_the_nodes(a100: Cluster) -> None:
    small, medium, large = (predict_collective(a100, "allreduce", 0, ranks) for ranks in (64, 512, 4096))
    assert large - medium == pytest.approx(medium - small)


def test_groups_share_a_nic_only_if_they_have_none_of_their_own(a100: Cluster) -> None:
    def predict(hardware: Cluster, per_node: int, groups: int) -> float:
        return predict_collective(hardware, "allgather", HUGE, 512 * per_node, per_node, concurrent=groups)

    one_nic = replace(a100, network=replace(a100.network, nics=1))
    assert predict(a100, 1, 8) == predict(a100, 1, 1) == predict(one_nic, 1, 1)
    assert predict(a100, 1, 1) == pytest.approx(8 * predict(a100, 8, 1), rel=0.02)
    assert predict(one_nic, 1, 8) == pytest.approx(8 * predict(one_nic, 1, 1), rel=0.01)


def test_cpu_ranks_share_the_memory_bandwidth() -> None:
    free = cluster(network(allreduce="mpi"))
    bound = replace(free, nodes=replace(free.nodes, memory_bandwidth=8.0))
    assert get_group_network(free, block(16, 8), 1) == free.network
    # Each rank passes 4 times over the bytes of both halves, and 3 times over those that it adds.
    assert predict_collective(bound, "allreduce", HUGE, 8) == pytest.approx(11 * 7 * HUGE / 8.0)


def test_latency_slows_gloo_but_not_nccl_for_large_tensors() -> None:
    def get_slowdown(library: Allreduce) -> float:
        near, far = (
            cluster(replace(network(), allreduce=library, between=Link(latency, 125e6))) for latency in (25e-6, 0.01)
        )
        return predict_collective(far, "allreduce", HUGE, 4, 1) / predict_collective(near, "allreduce", HUGE, 4, 1)

    assert get_slowdown("nccl") == pytest.approx(1)
    assert get_slowdown("gloo") > 1.5


def test_a_site_sends_the_same_bytes_as_one_group_or_as_shards(sites: Cluster) -> None:
    whole = predict_collective(sites, "allreduce", HUGE, 64)
    assert whole == pytest.approx(2 * 7 / 8 * HUGE / (0.88 * 125e6), rel=1e-3)
    assert predict_collective(sites, "allreduce", HUGE / 8, 8, 1, concurrent=8) == pytest.approx(whole, rel=1e-3)


@pytest.mark.parametrize("ranks", [1, 3, 16, 64])
def test_simulator_uses_the_predicted_times_and_counts_the_bytes_of_a_ring(sites: Cluster, ranks: int) -> None:
    links = NetworkCosts(sites, Block(64, 8)).links()
    cost = links.collective("allreduce", 2**20, range(ranks), 0.0)
    assert cost.seconds == predict_collective(sites, "allreduce", 2**20, ranks)
    assert cost.sent == pytest.approx(2 * (ranks - 1) / ranks * 2**20)
    assert links.collective("allgather", 2**20, range(ranks), 0.0).sent == pytest.approx((ranks - 1) * 2**20)


def test_simulator_finds_the_sites_of_a_scattered_group(sites: Cluster) -> None:
    paired = replace(sites, nodes=replace(sites.nodes, per_site=2))
    links = NetworkCosts(paired, Block(64, 8)).links()
    near, far = (links.collective("allreduce", 2**20, (0, other), 0.0).seconds for other in (8, 16))
    assert near < 0.001 < 0.1 < far == predict_collective(paired, "allreduce", 2**20, 2, 1, sites=2)


def test_messages_queue_at_the_link_of_a_site_but_not_at_separate_nics(sites: Cluster, a100: Cluster) -> None:
    def send_two(hardware: Cluster) -> list[float]:
        links = NetworkCosts(hardware, Block(16, 8)).links()
        return [links.transfer("send", 125_000_000, rank, rank + 8, 0.0).end for rank in (0, 1)]

    # A long link reaches 0.88 of the nominal rate and loses 0.2 s per burst to recovery. RDMA reaches 0.92.
    assert send_two(sites) == pytest.approx([0.1 + 1 / 0.88 + 0.2, 0.1 + 2 / 0.88 + 0.4], abs=1e-3)
    assert send_two(a100) == pytest.approx([0.005 / 0.92] * 2, rel=0.01)


def test_only_gpu_of_a_node_sends_through_all_its_nics(a100: Cluster) -> None:
    links = NetworkCosts(replace(a100, nodes=replace(a100.nodes, accelerators=1)), Block(2, 1)).links()
    assert links.transfer("send", 1_000_000_000, 0, 1, 0.0).end == pytest.approx(0.005 / 0.92, rel=0.01)


@pytest.mark.parametrize(
    ("operation", "ranks", "spanned", "message"),
    [("alltoall", 8, 1, "alltoall"), ("send", 0, 1, "ranks"), ("send", 8, 2, "cannot span"), ("send", 9, 2, "no link")],
)
def test_invalid_groups_are_rejected(a100: Cluster, operation: str, ranks: int, spanned: int, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        predict_collective(a100, operation, 1, ranks, sites=spanned)
