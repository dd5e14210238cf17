"""Rounds of collective algorithms: which messages leave a node, and how long the slowest takes."""

import math
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from network_helpers import BETWEEN, INSIDE, block, count_round, flat, network

from anabranch.errors import UsageError
from anabranch.simulation.cluster.collectives import Shape, ShapeCache, get_group_shape
from anabranch.simulation.cluster.rounds import (
    Round,
    distances,
    exchange_round,
    floor_power_of_two,
    fold_round,
    round_seconds,
    shift_round,
    tree_round,
)

BLOCKS = st.integers(2, 40).flatmap(lambda ranks: st.builds(block, st.just(ranks), st.integers(1, ranks)))


def test_communication_round_takes_as_long_as_its_slowest_message() -> None:
    net = network()
    assert round_seconds(net, Round(0, True), 64) == 1 + 4
    assert round_seconds(net, Round(1, False), 64) == 4 + 8
    assert round_seconds(net, Round(3, True), 64) == 4 + 3 * 8
    assert round_seconds(network(shared_card=False), Round(3, True), 64) == 4 + 8
    assert round_seconds(net, Round(0, False), 64) == 0


def test_communication_round_is_limited_by_the_intra_node_link_if_it_is_slowest() -> None:
    swapped = replace(network(), inside=BETWEEN, between=INSIDE)
    assert round_seconds(swapped, Round(1, True), 64) == 4 + 8
    assert round_seconds(swapped, Round(1, False), 64) == 1 + 4


def test_inter_node_round_without_inter_node_link_raises_usage_error() -> None:
    single_node = replace(network(), between=None)
    assert round_seconds(single_node, Round(0, True), 64) == 5
    with pytest.raises(UsageError, match=r"\[network.between\]"):
        round_seconds(single_node, Round(1, True), 64)


@given(st.integers(0, 50), st.integers(0, 10**9), st.booleans())
def test_more_streams_on_one_nic_are_never_faster(streams: int, size: int, shared: bool) -> None:
    net = network(shared_card=shared)
    assert round_seconds(net, Round(streams, True), size) <= round_seconds(net, Round(streams + 1, True), size)


@given(st.integers(1, 5000))
def test_number_of_communication_rounds_is_log2_of_the_rank_count_rounded_up(ranks: int) -> None:
    assert len(distances(ranks)) == math.ceil(math.log2(ranks))
    assert floor_power_of_two(ranks) == 2 ** math.floor(math.log2(ranks))


@pytest.mark.slow
@given(BLOCKS, st.data())
def test_inter_node_messages_of_a_cyclic_shift_match_brute_force_count(shape: Shape, data: st.DataObject) -> None:
    by = data.draw(st.integers(1, shape.ranks - 1))
    pairs = [(rank, (rank + by) % shape.ranks) for rank in range(shape.ranks)]
    assert shift_round(shape, by) == count_round(pairs, shape.max_per_node)


@given(BLOCKS)
def test_pairwise_exchange_sends_one_inter_node_message_per_pair_of_remote_ranks(shape: Shape) -> None:
    leaving = sum(shift_round(shape, by).streams for by in range(1, shape.ranks))
    assert leaving == shape.max_per_node * (shape.ranks - shape.max_per_node)


@pytest.mark.slow
@given(BLOCKS, st.data())
def test_inter_node_messages_of_a_binomial_tree_round_match_brute_force_count(
    shape: Shape, data: st.DataObject
) -> None:
    distance = data.draw(st.sampled_from(distances(shape.ranks)))
    pairs = [(rank - distance, rank) for rank in range(shape.ranks) if rank % (2 * distance) == distance]
    assert tree_round(shape, distance) == count_round(pairs, shape.max_per_node)
    assert tree_round(shape, distance).streams <= 1


def test_recursive_doubling_has_the_expected_inter_node_message_count_per_round() -> None:
    assert [exchange_round(block(8, 4), distance) for distance in (1, 2, 4)] == [(0, True), (0, True), (4, False)]
    assert [exchange_round(flat(8), distance) for distance in (1, 2, 4)] == [(0, True)] * 3
    # Six ranks on two nodes: 0 and 2 fold into 1 and 3, and then 1, 3, 4, 5 exchange.
    assert fold_round(block(6, 3)) == Round(1, True)
    assert exchange_round(block(6, 3), 1) == Round(1, True)  # 1-3, 4-5
    assert exchange_round(block(6, 3), 2) == Round(1, True)  # 1-4, 3-5


def test_summary_of_a_rank_group_gives_its_size_node_count_and_ranks_per_node() -> None:
    assert get_group_shape((0, 1, 2, 3, 4), lambda rank: rank // 3) == Shape(5, 2, 3)
    assert get_group_shape([0, 3, 6], lambda rank: rank // 3) == Shape(3, 3, 1)


def test_rank_group_layout_is_cached_until_its_rank_list_changes() -> None:
    lookups = []

    def node(rank: int) -> int:
        lookups.append(rank)
        return 0

    shapes = ShapeCache(node)
    ranks, survivors = tuple(range(1000)), [1, 2]
    assert [shapes.find(ranks) for _ in range(5)] == [Shape(1000, 1, 1000)] * 5
    assert len(lookups) == 1000
    assert shapes.find(survivors) == Shape(2, 1, 2)
    survivors.append(3)
    assert shapes.find(survivors) == Shape(3, 1, 3)
