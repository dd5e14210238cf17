"""Cost model of collectives other than allreduce, and interpolation of measured times."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from network_helpers import block, cluster, flat, network

from anabranch.errors import UsageError
from anabranch.simulation.cluster.collectives import (
    OPERATIONS,
    Shape,
    allgather_doubling,
    allgather_ring,
    binomial,
    bruck,
    get_collective_cost,
    interpolate,
    scatter_allgather,
)
from anabranch.simulation.cluster.description import Allreduce, Measured

SHAPES = st.integers(1, 70).flatmap(lambda ranks: st.builds(block, st.just(ranks), st.integers(1, ranks)))
NAMES = st.sampled_from(["allreduce", *OPERATIONS])


@pytest.mark.parametrize(
    ("operation", "seconds", "sent", "algorithm"),
    [
        ("allgather", 2 * 1 + 3 * 4, 3 * 64, "recursive doubling"),
        ("broadcast", 2 * (1 + 4), 3 * 64 / 4, "binomial tree"),
        ("barrier", 2, 0, "dissemination"),
        ("gather", 2 * 1 + 3 * 4, (1 + 1 + 2) * 64 / 4, "binomial tree"),
        ("split", 2 * 1 + 3 * 1, 48, "recursive doubling"),
        ("window", 2 * 1 + 3 * 1 + 2, 48, "recursive doubling and dissemination"),
        ("window's close", 7, 48, "recursive doubling and dissemination"),
        ("shrink", 3 * 2, 0, "agreement"),
    ],
)
def test_collective_costs_match_hand_calculation_for_four_ranks_on_one_node(
    operation: str, seconds: float, sent: float, algorithm: str
) -> None:
    assert get_collective_cost(cluster(network()), operation, 64, flat(4)) == (seconds, sent, algorithm)


def test_collective_times_match_hand_calculation_for_four_ranks_on_two_nodes() -> None:
    net, shape = network(), block(4, 2)
    assert allgather_ring(net, shape, 64).seconds == 3 * (4 + 8)
    assert allgather_doubling(net, shape, 64).seconds == (1 + 4) + (4 + 2 * 16)
    assert bruck(net, shape, 64).seconds == (4 + 8) + (4 + 2 * 16)
    assert binomial(net, shape, 64).seconds == (1 + 4) + (4 + 8)
    assert scatter_allgather(net, shape, 64).seconds == (1 + 1) + (4 + 4) + 3 * (4 + 2)
    assert get_collective_cost(cluster(net), "barrier", 0, shape).seconds == 4 + 4
    assert get_collective_cost(cluster(net), "gather", 64, shape).seconds == (1 + 4) + (4 + 16)


def test_allgather_and_broadcast_costs_match_hand_calculation_for_three_ranks() -> None:
    net = network()
    assert bruck(net, flat(3), 64)[:2] == (2 * 1 + 2 * 4, 128)
    assert allgather_ring(net, flat(3), 64).seconds == 2 * 5
    assert (
        get_collective_cost(cluster(net), "allgather", 64, flat(3)).algorithm == "Bruck"
    )  # recursive doubling needs a power of two
    assert binomial(net, flat(3), 48)[:2] == (2 * (1 + 3), 32)
    # The scatter sends 16 bytes twice, each chunk one hop; the ring does 2 rounds of 16.
    assert scatter_allgather(net, flat(3), 48)[:2] == (2 * (1 + 1) + 2 * (1 + 1), 2 * 16 / 3 + 32)


def test_large_broadcast_uses_scatter_and_ring_instead_of_a_tree() -> None:
    assert get_collective_cost(cluster(network()), "broadcast", 64, flat(8)).algorithm == "binomial tree"
    assert get_collective_cost(cluster(network()), "broadcast", 6400, flat(8)).algorithm == "scatter and ring"


def test_call_overhead_is_added_to_collective_time() -> None:
    costly = cluster(network(call=0.5))
    assert get_collective_cost(costly, "allreduce", 64, flat(1)) == (0.5, 0, "")
    assert get_collective_cost(costly, "barrier", 0, flat(4)).seconds == 2.5


@pytest.mark.parametrize(("mode", "seconds"), [("ordered", 2 + 12 + 3), ("cheapest", 10.75), ("master", 28)])
def test_allreduce_time_depends_on_the_algorithm_configured_for_the_cluster(mode: Allreduce, seconds: float) -> None:
    assert get_collective_cost(cluster(network(allreduce=mode)), "allreduce", 64, flat(4)).seconds == seconds


def test_misspelled_operation_raises_with_a_suggestion() -> None:
    with pytest.raises(UsageError, match=r"'barier'.*Did you mean 'barrier'"):
        get_collective_cost(cluster(network()), "barier", 0, flat(2))


@pytest.mark.slow
@given(NAMES.filter(lambda name: name != "allreduce"), SHAPES, st.integers(0, 10**9), st.integers(0, 10**9))
def test_collective_time_and_traffic_never_decrease_with_size(
    operation: str, shape: Shape, size: int, more: int
) -> None:
    small, large = (get_collective_cost(cluster(network()), operation, each, shape) for each in (size, size + more))
    assert 0 <= small.seconds <= large.seconds * (1 + 1e-12)
    assert 0 <= small.sent <= large.sent


TABLE = Measured("allreduce", 4, (100, 10_000, 20_000), (1.0, 100.0, 300.0))


def test_measured_collective_times_take_precedence_over_the_cost_model() -> None:
    measured = cluster(network(call=0.5), TABLE)
    assert get_collective_cost(measured, "allreduce", 100, flat(4)) == (
        1.0,
        300,
        "measured",
    )  # includes the call overhead
    assert get_collective_cost(measured, "allreduce", 100, flat(5)).algorithm != "measured"
    assert get_collective_cost(measured, "allreduce", 100, block(4, 2)).algorithm != "measured"
    assert get_collective_cost(measured, "allgather", 100, flat(4)).algorithm != "measured"
    assert (
        get_collective_cost(cluster(network(allreduce="master"), TABLE), "allreduce", 100, flat(4)).algorithm
        == "master"
    )


@pytest.mark.parametrize(
    ("size", "seconds"),
    [(0, 1), (100, 1), (1000, 10), (10_000, 100), (20_000, 300), (30_000, 300 + 10_000 * 200 / 10_000)],
)
def test_measured_times_are_interpolated_and_extrapolated_by_size(size: int, seconds: float) -> None:
    assert interpolate(TABLE, size) == pytest.approx(seconds, rel=1e-12)


def test_collective_time_can_be_estimated_from_a_single_measurement() -> None:
    assert interpolate(Measured("barrier", 4, (0,), (3.0,)), 0) == 3
    assert interpolate(Measured("barrier", 4, (0,), (3.0,)), 10) == 3
    assert [interpolate(Measured("gather", 4, (100,), (3.0,)), size) for size in (10, 100, 200)] == [3, 3, 6]


def test_collective_time_interpolation_handles_decreasing_times_and_empty_messages() -> None:
    falling = Measured("gather", 4, (100, 200), (4.0, 2.0))
    assert interpolate(falling, 1000) == 2
    assert interpolate(Measured("gather", 4, (0, 100), (1.0, 3.0)), 50) == 2
