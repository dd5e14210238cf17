import math

import numpy as np
import pytest
import torch
from kernel_types import DTYPES, as_array, assert_near, get_weight_dtype, random_normal, to_scalar
from torch import Tensor

from anabranch.kernels import (
    Noise,
    hidden_mean,
    mean_difference,
    reconstruct,
    sample_binary_states,
    sample_hidden,
    visible_mean,
)

ROWS, UNITS = 37, 21


def inputs(dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """Return random inputs of shape [ROWS, UNITS] and biases."""
    return 2 * random_normal(ROWS, UNITS, seed=1, dtype=dtype), random_normal(
        UNITS, seed=2, dtype=get_weight_dtype(dtype)
    )


def mean(x: Tensor, bias: Tensor, linear: bool = False) -> Tensor:
    activation = x.to(bias.dtype) + bias
    return activation if linear else torch.sigmoid(activation)


@pytest.mark.parametrize("dtype", DTYPES)
def test_hidden_sampling_kernel_matches_the_reference_states_and_probabilities(dtype: torch.dtype) -> None:
    x, bias = inputs(dtype)
    p = mean(x, bias)
    states, total = torch.full_like(x, 9), torch.ones_like(bias)
    sample_hidden(
        as_array(x), as_array(bias), Noise(4).state, to_scalar(-0.25, dtype), as_array(states), as_array(total)
    )
    assert torch.equal(states.to(p.dtype), sample_binary_states(p, Noise(4)))
    assert_near(x, -0.25 * p, dtype)
    assert_near(total, 1 + x.to(bias.dtype).sum(0), bias.dtype)  # the stored values are added to the old total


def test_rng_stream_continues_across_calls_of_the_hidden_sampling_kernel() -> None:
    x, bias = inputs(torch.float64)
    noise, other, p = Noise(4), Noise(4), mean(x, bias)
    for _ in range(2):
        states = torch.empty_like(x)
        sample_hidden(
            as_array(x.clone()), as_array(bias), noise.state, np.float64(1), as_array(states), as_array(bias.clone())
        )
        assert torch.equal(states, sample_binary_states(p, other))


@pytest.mark.parametrize("x", [-3.0, 0.0, 0.7])
def test_hidden_unit_is_active_for_exactly_the_expected_share_of_16_bit_random_values(x: float) -> None:
    words = np.arange(65536, dtype=np.uint16).view(np.uint64)  # four units' words each
    values, states, total = np.empty((1, 4)), np.empty((1, 4)), np.zeros(4)
    state, on = np.zeros(4, np.uint64), 0
    for word in words:
        state[:] = word, 0, 0, 0  # SFC64's next output is the sum of state words 0, 1 and 3
        values.fill(x)
        sample_hidden(values, np.zeros(4), state, np.float64(1), states, total)
        on += int(states.sum())
    assert on == math.ceil(65536 / (1 + math.exp(-x)) - 0.5)


@pytest.mark.parametrize("dtype", DTYPES)
def test_hidden_mean_kernel_scales_probabilities_and_accumulates_their_column_sums(dtype: torch.dtype) -> None:
    x, bias = inputs(dtype)
    expected, total = 0.5 * mean(x, bias), torch.full_like(bias, -2)
    hidden_mean(as_array(x), as_array(bias), to_scalar(0.5, dtype), as_array(total))
    assert_near(x, expected, dtype)
    assert_near(total, -2 + x.to(bias.dtype).sum(0), bias.dtype)


@pytest.mark.parametrize("dtype", DTYPES)
def test_mean_difference_kernel_subtracts_the_column_means_of_two_matrices(dtype: torch.dtype) -> None:
    (x, total), y = inputs(dtype), random_normal(9, UNITS, seed=3, dtype=dtype)
    mean_difference(as_array(x), as_array(y), as_array(total))
    assert_near(total, x.to(total.dtype).mean(0) - y.to(total.dtype).mean(0), total.dtype)
    ones = torch.ones(90, UNITS, dtype=dtype)
    mean_difference(as_array(ones), as_array(ones[:7]), as_array(total))
    assert float(total.abs().max()) < 1e-6


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("linear", [False, True])
def test_kernel_for_rbm_visible_unit_means_matches_torch(dtype: torch.dtype, linear: bool) -> None:
    x, bias = inputs(dtype)
    expected = mean(x, bias, linear)
    visible_mean(as_array(x), as_array(bias), linear)
    assert_near(x, expected, dtype)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("linear", [False, True])
def test_reconstruction_kernel_matches_the_reference_error_and_bias_gradient(dtype: torch.dtype, linear: bool) -> None:
    x, bias = inputs(dtype)
    v = random_normal(ROWS, UNITS, seed=3, dtype=dtype)
    expected = mean(x, bias, linear)
    difference = expected - v.to(bias.dtype)
    total = torch.ones_like(bias)
    squares = reconstruct(as_array(x), as_array(bias), linear, as_array(v), to_scalar(0.125, dtype), as_array(total))
    assert squares == pytest.approx(float(difference.square().sum()), rel=1e-12 if dtype == torch.float64 else 1e-5)
    assert_near(x, expected, dtype)
    assert_near(total, 1 + 0.125 * difference.sum(0), bias.dtype)


def test_reconstruction_kernel_returns_hand_computed_output_and_squared_error() -> None:
    x, v, total = torch.tensor([[1.0, 0.0], [3.0, -1.0]]), torch.tensor([[0.5, 1.0], [2.0, 0.0]]), torch.zeros(2)
    bias = torch.tensor([0.5, 1.0])
    squares = reconstruct(
        as_array(x), as_array(bias), True, as_array(v), to_scalar(0.5, torch.float32), as_array(total)
    )
    assert x.tolist() == [[1.5, 1.0], [3.5, 0.0]]
    assert squares == 1 + 0 + 2.25 + 0
    assert total.tolist() == [1.25, 0]


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("linear", [False, True])
@pytest.mark.parametrize("where", ["input", "bias", "pattern"])
def test_nan_input_gives_nan_reconstruction_error(dtype: torch.dtype, linear: bool, where: str) -> None:
    x, bias = inputs(dtype)
    v, total = torch.zeros_like(x), torch.zeros_like(bias)
    {"input": x, "bias": bias, "pattern": v}[where].view(-1)[UNITS - 1] = math.nan
    squares = reconstruct(as_array(x), as_array(bias), linear, as_array(v), to_scalar(1, dtype), as_array(total))
    assert math.isnan(squares)
    assert math.isnan(float(total[-1]))
    assert bool(total[:-1].isfinite().all())


@pytest.mark.parametrize("dtype", DTYPES)
def test_hidden_unit_kernels_propagate_nan(dtype: torch.dtype) -> None:
    for sampled in (False, True):
        x, bias = inputs(dtype)
        x[3, 5] = math.nan
        total = torch.zeros_like(bias)
        if sampled:
            sample_hidden(
                as_array(x),
                as_array(bias),
                Noise(0).state,
                to_scalar(1, dtype),
                as_array(torch.empty_like(x)),
                as_array(total),
            )
        else:
            hidden_mean(as_array(x), as_array(bias), to_scalar(1, dtype), as_array(total))
        assert x.isnan().nonzero().tolist() == [[3, 5]]
        assert total.isnan().nonzero().tolist() == [[5]]
