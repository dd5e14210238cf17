from itertools import pairwise

import pytest
import torch

from anabranch.errors import UsageError
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.parameter_server.vectors import (
    check_push,
    compute_message_size,
    decode,
    encode,
    estimate_multiply_cost,
    make_size_test,
    select_factors,
)


def factors(start, out, into, rows, dtype=torch.float32, **more):
    generator = torch.Generator().manual_seed(start)
    above = torch.randn(rows, out, generator=generator).to(dtype)
    return SufficientFactors(start, above, torch.randn(rows, into, generator=generator).to(dtype), **more)


def gradient(weights, every):
    """[24], of which `every` has the matrices."""
    g = torch.arange(24, dtype=weights.dtype)
    for one in every:
        g[one.start : one.stop] = 0
    for one in every:
        product = one.scale * (one.above.t() @ one.below).to(g.dtype).view(-1)
        g[one.start : one.stop] += product + one.cost * weights[one.start : one.stop]
    return g


@pytest.mark.parametrize("cuts", [[0, 24], [0, 12, 24], [0, 5, 6, 17, 24], [0, 1, 2, 24]])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_shards_that_are_cut_anywhere_get_their_part_of_the_gradient(cuts, dtype):
    """A matrix [3, 4] from 2 on, whose gradient is a sum of two, and one [2, 3] from 15 on."""
    weights = torch.linspace(-1, 1, 24, dtype=torch.float64 if dtype == torch.float64 else torch.float32)
    own = [factors(2, 3, 4, 5, dtype, scale=0.5), factors(2, 3, 4, 2, dtype, cost=0.1), factors(15, 2, 3, 1, dtype)]
    g, found = gradient(weights, own), torch.full_like(weights, torch.nan)
    for start, stop in pairwise(cuts):
        told, message = encode(g, own, start, stop)
        assert len(message) == compute_message_size(told, start, stop, g.element_size())
        decode(message, told, start, weights[start:stop], found[start:stop])
    torch.testing.assert_close(found, g, rtol=1e-2 if dtype == torch.bfloat16 else 1e-5, atol=1e-2)


def test_a_message_has_the_numbers_of_the_papers_formula():
    """k (M + N) for k examples, and the 15 numbers that belong to no matrix."""
    own, g = factors(5, 3, 3, 2), torch.zeros(24)
    cuts, message = encode(g, [own], 0, 24)
    assert message.nbytes == 4 * (15 + 2 * (3 + 3))
    assert estimate_multiply_cost(cuts) == round(2 * 9 / 40)


def test_factors_travel_where_they_are_fewer_numbers():
    few, many = factors(0, 8, 8, 3), factors(64, 8, 8, 4)  # 3 · 16 < 64, 4 · 16 = 64
    one_shard = make_size_test([(0, 128)], itemsize=4)
    assert select_factors([few, many], "auto", one_shard) == [few]
    assert select_factors([few, many], "vectors", one_shard) == [few, many]
    assert select_factors([few, many], "gradients", one_shard) == []
    assert select_factors([few, few], "auto", one_shard) == []  # summed, they are twice as many


def test_every_shard_gets_the_activations_for_itself():
    own = factors(0, 8, 8, 3)
    assert select_factors([own], "auto", make_size_test([(0, 32), (32, 64)], itemsize=4)) == []  # 3 · (4 + 8) twice


def test_what_no_push_is_made_of_is_refused():
    with pytest.raises(UsageError, match="--push factors is none of gradients, vectors and auto"):
        check_push("factors", "none")
