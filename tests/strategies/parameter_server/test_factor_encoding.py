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


def make_factors(start, out, into, rows, dtype=torch.float32, **options):
    generator = torch.Generator().manual_seed(start)
    above = torch.randn(rows, out, generator=generator).to(dtype)
    return SufficientFactors(start, above, torch.randn(rows, into, generator=generator).to(dtype), **options)


def gradient(weights, all_factors):
    """Return a gradient of 24 elements whose weight matrices are the products of `all_factors`."""
    g = torch.arange(24, dtype=weights.dtype)
    for factor in all_factors:
        g[factor.start : factor.stop] = 0
    for factor in all_factors:
        product = factor.scale * (factor.above.t() @ factor.below).to(g.dtype).view(-1)
        g[factor.start : factor.stop] += product + factor.cost * weights[factor.start : factor.stop]
    return g


@pytest.mark.parametrize("cuts", [[0, 24], [0, 12, 24], [0, 5, 6, 17, 24], [0, 1, 2, 24]])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_gradient_is_rebuilt_from_sufficient_factors_for_any_shard_boundaries(cuts, dtype):
    """A [3, 4] matrix starts at index 2, with a gradient that sums two products. A [2, 3] matrix starts at 15."""
    weights = torch.linspace(-1, 1, 24, dtype=torch.float64 if dtype == torch.float64 else torch.float32)
    layer_factors = [
        make_factors(2, 3, 4, 5, dtype, scale=0.5),
        make_factors(2, 3, 4, 2, dtype, cost=0.1),
        make_factors(15, 2, 3, 1, dtype),
    ]
    g, actual = gradient(weights, layer_factors), torch.full_like(weights, torch.nan)
    for start, stop in pairwise(cuts):
        slices, message = encode(g, layer_factors, start, stop)
        assert len(message) == compute_message_size(slices, start, stop, g.element_size())
        decode(message, slices, start, weights[start:stop], actual[start:stop])
    torch.testing.assert_close(actual, g, rtol=1e-2 if dtype == torch.bfloat16 else 1e-5, atol=1e-2)


def test_sufficient_factor_message_size_matches_the_project_adam_paper():
    """The message has k (M + N) numbers for k examples, and the 15 numbers that belong to no matrix."""
    layer_factors, g = make_factors(5, 3, 3, 2), torch.zeros(24)
    cuts, message = encode(g, [layer_factors], 0, 24)
    assert message.nbytes == 4 * (15 + 2 * (3 + 3))
    assert estimate_multiply_cost(cuts) == round(2 * 9 / 40)


def test_auto_format_sends_sufficient_factors_only_when_smaller_than_the_gradient():
    few, many = make_factors(0, 8, 8, 3), make_factors(64, 8, 8, 4)  # 3 · 16 < 64, 4 · 16 = 64
    one_shard = make_size_test([(0, 128)], itemsize=4)
    assert select_factors([few, many], "auto", one_shard) == [few]
    assert select_factors([few, many], "sufficient-factors", one_shard) == [few, many]
    assert select_factors([few, many], "gradients", one_shard) == []
    assert select_factors([few, few], "auto", one_shard) == []  # summed, they are twice as many


def test_choice_of_sufficient_factors_includes_the_cost_of_sending_to_every_shard():
    layer_factors = make_factors(0, 8, 8, 3)
    assert (
        select_factors([layer_factors], "auto", make_size_test([(0, 32), (32, 64)], itemsize=4)) == []
    )  # 3 · (4 + 8) twice


def test_unknown_push_format_raises_usage_error():
    with pytest.raises(UsageError, match=r"--push factors. Choose gradients, sufficient-factors or auto"):
        check_push("factors", "none")
