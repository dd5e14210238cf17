"""Tests of `OrderedSum`, whose result does not depend on the order in which its terms arrive."""

import itertools

import pytest
import torch

from anabranch.strategies.batch.shards import OrderedSum

TERMS = [1e8, 1.0, -1e8, 1.0, 3.0]


def test_terms_are_summed_pairwise_as_a_tree() -> None:
    """(1e8 + 1) + (-1e8 + 1) is 0 in float32, and the unpaired 3 is added last."""
    total = OrderedSum(5)
    for number, term in enumerate(TERMS):
        assert total.missing == 5 - number
        assert total.add(number, torch.tensor([term]))
    assert total.total().tolist() == [3.0]


def test_sum_is_bitwise_identical_for_any_arrival_order() -> None:
    totals = set()
    for order in itertools.permutations(range(5)):
        total = OrderedSum(5)
        for number in order:
            total.add(number, torch.tensor([TERMS[number] / 3]))
        totals.add(total.total().item())
    assert len(totals) == 1


@pytest.mark.parametrize("count", [1, 2, 3, 8, 13])
def test_every_term_is_added_once_and_duplicates_are_ignored(count: int) -> None:
    total = OrderedSum(count)
    for number in reversed(range(count)):
        assert total.add(number, torch.tensor([2.0**number]))
        assert not total.add(number, torch.tensor([100.0]))
    assert total.total().item() == 2**count - 1
