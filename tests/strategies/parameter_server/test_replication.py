"""Tests of shard replication: server assignment, backup acknowledgments, shard copies and snapshots."""

import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedWorld
from anabranch.comm.costs import RankDied
from anabranch.comm.simulated import SimulatedCommunicator
from anabranch.errors import PeerLost
from anabranch.optim import Rule
from anabranch.strategies.parameter_server.messages import Outbox, Tag
from anabranch.strategies.parameter_server.partition import Piece, contiguous, hashed
from anabranch.strategies.parameter_server.replicated.messages import (
    AllCopiesLost,
    Holders,
    Payload,
    ReplicatedHeader,
    ServerKind,
    get_server_priority,
    select_holders,
)
from anabranch.strategies.parameter_server.replicated.replication import Backups, Replication, ShardCopy, Snapshot
from anabranch.strategies.parameter_server.update import Add, Descend


@pytest.mark.parametrize(
    ("slot", "expected"), [(0, (1, 2, 3, 0)), (1, (1, 3, 0, 2)), (2, (1, 0, 2, 3)), (3, (1, 2, 3, 0))]
)
def test_shard_failover_order_lists_the_primary_server_before_its_backups(slot: int, expected: tuple[int, ...]) -> None:
    assert get_server_priority(Piece(0, 5, 1, 0, slot), 4) == expected


@pytest.mark.parametrize(
    ("copies", "dead", "expected"),
    [
        (1, [], (1,)),
        (2, [], (1, 2)),
        (2, [1], (2, 3)),
        (2, [2], (1, 3)),
        (3, [1, 3], (2, 0)),
        (4, [0], (1, 2, 3)),
        (2, [0, 1, 2], (3,)),
    ],
)
def test_shard_copies_go_to_the_highest_priority_surviving_servers(
    copies: int, dead: list[int], expected: tuple[int, ...]
) -> None:
    assert select_holders(Piece(0, 5, 1, 0, 0), 4, copies, dead) == expected


def test_shard_copies_move_to_surviving_servers_after_a_server_failure() -> None:
    holders = Holders(contiguous(9, 3), 2)
    assert [holders.get_holders(shard) for shard in range(3)] == [(0, 1), (1, 2), (2, 0)]
    assert holders.get_predecessors(0, 2) == {0, 1}  # a request to the third server implies that these two have failed
    assert holders.remove_failed([1, 7])  # rank 7 is a worker
    assert not holders.remove_failed([1])
    assert [holders.get_holders(shard) for shard in range(3)] == [(0, 2), (2, 0), (2, 0)]
    assert holders.get_primary_shards(2) == [1, 2]
    with pytest.raises(AllCopiesLost, match="servers 0, 1, 2 failed"):
        holders.remove_failed([0, 2])


def test_shards_of_failed_server_are_spread_over_all_survivors() -> None:
    """Four servers have three shards each. Each shard of the second server moves to a different survivor."""
    shards = hashed(12, 4, 1)
    holders = Holders(shards, 2)
    orphaned = holders.get_primary_shards(1)
    holders.remove_failed([1])
    assert len(orphaned) == 3
    assert sorted(holders.primary(shard) for shard in orphaned) == [0, 2, 3]


def test_reply_is_deferred_until_all_backups_acknowledge() -> None:
    backups = Backups([1, 2])
    backups.defer_reply(1, 7, 70)
    backups.defer_reply(2, 8, 80)
    backups.acknowledge(1, 2)
    assert list(backups.pop_due_replies()) == []
    backups.acknowledge(2, 1)
    assert list(backups.pop_due_replies()) == [(7, 70)]
    assert backups.has_deferred_replies
    backups.remove_failed([2])
    assert list(backups.pop_due_replies()) == [(8, 80)]
    assert not backups.has_deferred_replies


@pytest.mark.parametrize("rule", [Rule("sgd", momentum=0.9, schedule="linear", epochs=4), Rule("adam"), Rule()])
def test_restored_shard_copy_continues_bitwise_identically(rule: Rule) -> None:
    piece, weights = Piece(2, 5, 0, 0, 0), torch.arange(8.0)
    first, second = (ShardCopy(piece, weights, Descend(rule)) for _ in range(2))
    for number in range(1, 4):
        first.apply(torch.tensor([0.1, 0.2, 0.3]) * number, number - 1, 5, number, number // 2)
    second.restore(first.export())
    assert second.has_applied(5, 3)
    assert not second.has_applied(5, 4)
    assert not second.has_applied(6, 1)
    for copy in (first, second):
        copy.apply(torch.ones(3), 1, 6, 1, 2)
    assert torch.equal(first.weights, second.weights)
    assert (first.version, first.staleness) == (second.version, second.staleness) == (4, {0: 3, 2: 1})


def test_snapshot_can_be_restored_with_different_sharding() -> None:
    """Three shards with different optimizer step counts are restored as two."""
    before, after, snapshot = contiguous(6, 3), contiguous(6, 2), Snapshot(6)
    for number, piece in enumerate(before.pieces):
        state = {
            "mean": torch.arange(piece.start, piece.stop, dtype=torch.float32),
            "step": torch.tensor(10.0 + number),
        }
        snapshot.put(before, number, state)
    result = [Snapshot(6, snapshot.tensors).state(piece) for piece in after.pieces]
    assert [state["mean"].tolist() for state in result] == [[0, 1, 2], [3, 4, 5]]
    assert [float(state["step"]) for state in result] == [10, 11]
    assert Snapshot(6).state(after.pieces[0]) == {}


def test_partially_replicated_push_is_not_applied() -> None:
    """The primary fails before it sends the count. The worker will repeat the push, so it must not be applied yet."""
    shards, cpu = contiguous(4, 2), torch.device("cpu")

    def program(comm: SimulatedCommunicator) -> tuple[bool, Tensor]:
        if comm.rank == 0:
            comm.send(ReplicatedHeader(ServerKind.ENTRY, 0, number=1, worker=2, sequence=1).to_tensor(), 1, Tag.REQUEST)
            comm.send(torch.ones(2), 1, Tag.PAYLOAD)
            raise RankDied
        arguments = Holders(shards, 2), shards, torch.zeros(4), Add(), None
        copies = Replication(comm, Outbox(comm), *arguments, lambda _: None, lambda: Payload.pack({}, {}, cpu))
        header = ReplicatedHeader.new_buffer()
        comm.recv(header, 0, Tag.REQUEST)
        with pytest.raises(PeerLost):
            copies.apply_from_primary(0, ReplicatedHeader.from_tensor(header))
        return copies[0].has_applied(2, 1), copies[0].weights

    result = SimulatedWorld(2).run(program)[1]
    assert result is not None
    assert not result[0]
    assert result[1].tolist() == [0, 0]
