"""The parts of a batch add up to it. There is no job here, only the functions that cut and weigh."""

from itertools import accumulate, pairwise

import pytest
import torch
from torch import nn

from anabranch.feed.cutting import Capacity, cut_batch, weigh_by_tokens
from anabranch.feed.recipe import FirstSite, Recipe
from anabranch.strategies.runtime.batch_share import BatchShare

RECIPE = Recipe(batch=17, microbatch=4, multiple=1, group=1, least=1, seed=0)
SITES = [(9, Capacity(4)), (7, Capacity(2, processes=3)), (1, Capacity(4, processes=2))]
INPUTS = torch.randn(17, 5, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
LABELS = torch.tensor([[row % 3] * (1 + row % 5) + [-100] * (4 - row % 5) for row in range(17)])


def count_tokens(rows):
    return int((LABELS[rows] >= 0).sum())


def compute_gradient(rows, tokens=None):
    """Return the gradient of a mean over the examples in `rows`, or of their sum divided by `tokens`."""
    weights = torch.eye(3, dtype=torch.float64, requires_grad=True)
    total = nn.functional.cross_entropy((INPUTS[rows] @ weights).mT, LABELS[rows], reduction="sum")
    return torch.autograd.grad(total / (len(rows) if tokens is None else max(1, tokens)), weights)[0]


def compute_site(parts, by, use_weights):
    """Return the gradient and the items of a site whose processes have these `parts`, as a trainer and DDP do."""
    counts = [sum(count_tokens(each.inputs) for each in part.microbatches if each.weight) for part in parts]
    gradients = []
    for part, count in zip(parts, counts, strict=True):
        if by == "examples":
            divided = [compute_gradient(each.inputs) / len(part.microbatches) for each in part.microbatches]
        elif by == "tokens of the process":
            part = weigh_by_tokens(part, count, sum(counts), len(parts))
            divided = [compute_gradient(each.inputs, count) for each in part.microbatches]
        else:
            part = weigh_by_tokens(part, sum(counts), sum(counts))
            divided = [compute_gradient(each.inputs, sum(counts)) * len(parts) for each in part.microbatches]
        pairs = zip(part.microbatches, divided, strict=True)
        gradients.append(sum(x * each.weight if use_weights else x for each, x in pairs))
    return sum(gradients) / len(parts), part.terms or part.items


@pytest.mark.parametrize("use_weights", [True, False])
@pytest.mark.parametrize("by", ["examples", "tokens of the process", "tokens of the site"])
@pytest.mark.parametrize(("examples", "turn"), [(17, 0), (17, 1), (11, 0)])
def test_three_unequal_shares_give_the_gradient_of_the_batch_only_with_their_weights(examples, turn, by, use_weights):
    rows = list(range(examples))
    results = []
    for number, ends in enumerate(pairwise(accumulate((count for count, _ in SITES), initial=0))):
        share = BatchShare(RECIPE.batch, RECIPE.microbatch)
        share.positions, share.place = range(*ends), (number, len(SITES))
        capacity = SITES[number][1]
        parts = [cut_batch([rows], share, RECIPE, capacity._replace(rank=x), turn) for x in range(capacity.processes)]
        results.append(compute_site(parts, by, use_weights))
    combined = sum(gradient * items for gradient, items in results) / sum(items for _, items in results)
    whole = compute_gradient(rows, None if by == "examples" else count_tokens(rows))
    assert torch.allclose(combined, whole, rtol=0, atol=1e-12) == use_weights


def cut_for_trainer(examples, positions, capacity, recipe=RECIPE._replace(batch=16)):  # noqa: B008
    share = BatchShare(recipe.batch, capacity.microbatch, unit=recipe.microbatch)
    share.positions, share.place = positions, (int(positions.start > 0), 2)
    share.is_whole = positions.start % share.unit == positions.stop % share.unit == 0
    return [each.inputs for each in cut_batch([list(range(examples))], share, recipe, capacity).microbatches]


def test_trainer_with_a_larger_batch_keeps_the_first_sites_microbatches():
    assert cut_for_trainer(16, range(8, 16), Capacity(16, first=FirstSite())) == [[8, 9, 10, 11], [12, 13, 14, 15]]
    assert cut_for_trainer(6, range(8, 16), Capacity(16, first=FirstSite())) == [[4, 5]]
    assert cut_for_trainer(6, range(8, 16), Capacity(16, first=FirstSite(processes=2))) == [[3, 4, 5]]


def test_data_parallel_gets_equal_parts_for_its_gpus():
    capacity = Capacity(4, first=FirstSite(), gpus=2)
    assert cut_for_trainer(16, range(7), capacity) == [[0, 1, 2, 3], [4, 5], [6]]
