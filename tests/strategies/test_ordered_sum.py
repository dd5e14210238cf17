"""Sums that do not depend on when their terms come."""

import itertools

import pytest
import torch

from anabranch.strategies.batch.shards import OrderedSum

TERMS = [1e8, 1.0, -1e8, 1.0, 3.0]


def test_the_tree_by_hand() -> None:
    """(1e8 + 1) + (-1e8 + 1) is 0 in float32, and 3 goes up as it is."""
    total = OrderedSum(5)
    for number, term in enumerate(TERMS):
        assert total.missing == 5 - number
        assert total.add(number, torch.tensor([term]))
    assert total.total().tolist() == [3.0]


def test_any_order_gives_the_same_bits() -> None:
    found = set()
    for order in itertools.permutations(range(5)):
        total = OrderedSum(5)
        for number in order:
            total.add(number, torch.tensor([TERMS[number] / 3]))
        found.add(total.total().item())
    assert len(found) == 1


@pytest.mark.parametrize("count", [1, 2, 3, 8, 13])
def test_all_are_added_and_none_twice(count: int) -> None:
    total = OrderedSum(count)
    for number in reversed(range(count)):
        assert total.add(number, torch.tensor([2.0**number]))
        assert not total.add(number, torch.tensor([100.0]))
    assert total.total().item() == 2**count - 1
