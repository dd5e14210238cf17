"""Link and collective measurements on a simulated network must recover that network's parameters."""

import pytest

from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.simulation.calibration.communication import (
    RankHosts,
    SingleRankCommunicator,
    Table,
    fit_link,
    gather_hosts,
    get_repeat_count,
    measure_collectives,
    measure_interface_latency,
    ping_pong,
    run_while_others_sleep,
    to_measured_tables,
)
from anabranch.simulation.calibration.fit import FittedSpeed
from anabranch.simulation.calibration.measurements import Measurements
from anabranch.simulation.calibration.report import ComputeCalibration, build_calibrated_cluster
from anabranch.simulation.cluster import (
    AugmentationSpeed,
    Cluster,
    Link,
    Measured,
    Network,
    NetworkCosts,
    Nodes,
    Placement,
    Speed,
    load_cluster,
)

LINK = Link(latency=2e-6, bandwidth=8e9)


def world(ranks: int, *measured: Measured) -> SimulatedWorld:
    nodes = Nodes(1, 4)
    cluster = Cluster("test", nodes, Network(LINK, interface_latency=3e-6), (), measured=measured)
    return SimulatedWorld(ranks, NetworkCosts(cluster, Placement(nodes, ranks)))


def test_ping_pong_recovers_link_latency_and_bandwidth() -> None:
    samples = world(2).run(lambda comm: ping_pong(comm, 0, 1))[0]
    link = fit_link(samples)
    call = dict(samples)[8] - 8 / LINK.bandwidth - LINK.latency  # overhead of the call itself
    assert call == pytest.approx(3e-6)
    assert link.bandwidth == pytest.approx(LINK.bandwidth, rel=1e-6)
    assert link.latency == pytest.approx(LINK.latency + call, rel=1e-6)


def test_calibrating_a_simulated_cluster_recovers_its_network_parameters() -> None:

    def measure(comm: Communicator) -> tuple[float, Link]:
        return measure_interface_latency(comm), fit_link(ping_pong(comm, 0, 1))

    call, link = world(2).run(measure)[0]
    measurements = Measurements(2, 1, 2, 4, 1.0, call, inside=link)
    computing = ComputeCalibration(FittedSpeed((Speed(1e9),), 0.0, 0.0), 1e9, 4, AugmentationSpeed(1e8))
    cluster = build_calibrated_cluster("again", "", computing, [measurements], load_cluster("laptop"))
    assert cluster.network.interface_latency == pytest.approx(3e-6)
    assert cluster.network.inside.latency == pytest.approx(LINK.latency)
    assert cluster.network.inside.bandwidth == pytest.approx(LINK.bandwidth)


def test_fit_link_recovers_latency_and_bandwidth_from_two_samples() -> None:
    """1 µs and 1 GB/s: 1000 bytes take 2 µs, 9000 bytes 10 µs."""
    link = fit_link([(1000, 2e-6), (9000, 10e-6)])
    assert [link.latency, link.bandwidth] == pytest.approx([1e-6, 1e9])


@pytest.mark.slow
def test_measure_collectives_recovers_known_allreduce_times() -> None:
    known = Measured("allreduce", 3, (4, 16_777_216), (1e-5, 1e-5))

    def measure(comm: Communicator) -> Table:
        return measure_collectives(comm)

    table = world(3, known).run(measure)[0]
    assert {size: seconds for (name, size), seconds in table.items() if name == "allreduce"} == {
        size: pytest.approx(1e-5) for size in (4, 256, 4096, 65_536, 524_288, 2_097_152, 16_777_216)
    }
    assert {name for name, _ in table} == {"allgather", "allreduce", "barrier", "broadcast"}


def test_measure_interface_latency_recovers_the_call_overhead() -> None:
    assert world(2).run(measure_interface_latency) == pytest.approx([3e-6, 3e-6])


def test_collective_timings_are_grouped_by_operation_and_sorted_by_size() -> None:
    tables = to_measured_tables({("b", 8): 2.0, ("b", 4): 1.0, ("a", 0): 3.0}, ranks=5)
    assert tables == (Measured("a", 5, (0,), (3.0,)), Measured("b", 5, (4, 8), (1.0, 2.0)))


def test_network_benchmark_uses_fewer_repetitions_for_larger_messages() -> None:
    assert [get_repeat_count(size) for size in (0, 8, 2_000_000, 16_000_000)] == [50, 50, 15, 5]


def test_idle_ranks_wait_while_the_selected_rank_runs_alone() -> None:
    def program(comm: Communicator) -> tuple[int | None, float]:
        def work() -> int:
            alone = SingleRankCommunicator(comm)
            assert (alone.rank, alone.size) == (0, 1)
            return comm.rank

        return run_while_others_sleep(comm, [1], work), comm.clock()

    results = world(3).run(program)
    assert [result for result, _ in results] == [None, 1, None]
    assert results[0][1] > 0  # the wake-up message takes time


def test_benchmark_rank_pairs_are_chosen_within_and_between_nodes() -> None:
    one, two = RankHosts(("a", "a", "a"), 4), RankHosts(("a", "b", "b"), 4)
    assert (one.nodes, one.max_per_node, one.inside, one.between) == (1, 3, (0, 1), None)
    assert (two.nodes, two.max_per_node, two.inside, two.between) == (2, 2, (1, 2), (0, 1))
    assert RankHosts(("a", "b"), 1).inside is None


def test_cores_shared_by_ranks_of_one_host_are_counted_once() -> None:
    """Two ranks are bound to one core each, and the third may use both cores."""
    bound = [[0], [1], [0, 1]]
    hosts = SimulatedWorld(3).run(lambda comm: gather_hosts(comm, bound[comm.rank]))
    assert hosts[0] == hosts[2]
    assert (hosts[0].cores, hosts[0].max_per_node) == (2, 3)
