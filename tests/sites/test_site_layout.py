"""The cells of sites with different numbers of processes, and the weights and shares of unequal updates."""

import random

import pytest
import torch

from anabranch.job.checksums import project_values, sample_weights, sum_weights
from anabranch.sites.log.job import make_site_id
from anabranch.sites.log.pace import add_round, compute_shares, suggest_batches
from anabranch.sites.log.verdicts import Arrival, weigh_updates
from anabranch.sites.protocol.layout import Layout

SHAPES = [torch.Size(shape) for shape in ([7, 3], [1], [16, 2, 2], [0, 4], [5])]
WEIGHTS = torch.arange(1.0, 92, dtype=torch.float64)


def get_shard(rank, size):
    """Return what `torch.chunk`, by which FSDP shards, gives that process."""
    parameters = WEIGHTS.split_with_sizes([shape.numel() for shape in SHAPES])
    chunks = [x.view(shape).chunk(size)[rank : rank + 1] for x, shape in zip(parameters, SHAPES, strict=True)]
    return torch.cat([WEIGHTS[:0], *(x.flatten() for chunk in chunks for x in chunk)])


@pytest.mark.parametrize("sizes", [(8, 4), (2, 3), (8, 3, 1), (5, 5), (20, 2)])
def test_owners_of_a_cell_hold_the_same_weights_and_the_cells_cover_any_span(sizes):
    sites = [make_site_id(f"s{n}", "1", size, is_sharded=True) for n, size in enumerate(sizes)]
    span = range(*sorted(random.Random(0).sample(range(92), 2)))
    by_site = []
    for site, size in zip(sites, sizes, strict=True):
        by_site.append({})
        for rank in range(size):
            layout, shard = Layout(SHAPES, site, rank), get_shard(rank, size)
            part = shard[(shard > span.start) & (shard <= span.stop)]
            assert layout.count(span) == len(part)
            for owners, cell in layout.find_cells(sites).items():
                by_site[-1][owners] = [x for each in layout.locate(cell, span) for x in part[each].tolist()]
    assert all(cells == by_site[0] for cells in by_site)
    assert sorted(x for values in by_site[0].values() for x in values) == WEIGHTS[span.start : span.stop].tolist()


@pytest.mark.parametrize("size", [2, 3, 20])
def test_checksums_of_the_shards_add_up_to_those_of_the_model(size):
    site = make_site_id("a", "1", size, is_sharded=True)
    shards = [(get_shard(rank, size).tensor_split(3), Layout(SHAPES, site, rank)) for rank in range(size)]
    samples = torch.tensor([sample_weights(parts, 5, layout)[0] for parts, layout in shards])
    torch.testing.assert_close(samples.sum(0), torch.tensor(sample_weights([WEIGHTS], 5)[0]))
    assert torch.tensor([sum_weights(*shard) for shard in shards]).sum(0).tolist() == sum_weights([WEIGHTS])
    sums = project_values(WEIGHTS[:size], 0) + project_values(WEIGHTS[size:], size)
    torch.testing.assert_close(sums, project_values(WEIGHTS, 0))
    assert not torch.allclose(sums, project_values(WEIGHTS.flip(0), 0))


def test_updates_count_by_their_examples_and_equal_ones_by_exactly_one():
    def weigh(*works, weight=1):
        return weigh_updates([Arrival(4, 0, weight, 1, 1, share, batch) for share, batch in works], 1)

    assert weigh((1, 24), (1, 24)) == [1, 1]
    assert weigh((1, 8), (0.5, 32), (0, 64)) == [0.5, 1, 0]
    assert weigh((1, 8), (0.5, 0)) == [1, 0.5]
    assert weigh((1, 8), (1, 32), weight=100) == [100, 100]


def test_full_update_is_not_too_large_beside_one_of_few_steps():
    assert weigh_updates([Arrival(500, 0, 1, 200, 1), Arrival(500, 0, 1, 1, 1, 0.002)], 0) == [1, 0.002]


def test_suggested_batches_give_all_sites_the_step_time_of_the_fastest():
    arrivals = {"a": Arrival(4, 0, 1, batch=32, step_seconds=1), "b": Arrival(4, 0, 1, 0, 0, 0.25, 32, 4)}
    efforts = add_round(add_round({}, arrivals), arrivals)
    assert compute_shares(efforts) == {"a": 0.8, "b": 0.2}
    assert suggest_batches(efforts) == {"a": 32, "b": 8}
    assert not suggest_batches(add_round(efforts, {"b": Arrival(4, 0, 1, batch=8, step_seconds=1)}))
