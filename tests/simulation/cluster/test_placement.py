"""Placement of ranks on nodes."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from anabranch.errors import UsageError
from anabranch.simulation.cluster import Nodes, Placement


def test_ranks_fill_nodes_in_consecutive_blocks() -> None:
    placement = Placement(Nodes(3, 4), 10)
    assert [placement.node(rank) for rank in range(10)] == [0, 0, 0, 0, 1, 1, 1, 1, 2, 2]
    assert [placement.on_node(rank) for rank in (0, 5, 9)] == [4, 4, 2]
    assert (placement.nodes_used, placement.max_per_node, placement.oversubscribed) == (3, 4, False)


def test_explicit_ranks_per_node_limits_each_node() -> None:
    placement = Placement(Nodes(8, 4), 5, 2)
    assert [placement.node(rank) for rank in range(5)] == [0, 0, 1, 1, 2]
    assert (placement.nodes_used, placement.max_per_node, placement.oversubscribed) == (3, 2, False)


def test_more_workers_than_cores_are_spread_evenly_and_oversubscribed() -> None:
    placement = Placement(Nodes(2, 4), 12)
    assert Counter(placement.node(rank) for rank in range(12)) == {0: 6, 1: 6}
    assert placement.oversubscribed
    assert Placement(Nodes(2, 4), 5, 5).oversubscribed


def test_too_few_ranks_per_node_raises_usage_error() -> None:
    with pytest.raises(UsageError, match=r"9 processes do not fit.* 4 nodes with 2 .* only 8.* at least 3 per node"):
        Placement(Nodes(4, 4), 9, 2)
    with pytest.raises(UsageError, match="number of workers per node must be"):
        Placement(Nodes(4, 4), 9, 0)


@given(st.integers(1, 20), st.integers(1, 16), st.integers(1, 300))
def test_placement_assigns_every_worker_to_an_existing_node(count: int, cores: int, workers: int) -> None:
    placement = Placement(Nodes(count, cores), workers)
    ranks_per_node = Counter(placement.node(rank) for rank in range(workers))
    assert set(ranks_per_node) == set(range(placement.nodes_used))
    assert placement.nodes_used <= count
    assert max(ranks_per_node.values()) == placement.max_per_node
    assert all(placement.on_node(rank) == ranks_per_node[placement.node(rank)] for rank in range(workers))
    assert placement.oversubscribed == (placement.max_per_node > cores)
