"""Times of messages, one-sided operations and losses.

64 bytes take 1 + 4 s inside a node, 4 + 8 s between nodes, and 1 s to add.
"""

from collections.abc import Sequence
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from network_helpers import Block, cluster, network

from anabranch.errors import UsageError
from anabranch.simulation.cluster.description import Network
from anabranch.simulation.cluster.network import NetworkCosts, NetworkLinks

OPERATIONS = ("send", "get", "put", "accumulate", "fetch_add")


def links(per_node: int = 2, net: Network | None = None, **losses: Sequence[tuple[float, float]]) -> NetworkLinks:
    """Return the links of 16 ranks. `r3=[(5, 1)]` delays a message of rank 3 by 1 s from time 5 on."""
    by_rank = {int(name[1:]): each for name, each in losses.items()}
    return NetworkCosts(cluster(net or network()), Block(16, per_node), by_rank).links()


@pytest.mark.parametrize(
    ("operation", "inside", "between", "local"),
    [
        ("send", 1 + 4, 4 + 8, 1 + 4),
        ("put", 1 + 4, 4 + 8, 4),
        ("get", 2 * 1 + 4, 2 * 4 + 8, 4),
        ("accumulate", 1 + 4 + 1, 4 + 8 + 1, 1),
        ("fetch_add", 2 * 1 + 4 + 1, 2 * 4 + 8 + 1, 1),
    ],
)
@pytest.mark.parametrize("call", [0.0, 0.5])
def test_transfer_time_on_an_idle_network_depends_on_the_link_between_the_ranks(
    operation: str, inside: float, between: float, local: float, call: float
) -> None:
    for to, seconds in ((1, inside), (2, between), (0, local)):
        assert links(net=network(call=call)).transfer(operation, 64, 0, to, 10) == (10, 10 + seconds + call)


def test_messages_to_one_node_queue_at_its_nic() -> None:
    net = links(per_node=1)
    assert [net.transfer("send", 64, source, 0, 0) for source in (1, 2, 3)] == [(0, 12), (8, 20), (16, 28)]
    assert net.transfer("send", 64, 4, 5, 0) == (0, 12)


@given(st.integers(1, 15), st.integers(0, 10**6))
def test_k_messages_to_one_node_take_k_times_as_long(count: int, size: int) -> None:
    net = links(per_node=1)
    ends = [net.transfer("send", size, source, 0, 0).end for source in range(1, count + 1)]
    assert ends[-1] == 4 + count * size / 8


def test_messages_from_one_node_queue_only_if_ranks_share_the_nic() -> None:
    shared, dedicated = links(), links(net=network(shared_card=False))
    assert [shared.transfer("send", 64, 0, 2, 0), shared.transfer("send", 64, 1, 4, 0)] == [(0, 12), (8, 20)]
    assert [dedicated.transfer("send", 64, 0, 2, 0), dedicated.transfer("send", 64, 1, 4, 0)] == [(0, 12), (0, 12)]


def test_nics_are_full_duplex_and_intra_node_messages_bypass_them() -> None:
    net = links()
    assert [net.transfer("send", 64, 0, 2, 0), net.transfer("send", 64, 2, 0, 0)] == [(0, 12), (0, 12)]
    assert [net.transfer("send", 64, 0, 1, 0), net.transfer("send", 64, 1, 0, 0)] == [(0, 5), (0, 5)]


def test_message_queued_at_the_sender_nic_does_not_block_the_receiver_nic() -> None:
    net = links()
    net.transfer("send", 640, 0, 4, 0)  # leaves its NIC at time 80
    assert net.transfer("send", 64, 1, 2, 0) == (80, 92)
    assert net.transfer("send", 64, 6, 2, 1) == (1, 13)


def test_concurrent_gets_from_one_rank_are_serialized() -> None:
    far, near = links(per_node=1), links(per_node=3)
    assert [far.transfer("get", 64, caller, 0, 0) for caller in (1, 2)] == [(0, 16), (8, 24)]
    assert [near.transfer("get", 64, caller, 0, 0) for caller in (1, 2)] == [(0, 6), (4, 10)]


def test_remote_accumulate_operations_on_the_same_rank_are_serialized() -> None:
    net = links(per_node=1)
    # The second arrives from time 12, when the NIC is free, and is added from time 13, when the memory is free.
    assert [net.transfer("accumulate", 64, caller, 0, 0) for caller in (1, 2)] == [(0, 13), (9, 22)]
    assert net.transfer("get", 64, 0, 0, 1) == (22, 26)  # 4 s do not fit before the first


def test_puts_to_different_ranks_do_not_wait_for_each_other() -> None:
    net = links(per_node=4)
    assert [net.transfer("put", 64, 0, 1, 0), net.transfer("put", 64, 2, 3, 0)] == [(0, 5), (0, 5)]


def test_each_scheduled_message_loss_delays_only_the_next_transfer() -> None:
    net = links(r0=[(5, 2.0), (30, 1.0), (31, 4.0)])
    assert net.transfer("send", 64, 0, 1, 4) == (4, 9)
    assert net.transfer("send", 64, 1, 0, 6) == (6, 11)
    assert net.transfer("get", 64, 0, 1, 6) == (6, 6 + 6 + 2)
    assert net.transfer("send", 64, 0, 1, 20) == (20, 25)
    assert net.transfer("send", 64, 0, 1, 31) == (31, 36 + 1 + 4)
    assert net.transfer("send", 64, 0, 1, 50) == (50, 55)


def test_message_loss_does_not_delay_operations_within_one_rank() -> None:
    net = links(r0=[(1, 2.0)])
    assert net.transfer("get", 64, 0, 0, 2) == links().transfer("get", 64, 0, 0, 2)
    assert net.collective("barrier", 0, (0,), 2) == links().collective("barrier", 0, (0,), 2)
    assert net.transfer("send", 64, 0, 1, 20) == (20, 25 + 2)


def test_two_ranks_share_a_node_only_if_the_placement_puts_them_together() -> None:
    net = links(per_node=2)
    assert [net.same_node(0, other) for other in range(4)] == [True, True, False, False]


def test_message_loss_delays_collectives_that_include_the_rank() -> None:
    net = links(r0=[(1, 2.0)], r1=[(1, 3.0)], r2=[(1, 4.0)])
    alone = net.collective("barrier", 0, (0, 1), 0.5)
    assert alone.seconds == 1
    assert net.collective("barrier", 0, (0, 1), 2) == alone._replace(seconds=1 + 3)  # the two delays overlap
    assert net.collective("barrier", 0, (0, 1), 3) == alone
    assert net.collective("barrier", 0, (2, 3), 3).seconds == 1 + 4


def test_multi_node_placement_without_inter_node_link_raises_usage_error() -> None:
    alone = cluster(replace(network(), between=None))
    assert NetworkCosts(alone, Block(4, 4)).links().transfer("send", 64, 0, 3, 0) == (0, 5)
    with pytest.raises(UsageError, match=r"several nodes.*\[network.between\]"):
        NetworkCosts(alone, Block(4, 3))


CALLS = st.lists(
    st.tuples(
        st.sampled_from(OPERATIONS), st.integers(0, 999), st.integers(0, 15), st.integers(0, 15), st.floats(0, 9)
    ),
    max_size=30,
)


@pytest.mark.slow
@given(CALLS, st.integers(1, 16))
def test_transfer_on_a_busy_network_is_never_faster_than_on_an_idle_one(
    calls: list[tuple[str, int, int, int, float]], per_node: int
) -> None:
    costs = NetworkCosts(cluster(network()), Block(16, per_node))
    first, second = costs.links(), costs.links()
    now = 0.0
    for operation, size, source, to, after in calls:
        now += after
        begin, end = first.transfer(operation, size, source, to, now)
        assert second.transfer(operation, size, source, to, now) == (begin, end)
        assert now <= begin <= end
        alone = costs.links().transfer(operation, size, source, to, now)
        assert alone.begin == now
        assert end >= alone.end


def test_concurrent_allreduces_of_model_shards_share_the_nic() -> None:
    """Two workers of four ranks, one per node: four shard allreduces share the NICs, one within a worker does not."""
    model_parallel = NetworkCosts(cluster(network()), Block(8, 4), span=4)
    data_parallel = NetworkCosts(cluster(network()), Block(8, 4))
    shard_group, replica_group = (0, 4), (0, 1, 2, 3)
    size = 1 << 20
    together, alone = (
        costs.links().collective("allreduce", size, shard_group, 0).seconds for costs in (model_parallel, data_parallel)
    )
    assert together == pytest.approx(4 * alone, rel=0.1)
    assert model_parallel.links().collective("allreduce", size, replica_group, 0) == data_parallel.links().collective(
        "allreduce", size, replica_group, 0
    )
