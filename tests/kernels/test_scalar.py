"""Scalar arithmetic of the kernels, tested through the simplest kernels that use it."""

import math

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from kernel_types import as_array
from torch import Tensor

from anabranch.kernels import gather_scaled, visible_mean


def sigmoid(x: Tensor) -> Tensor:
    """Apply the kernels' sigmoid to the vector `x`."""
    y = x.reshape(1, -1).clone()
    visible_mean(as_array(y), as_array(torch.zeros_like(x)), False)
    return y.reshape(-1)


def rounded(x: Tensor) -> Tensor:
    """Round the float32 vector `x` to bfloat16 with a kernel, which computes 0 · 1 + x."""
    out = torch.empty(1, len(x), dtype=torch.bfloat16)
    zeros, ones = np.zeros((1, len(x)), np.uint8), np.ones(len(x), np.float32)
    gather_scaled(zeros, np.zeros(1, np.int64), ones, as_array(x), as_array(out))
    return out.reshape(-1)


def assert_same_bits(actual: Tensor, expected: Tensor) -> None:
    assert torch.equal(actual.view(torch.int16), expected.view(torch.int16))


def test_float32_sigmoid_error_is_below_2e_minus_7() -> None:
    x = torch.linspace(-100, 100, 1_000_001)
    assert float((sigmoid(x).double() - torch.sigmoid(x.double())).abs().max()) < 2e-7


def test_float64_sigmoid_matches_torch() -> None:
    x = torch.linspace(-100, 100, 100_001, dtype=torch.float64)
    torch.testing.assert_close(sigmoid(x), torch.sigmoid(x), rtol=1e-14, atol=0)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_sigmoid_saturates_for_inputs_of_large_magnitude(dtype: torch.dtype) -> None:
    x = torch.tensor([-math.inf, -1e38, -1000, 0, 1000, 1e38, math.inf], dtype=dtype)
    expected = torch.tensor([0, 0, 0, 0.5, 1, 1, 1], dtype=dtype)
    torch.testing.assert_close(sigmoid(x), expected, rtol=0, atol=2e-7)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("linear", [False, True])
def test_kernel_for_rbm_visible_unit_means_propagates_nan(dtype: torch.dtype, linear: bool) -> None:
    x = torch.full((1, 33), math.nan, dtype=dtype)
    x[0, 16:] *= -1  # x86 produces NaNs with the sign bit set
    bias = torch.zeros(33, dtype=torch.float64 if dtype == torch.float64 else torch.float32)
    visible_mean(as_array(x), as_array(bias), linear)
    assert bool(x.isnan().all())


@given(st.lists(st.floats(width=32, allow_nan=False), min_size=1, max_size=50))
def test_bfloat16_rounding_matches_torch(numbers: list[float]) -> None:
    x = torch.tensor(numbers).add_(0.0)  # the kernel turns -0 into 0
    assert_same_bits(rounded(x), x.bfloat16())


def test_bfloat16_rounding_matches_torch_for_all_exponents() -> None:
    bits = torch.randint(-(2**31), 2**31, (1_000_000,), generator=torch.Generator().manual_seed(0)).to(torch.int32)
    x = bits.view(torch.float32)
    x = x[x.isfinite()]
    assert_same_bits(rounded(x), x.bfloat16())


def test_bfloat16_ties_round_to_even() -> None:
    # With eight bits of precision, 1 + k/256 for odd k lies halfway between 1 + (k ± 1)/256.
    x = torch.tensor([1 + 1 / 256, 1 + 3 / 256, 1 + 1 / 256 + 2**-23, 1 + 3 / 256 - 2**-23, -1 - 1 / 256])
    expected = [1, 1 + 4 / 256, 1 + 2 / 256, 1 + 2 / 256, -1]
    assert rounded(x).tolist() == expected
    assert_same_bits(rounded(x), x.bfloat16())


def test_bfloat16_rounding_of_denormals_and_infinities_matches_torch() -> None:
    tiny, largest = 2.0**-149, torch.finfo(torch.float32).max
    x = torch.tensor([tiny, -tiny, 2.0**-133, 3 * 2.0**-134, 2.0**-127, largest, -largest, math.inf, -math.inf])
    assert_same_bits(rounded(x), x.bfloat16())
    assert rounded(x)[-4:].tolist() == [math.inf, -math.inf, math.inf, -math.inf]


def test_every_bfloat16_number_is_read_and_stored_unchanged() -> None:
    x = torch.arange(65536).to(torch.int16).view(torch.bfloat16)
    x = x[~x.isnan()].reshape(1, -1)
    y = x.clone()
    visible_mean(as_array(y), np.zeros(x.shape[1], np.float32), True)
    assert torch.equal(y, x)
