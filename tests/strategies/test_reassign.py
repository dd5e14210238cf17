"""Tests of reassigning the examples of failed workers to the survivors."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.comm.costs import ScheduledFailure
from anabranch.data import Examples, shard
from anabranch.data.examples import Rows
from anabranch.models import RBM
from anabranch.seeding import generator
from anabranch.strategies import Downpour, FixedEpochs, Hosting, Shard, Task
from anabranch.testing.tasks import Quadratic, TrafficJournal, examples, make_shard
from anabranch.training.pretrain import propagate
from anabranch.types import Batch

SEED = 4


def numbered(n: int, rank: int, size: int, batch_size: int = 1) -> Shard:
    """Return a shard in which each example's value is its index."""
    source = Examples(torch.arange(n, dtype=torch.float32).unsqueeze(1))
    return Shard(source, shard(n, rank, size, SEED), n, rank, size, batch_size, SEED)


def test_unshuffled_data_shard_yields_the_same_batches_in_every_epoch() -> None:
    local = replace(numbered(7, 0, 1, batch_size=3), members=torch.arange(7), ordered=True)
    for epoch in range(2):
        assert [batch.x.flatten().tolist() for batch in local.batches(epoch)] == [[0, 1, 2], [3, 4], [5, 6]]


@st.composite
def failure_scenarios(draw: st.DrawFn) -> tuple[int, int, frozenset[int]]:
    """Draw an example count, a worker count and a set of failed workers that leaves at least one survivor."""
    size = draw(st.integers(1, 9))
    dead = draw(st.frozensets(st.integers(0, size - 1), max_size=size - 1))
    return draw(st.integers(size, 80)), size, dead


@pytest.mark.slow
@given(failure_scenarios())
def test_surviving_workers_hold_every_example_exactly_once(scenario: tuple[int, int, frozenset[int]]) -> None:
    n, size, dead = scenario
    alive = [rank for rank in range(size) if rank not in dead]
    shards = [numbered(n, rank, size).redistribute(dead) for rank in alive]
    assert sorted(torch.cat([local.members for local in shards]).tolist()) == list(range(n))
    for rank, local in zip(alive, shards, strict=True):
        original = shard(n, rank, size, SEED)
        assert torch.equal(local.members[: len(original)], original)
        assert local.adopted == len(local) - len(original)
    adopted = [local.adopted for local in shards]
    assert max(adopted) - min(adopted) <= len(dead)  # each failed worker's shard is divided evenly


@pytest.mark.slow
@given(failure_scenarios(), st.integers(1, 10), st.integers(0, 5))
def test_epoch_over_redistributed_shard_yields_each_example_once(
    scenario: tuple[int, int, frozenset[int]], batch_size: int, epoch: int
) -> None:
    n, size, dead = scenario
    rank = min(set(range(size)) - dead)
    local = numbered(n, rank, size, min(batch_size, n // size)).redistribute(dead)
    if not local.adopted and n % size and local.batch_size == 1:
        return  # shards that differ in length cannot be cut into batches of one
    batches = [batch.x.view(-1) for batch in local.batches(epoch)]
    assert all(1 <= len(batch) <= local.batch_size for batch in batches)
    assert sorted(torch.cat(batches).int().tolist()) == sorted(local.members.tolist())


def test_redistribution_assigns_examples_round_robin() -> None:
    """Nine examples in three shards. Rank 1 fails, and then rank 0."""
    zero, middle, two = (shard(9, rank, 3, SEED).tolist() for rank in range(3))
    first, last = numbered(9, 0, 3), numbered(9, 2, 3)
    assert first.redistribute(frozenset({1})).members.tolist() == [*zero, middle[0], middle[2]]
    assert last.redistribute(frozenset({1})).members.tolist() == [*two, middle[1]]
    both = last.redistribute(frozenset({1})).redistribute(frozenset({0, 1}))
    assert both.members.tolist() == [*two, *zero, *middle]
    assert both.adopted == 6


def test_redistributed_shard_order_is_reproducible_and_differs_between_epochs() -> None:
    local = numbered(60, 0, 3, 5).redistribute(frozenset({2}))
    first, again, second = (torch.cat([batch.x for batch in local.batches(epoch)]) for epoch in (0, 0, 1))
    assert torch.equal(first, again)
    assert not torch.equal(first, second)


def test_redistribution_without_failures_leaves_the_shard_unchanged() -> None:
    local = numbered(60, 1, 3, 5)
    same = local.redistribute(frozenset())
    assert same.adopted == 0
    for batch, other in zip(local.batches(2), same.batches(2), strict=True):
        assert torch.equal(batch.x, other.x)


@pytest.mark.parametrize("mapped", [False, True])
def test_reassigned_examples_are_propagated_through_pretrained_layers(mapped: bool) -> None:
    """Activations that the failed rank had computed are recomputed."""
    data = examples()
    first, second = (RBM(v, h, std=0.5, generator=generator(v)) for v, h in ((6, 5), (5, 3)))
    part = replace(make_shard(0, 3), source=replace(data, mapped=mapped))
    once, dead = propagate(part, first), frozenset({1})
    hidden = first(data.features)
    for above, expected in ((once, hidden), (propagate(once, second), second(hidden))):
        adopting = above.redistribute(dead)
        assert adopting.members.tolist() == part.redistribute(dead).members.tolist()
        assert len(adopting) == 30
        rows = torch.cat([batch.x for batch in adopting.in_order(7)])
        torch.testing.assert_close(rows, expected[adopting.members])


def test_redistributed_shard_can_be_propagated_to_next_layer() -> None:
    data = examples()
    first, second = (RBM(v, h, std=0.5, generator=generator(v)) for v, h in ((6, 5), (5, 3)))
    adopting = propagate(make_shard(0, 3), first).redistribute(frozenset({2}))
    above = propagate(adopting, second)
    rows = torch.cat([batch.x for batch in above.in_order(7)])
    torch.testing.assert_close(rows, second(first(data.features[adopting.members])))
    again = above.redistribute(frozenset({1, 2}))
    assert sorted(again.members.tolist()) == list(range(60))
    rows = torch.cat([batch.x for batch in again.in_order(7)])
    torch.testing.assert_close(rows, second(first(data.features[again.members])))


@dataclass(frozen=True)
class RecordingRows:
    """Data source that records which rows are read, and when."""

    rows: Rows
    comm: SimulatedCommunicator
    taken: list[tuple[float, int]] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.rows)

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        self.taken.extend((self.comm.clock(), row) for row in index.tolist())
        return self.rows.take(index, dtype)

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        return self.rows.chunks(size, dtype)


class Clocked(Quadratic):
    """Quadratic objective whose gradient takes one simulated second."""

    def __init__(self, comm: SimulatedCommunicator) -> None:
        super().__init__()
        self._comm = comm

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        self._comm.elapse(1)
        return super().gradient(batch)


def run_recorded(
    reassign: bool, stops: dict[int, float], epochs: int = 6
) -> tuple[TrafficJournal, list[list[tuple[float, int]]]]:
    """Train with one server and three workers of 20 examples each. Return the journal and each worker's reads."""
    journal, reads = TrafficJournal(), list[list[tuple[float, int]]]()
    strategy = Downpour(hosting=Hosting("ranks", 1, reassign=reassign))

    def program(comm: SimulatedCommunicator) -> None:
        part = make_shard(comm.rank - 1, 3)
        rows = RecordingRows(part.source, comm)
        reads.append(rows.taken)
        monitor = journal if comm.rank == 0 else None
        task = Task(Clocked(comm), replace(part, source=rows), FixedEpochs(epochs), monitor=monitor)
        for _ in strategy.run(task, comm):
            pass

    SimulatedWorld(4, failures={rank: ScheduledFailure(at, at + 0.01) for rank, at in stops.items()}).run(program)
    return journal, reads[1:]


def rows_of(taken: list[tuple[float, int]]) -> set[int]:
    return {row for _, row in taken}


@pytest.mark.parametrize("dead", [0, 1, 2])
def test_survivors_train_on_examples_of_failed_workers_when_reassignment_is_enabled(dead: int) -> None:
    journal, taken = run_recorded(True, {dead + 1: 1.5})
    assert journal.traffic["dead_workers"] == [dead]
    alive = [rank for rank in range(3) if rank != dead]
    for position, rank in enumerate(alive):
        original, orphans = (set(shard(60, each, 3, SEED).tolist()) for each in (rank, dead))
        assert rows_of(taken[rank]) - original == set(shard(60, dead, 3, SEED)[position::2].tolist()) <= orphans
        first = min(at for at, row in taken[rank] if row in orphans)
        assert first >= 4  # from its next pass on
    assert rows_of([each for rank in alive for each in taken[rank]]) == set(range(60))


def test_survivors_keep_their_shards_when_reassignment_is_disabled() -> None:
    journal, taken = run_recorded(False, {2: 1.5})
    assert journal.traffic["dead_workers"] == [1]
    for rank in (0, 2):
        assert rows_of(taken[rank]) == set(shard(60, rank, 3, SEED).tolist())


def test_last_survivor_trains_on_all_examples() -> None:
    journal, taken = run_recorded(True, {1: 1.5, 3: 6.5}, epochs=8)
    assert journal.traffic["dead_workers"] == [0, 2]
    assert rows_of(taken[1]) == set(range(60))


def test_reassignment_has_no_effect_without_failures() -> None:
    journal, taken = run_recorded(True, {})
    assert journal.traffic["dead_workers"] == []
    for rank in range(3):
        assert rows_of(taken[rank]) == set(shard(60, rank, 3, SEED).tolist())
