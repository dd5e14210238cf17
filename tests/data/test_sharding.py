import re

import pytest
import torch
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from anabranch.data import check_sharding, epoch_batches, shard, shard_length, smallest_batch, steps_per_epoch
from anabranch.errors import UsageError
from anabranch.seeding import derive_seed, generator

SEEDS = st.integers(-(2**40), 2**63)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(n=st.integers(1, 500), size=st.integers(1, 500), seed=SEEDS)
def test_shards_are_disjoint_complete_and_balanced(n: int, size: int, seed: int) -> None:
    assume(size <= n)
    shards = [shard(n, rank, size, seed) for rank in range(size)]
    assert torch.cat(shards).sort().values.tolist() == list(range(n))
    lengths = [len(part) for part in shards]
    assert max(lengths) - min(lengths) <= 1
    assert lengths == [shard_length(n, rank, size) for rank in range(size)]
    assert torch.equal(shards[-1], shard(n, size - 1, size, seed))


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(
    n=st.integers(1, 500), size=st.integers(1, 40), batch_size=st.integers(1, 80), epoch=st.integers(0, 50), seed=SEEDS
)
def test_epoch_uses_each_example_exactly_once(n: int, size: int, batch_size: int, epoch: int, seed: int) -> None:
    assume(size <= n and batch_size <= n // size)
    assume(batch_size > 1 or n % size == 0)
    steps = steps_per_epoch(n, size, batch_size)
    for rank in range(size):
        batches = epoch_batches(n, epoch, rank, size, seed, batch_size)
        lengths = [len(batch) for batch in batches]
        assert len(batches) == steps
        assert min(lengths) >= 1
        assert max(lengths) <= batch_size
        assert max(lengths) - min(lengths) <= 1
        assert torch.cat(batches).sort().values.tolist() == list(range(shard_length(n, rank, size)))
        again = epoch_batches(n, epoch, rank, size, seed, batch_size)
        assert all(torch.equal(one, other) for one, other in zip(batches, again, strict=True))


@settings(max_examples=100, deadline=None)
@given(n=st.integers(1, 500), size=st.integers(1, 40), batch_size=st.integers(1, 80))
def test_sharding_validation_rejects_sizes_that_would_give_an_empty_batch(n: int, size: int, batch_size: int) -> None:
    try:
        check_sharding(n, size, batch_size)
    except UsageError:
        assert size > n or batch_size > n // size or (batch_size == 1 and n % size)
    else:
        assert steps_per_epoch(n, size, batch_size) <= n // size


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(n=st.integers(1, 200), size=st.integers(1, 20), batch_size=st.integers(1, 40))
def test_predicted_smallest_batch_size_equals_the_smallest_actual_batch(n: int, size: int, batch_size: int) -> None:
    assume(size <= n and batch_size <= n // size)
    assume(batch_size > 1 or n % size == 0)
    lengths = [
        len(batch)
        for rank in range(size)
        for batches in (
            epoch_batches(n, 0, rank, size, 1, batch_size),
            torch.arange(shard_length(n, rank, size)).tensor_split(-(-shard_length(n, rank, size) // batch_size)),
        )
        for batch in batches
    ]
    assert smallest_batch(n, size, batch_size) == min(lengths)


@settings(max_examples=50, deadline=None)
@given(n=st.integers(20, 500), epoch=st.integers(0, 1000), seed=SEEDS)
def test_shuffle_order_differs_between_epochs_ranks_and_seeds(n: int, epoch: int, seed: int) -> None:
    def order(epoch: int, rank: int, seed: int) -> list[int]:
        return [int(i) for i in torch.cat(epoch_batches(2 * n, epoch, rank, 2, seed, 5))]

    orders = [order(epoch, 0, seed), order(epoch + 1, 0, seed), order(epoch, 1, seed), order(epoch, 0, seed + 1)]
    assert len({tuple(positions) for positions in orders}) == 4
    assert shard(n, 0, 1, seed).tolist() != shard(n, 0, 1, seed + 1).tolist()


def test_shards_and_batches_match_the_example_in_the_module_docstring() -> None:
    assert [shard(7, rank, 2, 0).tolist() for rank in (0, 1)] == [[5, 2, 4, 3], [0, 1, 6]]
    table = [[[b.tolist() for b in epoch_batches(7, e, r, 2, 0, 2)] for r in (0, 1)] for e in (0, 1)]
    assert table == [[[[0, 1], [3, 2]], [[0, 2], [1]]], [[[3, 2], [1, 0]], [[2, 1], [0]]]]


def test_shard_does_not_keep_the_full_permutation_in_memory() -> None:
    assert shard(100, 0, 10, 0).untyped_storage().nbytes() == 80


@pytest.mark.parametrize(
    ("n", "size", "batch_size", "message"),
    [
        (3, 5, 1, "Cannot split 3 examples among 5 workers. Reduce the number of workers to 3, or add data."),
        (
            1500,
            15,
            125,
            "Batch size 125 is larger than the smallest shard (100 examples on each of 15 workers). "
            "Use --batch-size 100 or less, or fewer workers.",
        ),
        (
            1505,
            15,
            101,
            "Batch size 101 is larger than the smallest shard (100 examples of 1505 on 15 workers). "
            "Use --batch-size 100 or less, or fewer workers.",
        ),
        (100, 1, 125, "Batch size 125 is larger than the 100 examples. Use --batch-size 100 or less."),
        (
            10,
            4,
            1,
            "10 examples do not divide evenly among 4 workers, so with batch size 1 some workers would have an empty "
            "last batch. Use --batch-size 2 or more, or 2 workers.",
        ),
        (
            3,
            2,
            1,
            "3 examples do not divide evenly among 2 workers, so with batch size 1 some workers would have an empty "
            "last batch. Use 1 worker.",
        ),
        (10, 2, 0, "The batch size must be at least 1, got 0."),
        (10, 0, 1, "The number of workers must be at least 1, got 0."),
    ],
)
def test_invalid_worker_count_or_batch_size_raises_usage_error(
    n: int, size: int, batch_size: int, message: str
) -> None:
    with pytest.raises(UsageError, match=f"^{re.escape(message)}$"):
        check_sharding(n, size, batch_size)
    with pytest.raises(UsageError, match=f"^{re.escape(message)}$"):
        epoch_batches(n, 0, 0, size, 0, batch_size)


@pytest.mark.parametrize("rank", [-1, 2])
def test_out_of_range_rank_raises_usage_error(rank: int) -> None:
    message = re.escape(f"Rank {rank} is out of range for 2 workers. Use a rank from 0 to 1.")
    with pytest.raises(UsageError, match=message):
        shard(10, rank, 2, 0)
    with pytest.raises(UsageError, match=message):
        epoch_batches(10, 0, rank, 2, 0, 1)


@settings(deadline=None)
@given(parts=st.lists(st.integers(-(2**63), 2**64 - 1), max_size=4))
def test_derived_seeds_are_deterministic_and_valid_for_torch(parts: list[int]) -> None:
    seed = derive_seed(*parts)
    assert 0 <= seed < 2**63
    assert seed == derive_seed(*parts)
    assert seed != derive_seed(*parts, 0)
    assert generator(*parts).initial_seed() == seed


def test_derived_seed_depends_on_argument_order_and_values() -> None:
    assert len({derive_seed(0, 1), derive_seed(1, 0), derive_seed(1), derive_seed(2**32), derive_seed(-1)}) == 5
