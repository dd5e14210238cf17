"""Means that come bucket by bucket: those of `allreduce`, or what is missing is known."""

from itertools import pairwise

import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.comm.compression import BucketedMean, make_codec
from anabranch.comm.compression.mean import BUCKET

LENGTHS = [2, 1000, 2 * BUCKET + 7]


def numbers(rank: int, step: int, length: int) -> Tensor:
    return torch.randn(length, generator=torch.Generator().manual_seed(10 * step + rank))


@pytest.mark.parametrize("length", LENGTHS)
@pytest.mark.parametrize("ranks", [1, 2, 3, 5])
def test_without_a_codec_it_is_allreduce_to_the_bit(ranks: int, length: int) -> None:
    def program(comm: SimulatedCommunicator) -> bool:
        mean, same = BucketedMean(comm, torch.empty(length)), []
        for step in range(2):
            x = numbers(comm.rank, step, length)
            expected = x.clone()
            comm.allreduce(expected, op="mean")
            for start, stop in reversed(list(pairwise([0, 1, length // 3, length]))):
                mean.mark_ready(x, start, stop)
            mean.finish()
            same.append(torch.equal(x, expected))
        return all(same)

    assert all(SimulatedWorld(ranks).run(program))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["bf16", "int8", "topk:0.05"])
def test_what_was_not_sent_is_kept(name: str) -> None:
    """Σ of all results + what the servers keep + the mean of what the workers keep = Σ of all true means."""
    ranks, length, steps = 3, BUCKET + 100, 4

    def program(comm: SimulatedCommunicator) -> tuple[Tensor, Tensor, list[bool]]:
        mean, total = BucketedMean(comm, torch.empty(length), make_codec(name)), torch.zeros(length)
        agreed = []
        for step in range(steps):
            mean(x := numbers(comm.rank, step, length))
            total += x
            first = x.clone()
            comm.broadcast(first, root=0)
            agreed.append(torch.equal(first, x))
        return total, mean.error, agreed

    results = SimulatedWorld(ranks).run(program)
    assert all(all(agreed) for *_, agreed in results)
    expected = sum(numbers(rank, step, length) for rank in range(ranks) for step in range(steps)) / ranks
    kept = torch.zeros(length)
    for rank, (_, error, _) in enumerate(results):
        for start, stop in ((100, length), (0, 100)):  # the buckets, a chunk of each served by each rank
            edges = [start + (stop - start) * each // ranks for each in range(ranks + 1)]
            for server, (a, b) in enumerate(pairwise(edges)):
                kept[a:b] += error[a:b] if server == rank else error[a:b] / ranks
    torch.testing.assert_close(results[0][0] + kept, expected, rtol=1e-4, atol=1e-4)
