"""Data servers: the minibatches that a worker would have made, a few ahead, whoever dies."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.comm.base import get_virtual_time
from anabranch.comm.costs import ScheduledFailure
from anabranch.errors import Interrupted, ReceiveTimeout
from anabranch.strategies.shard import Shard
from anabranch.training.data_servers import PREFETCH_DEPTH, DataServer, PrefetchedRows, Prefetcher
from anabranch.types import Batch

N, BATCH, EPOCHS = 40, 5, 2


@dataclass(frozen=True)
class Changing:
    """Rows that are others in every epoch, and take a second of virtual time for each minibatch."""

    comm: SimulatedCommunicator
    labelled: bool = True
    epoch: int = 0
    made: list[int] = field(default_factory=list)
    is_stream: bool = False

    def __len__(self) -> int:
        return N

    def in_epoch(self, epoch: int) -> "Changing":
        return replace(self, epoch=epoch)

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        time = get_virtual_time(self.comm)
        assert time is not None
        time.elapse(1.0)
        self.made.append(self.comm.rank)
        x = torch.stack([index, index * self.epoch], 1).to(dtype).view(-1, 2, 1)
        return Batch(x, index % 3 if self.labelled else None)

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        return (self.take(index, dtype) for index in torch.split(torch.arange(N), size))


def assert_same(found: Sequence[Batch], expected: Sequence[Batch]) -> None:
    for one, other in zip(found, expected, strict=True):
        assert torch.equal(one.x, other.x)
        assert one.x.dtype == other.x.dtype
        assert (one.y is None) == (other.y is None)
        if one.y is not None and other.y is not None:
            assert torch.equal(one.y, other.y)


def fed(
    workers: int,
    data_servers: int,
    *,
    labelled: bool = True,
    left: int = N,
    fates: Mapping[int, ScheduledFailure] | None = None,
) -> list[int]:
    """Have workers take `left` minibatches of each epoch, as they would be without data servers; who made them."""
    made: list[int] = []

    def program(comm: SimulatedCommunicator) -> None:
        rows = Changing(comm, labelled, made=made)
        if comm.rank >= workers:
            DataServer(comm, workers, rows, torch.float64).serve()
            return
        prefetcher = Prefetcher(comm, workers)
        shard = Shard(
            PrefetchedRows(rows, prefetcher), torch.arange(comm.rank, N, workers), N, comm.rank, workers, BATCH, 0
        )
        shard = replace(shard, dtype=torch.float64)
        for epoch in range(EPOCHS):
            found = [batch for _, batch in zip(range(left), shard.batches(epoch), strict=False)]
            assert_same(found, list(replace(shard, source=replace(rows, made=[])).batches(epoch))[:left])
        prefetcher.end()

    SimulatedWorld(workers + data_servers, failures=fates or {}).run(program)
    return made


@pytest.mark.parametrize(("workers", "data_servers"), [(1, 1), (3, 1), (1, 3), (3, 2)])
def test_a_worker_gets_what_it_would_have_made(workers: int, data_servers: int) -> None:
    made = fed(workers, data_servers)
    assert sum(rank >= workers for rank in made) >= EPOCHS * N // BATCH
    assert sum(rank < workers for rank in made) == EPOCHS * workers  # a row each, which tells the shapes
    assert set(made) == set(range(workers + data_servers))


def test_without_labels() -> None:
    assert fed(1, 1, labelled=False)


def test_an_epoch_may_be_left_before_its_end() -> None:
    assert fed(2, 2, left=1)


def test_no_more_are_on_the_way_than_were_asked_for() -> None:
    servers = 2

    def program(comm: SimulatedCommunicator) -> None:
        rows = Changing(comm, made=made)
        if comm.rank:
            DataServer(comm, 1, rows, torch.float32).serve()
            return
        prefetcher = Prefetcher(comm, 1)
        source = PrefetchedRows(rows, prefetcher)
        taken = 0
        for _ in source.take_each(torch.split(torch.arange(N), 2), torch.float32):
            taken += 1
            with pytest.raises(ReceiveTimeout):  # while this worker trains for long
                comm.recv(torch.zeros(1), timeout=100.0)
            assert made.count(1) + made.count(2) == min(taken + PREFETCH_DEPTH * servers, N // 2)
        assert taken == N // 2
        prefetcher.end()

    made: list[int] = []
    SimulatedWorld(1 + servers).run(program)


@pytest.mark.parametrize("stops", [1.5, 5.5], ids=["at work", "between epochs"])
@pytest.mark.parametrize("dying", [(2,), (2, 3)])
def test_without_the_dead_the_others_make_the_same(dying: tuple[int, ...], stops: float) -> None:
    """Which are compared in `fed`."""
    made = fed(2, 2, fates={rank: ScheduledFailure(stops, stops + 0.5) for rank in dying})
    assert made.count(2) < EPOCHS * N // BATCH // 2
    assert (sum(rank < 2 for rank in made) > EPOCHS * 2) == (stops == 1.5 or len(dying) == 2)


def test_a_worker_that_dies_holds_up_no_other() -> None:
    """The two others get all that is theirs from the data server."""
    made = fed(3, 1, fates={1: ScheduledFailure(3.5, 4.0)})
    assert made.count(3) >= 2 * EPOCHS * (N // 3 // BATCH + 1)


def test_a_signal_that_stops_the_workers_stops_data_servers() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        if comm.rank:
            DataServer(comm, 1, Changing(comm), torch.float32).serve()
        else:
            Prefetcher(comm, 1).end(15)

    with pytest.raises(Interrupted) as raised:
        SimulatedWorld(2).run(program)
    assert raised.value.exit_code == 128 + 15
