"""The rules for bad updates, drifted weights and broken links."""

import math
import random
from itertools import combinations

import pytest
import torch

from anabranch.job.checksums import compute_norm, sample_weights, sum_weights
from anabranch.sites.log.verdicts import Arrival, Header, choose_connected, find_mismatches, weigh_updates


@pytest.mark.parametrize(
    ("norms", "earlier", "expected"),
    [
        ([1, 1e12], 0, [1, 0]),  # two sites in their first round
        ([1, 50], 0, [1, 1]),
        ([1, 20], 1, [1, 0]),
        ([1, 1e6, 1e6], 1, [1, 0, 0]),  # The bad sites are the majority.
        ([1e-6, 1], 1, [1, 1]),  # One site has learned its data.
        ([0, 1], 0, [1, 1]),
        ([50, 60], 1, [1, 1]),  # The learning rate has risen at both.
        ([1e12, 1e12], 1, [0, 0]),
        ([1e12], 1, [0]),
        ([1e-8, 1e-3], 1e-8, [1, 1]),  # Both are tiny beside the weights.
    ],
)
def test_update_is_left_out_if_it_is_far_above_both_the_others_and_the_earlier_ones(norms, earlier, expected):
    assert weigh_updates([Arrival(4, 0, 1, norm, 10) for norm in norms], earlier) == expected


def test_updates_of_weights_that_begin_at_zero_may_grow_quickly():
    assert weigh_updates([Arrival(4, 0, 1, 0.1, 1e-8)], 1e-8) == [1]


def make_header(*sample, has_changed=False):
    return Header(Arrival(4, 0, 1), 10, has_changed, list(sample))


@pytest.mark.parametrize(
    ("headers", "drifted"),
    [
        ([make_header(1, 2), make_header(1, 2.0001)], []),
        ([make_header(0, 2), make_header(1, 2), make_header(1, 2)], [0]),
        ([make_header(0, 2, has_changed=True), make_header(1, 2)], [0]),
        ([make_header(1e12, 2), make_header(1, 2)], [0]),
        ([make_header(math.nan, 2), make_header(1, 2)], [0]),
    ],
)
def test_site_whose_weights_have_drifted_is_found_even_if_it_is_the_oldest(headers, drifted):
    assert find_mismatches(headers) == dict.fromkeys(drifted, "its common weights differ")


def test_largest_connected_set_equals_that_of_an_exhaustive_search():
    rng, sites = random.Random(0), list("abcdefg")
    for _ in range(100):
        cuts = [pair for pair in combinations(sites, 2) if rng.random() < 0.25]
        broken = {site: [other for one, other in cuts if one == site] for site in sites}
        sets = (each for size in range(7, 0, -1) for each in combinations(sites, size))
        expected = next(each for each in sets if not set(combinations(each, 2)) & set(cuts))
        assert choose_connected(sites, [], broken) == set(expected)


def test_tie_goes_to_the_member_that_the_waiting_sites_can_reach():
    assert choose_connected(["a", "d"], ["b", "c"], {"a": ["b", "c", "d"]}) == {"d"}
    assert choose_connected(["a", "b", "d"], ["x", "y", "z"], {"a": ["x", "y", "z"]}) == {"a", "b", "d"}


@pytest.mark.parametrize("place", [0, 123_456, 299_999, 300_004])
def test_successive_samples_and_the_last_sums_notice_any_single_weight(place):
    weights = torch.randn(300_005, generator=torch.Generator().manual_seed(0))
    changed = weights.clone()
    changed[place] += 100
    one, other = ([*x.split(300_000), x[:0]] for x in (weights, changed))
    samples = ([sample_weights(each, turn)[0] for each in (one, other)] for turn in range(10))
    assert any(find_mismatches([make_header(*sample) for sample in pair]) for pair in samples)
    assert find_mismatches([make_header(*sum_weights(each)) for each in (one, other)])


def test_norm_of_a_half_precision_update_does_not_overflow():
    assert compute_norm(torch.full((10_000,), 1000.0, dtype=torch.float16)) == pytest.approx(1e5, rel=1e-3)
    assert compute_norm(torch.zeros(0)) == 0
    assert math.isnan(compute_norm(torch.tensor([1, math.nan])))
