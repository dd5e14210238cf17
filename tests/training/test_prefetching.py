"""Data servers prefetch the batches that a worker would have produced itself, even if ranks fail."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.comm.base import get_virtual_time
from anabranch.comm.costs import ScheduledFailure
from anabranch.errors import Interrupted, ReceiveTimeout
from anabranch.strategies.runtime.shard import Shard
from anabranch.training.inputs.data_servers import PREFETCH_DEPTH, DataServer, PrefetchedRows, Prefetcher
from anabranch.types import Batch

N, BATCH, EPOCHS = 40, 5, 2


@dataclass(frozen=True)
class AugmentedRows:
    """Rows that differ in every epoch and take one virtual second per batch."""

    comm: SimulatedCommunicator
    labelled: bool = True
    epoch: int = 0
    producers: list[int] = field(default_factory=list)
    is_stream: bool = False

    def __len__(self) -> int:
        return N

    def in_epoch(self, epoch: int) -> "AugmentedRows":
        return replace(self, epoch=epoch)

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        time = get_virtual_time(self.comm)
        assert time is not None
        time.elapse(1.0)
        self.producers.append(self.comm.rank)
        x = torch.stack([index, index * self.epoch], 1).to(dtype).view(-1, 2, 1)
        return Batch(x, index % 3 if self.labelled else None)

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        return (self.take(index, dtype) for index in torch.split(torch.arange(N), size))


def assert_same(actual: Sequence[Batch], expected: Sequence[Batch]) -> None:
    for one, other in zip(actual, expected, strict=True):
        assert torch.equal(one.x, other.x)
        assert one.x.dtype == other.x.dtype
        assert (one.y is None) == (other.y is None)
        if one.y is not None and other.y is not None:
            assert torch.equal(one.y, other.y)


def run_with_data_servers(
    workers: int,
    data_servers: int,
    *,
    labelled: bool = True,
    max_batches: int = N,
    failures: Mapping[int, ScheduledFailure] | None = None,
) -> list[int]:
    """Check that workers get the same batches as without data servers, and return the rank that produced each."""
    producers: list[int] = []

    def program(comm: SimulatedCommunicator) -> None:
        rows = AugmentedRows(comm, labelled, producers=producers)
        if comm.rank >= workers:
            DataServer(comm, workers, rows, torch.float64).serve()
            return
        prefetcher = Prefetcher(comm, workers)
        shard = Shard(
            PrefetchedRows(rows, prefetcher), torch.arange(comm.rank, N, workers), N, comm.rank, workers, BATCH, 0
        )
        shard = replace(shard, dtype=torch.float64)
        for epoch in range(EPOCHS):
            actual = [batch for _, batch in zip(range(max_batches), shard.batches(epoch), strict=False)]
            assert_same(actual, list(replace(shard, source=replace(rows, producers=[])).batches(epoch))[:max_batches])
        prefetcher.end()

    SimulatedWorld(workers + data_servers, failures=failures or {}).run(program)
    return producers


@pytest.mark.parametrize(("workers", "data_servers"), [(1, 1), (3, 1), (1, 3), (3, 2)])
def test_data_servers_produce_the_same_batches_as_local_loading(workers: int, data_servers: int) -> None:
    producers = run_with_data_servers(workers, data_servers)
    assert sum(rank >= workers for rank in producers) >= EPOCHS * N // BATCH
    assert sum(rank < workers for rank in producers) == EPOCHS * workers  # one row each, to find the shapes
    assert set(producers) == set(range(workers + data_servers))


def test_data_servers_handle_unlabeled_examples() -> None:
    assert run_with_data_servers(1, 1, labelled=False)


def test_worker_can_end_an_epoch_early_while_data_servers_are_prefetching() -> None:
    assert run_with_data_servers(2, 2, max_batches=1)


def test_prefetching_is_limited_to_the_prefetch_depth() -> None:
    servers = 2

    def program(comm: SimulatedCommunicator) -> None:
        rows = AugmentedRows(comm, producers=producers)
        if comm.rank:
            DataServer(comm, 1, rows, torch.float32).serve()
            return
        prefetcher = Prefetcher(comm, 1)
        source = PrefetchedRows(rows, prefetcher)
        taken = 0
        for _ in source.take_each(torch.split(torch.arange(N), 2), torch.float32):
            taken += 1
            with pytest.raises(ReceiveTimeout):  # simulates a long training step
                comm.recv(torch.zeros(1), timeout=100.0)
            assert producers.count(1) + producers.count(2) == min(taken + PREFETCH_DEPTH * servers, N // 2)
        assert taken == N // 2
        prefetcher.end()

    producers: list[int] = []
    SimulatedWorld(1 + servers).run(program)


@pytest.mark.parametrize("stop_time", [1.5, 5.5], ids=["during an epoch", "between epochs"])
@pytest.mark.parametrize("failing", [(2,), (2, 3)])
def test_batches_are_unchanged_when_data_servers_fail(failing: tuple[int, ...], stop_time: float) -> None:
    """The batches are compared in `run_with_data_servers`."""
    producers = run_with_data_servers(
        2, 2, failures={rank: ScheduledFailure(stop_time, stop_time + 0.5) for rank in failing}
    )
    assert producers.count(2) < EPOCHS * N // BATCH // 2
    assert (sum(rank < 2 for rank in producers) > EPOCHS * 2) == (stop_time == 1.5 or len(failing) == 2)


def test_failed_worker_does_not_block_batches_for_other_workers() -> None:
    producers = run_with_data_servers(3, 1, failures={1: ScheduledFailure(3.5, 4.0)})
    assert producers.count(3) >= 2 * EPOCHS * (N // 3 // BATCH + 1)


def test_interrupting_a_worker_also_stops_its_data_server() -> None:
    def program(comm: SimulatedCommunicator) -> None:
        if comm.rank:
            DataServer(comm, 1, AugmentedRows(comm), torch.float32).serve()
        else:
            Prefetcher(comm, 1).end(15)

    with pytest.raises(Interrupted) as raised:
        SimulatedWorld(2).run(program)
    assert raised.value.exit_code == 128 + 15
