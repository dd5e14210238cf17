import pytest
import torch
from kernel_types import DTYPES, as_array, assert_near, get_weight_dtype, random_normal, to_scalar
from torch.nn import functional as F

from anabranch.kernels import Noise, corrupt, visible_delta

ROWS, UNITS = 37, 150


@pytest.mark.parametrize("dtype", DTYPES)
def test_input_corruption_zeroes_a_random_fraction_of_the_inputs(dtype: torch.dtype) -> None:
    x, corrupted = random_normal(ROWS, UNITS, seed=1, dtype=dtype), torch.full((ROWS, UNITS), 9, dtype=dtype)
    noise = Noise(4)
    corrupt(as_array(x), noise.state, to_scalar(0.7, dtype), as_array(corrupted))
    kept = torch.from_numpy(Noise(4).words(ROWS, UNITS).astype("int32")) + 0.5 < 0.7 * 65536
    assert torch.equal(corrupted, torch.where(kept, x, torch.zeros_like(x)))
    assert 0.6 < float(kept.double().mean()) < 0.8
    corrupt(as_array(x), noise.state, to_scalar(1, dtype), as_array(corrupted))
    assert torch.equal(corrupted, x)


@pytest.mark.parametrize("linear", [False, True])
@pytest.mark.parametrize("dtype", DTYPES)
def test_reconstruction_loss_and_gradient_match_torch(dtype: torch.dtype, linear: bool) -> None:
    x, bias = (
        3 * random_normal(ROWS, UNITS, seed=1, dtype=dtype),
        random_normal(UNITS, seed=2, dtype=get_weight_dtype(dtype)),
    )
    v = torch.rand(ROWS, UNITS, generator=torch.Generator().manual_seed(3), dtype=torch.float64).to(dtype)
    y, target = x.to(bias.dtype) + bias, v.to(bias.dtype)
    difference = (y if linear else torch.sigmoid(y)) - target
    if linear:
        expected = 0.5 * difference.double().square().sum()
    else:
        expected = F.binary_cross_entropy_with_logits(y.double(), target.double(), reduction="sum")
    total = torch.ones_like(bias)
    loss = visible_delta(as_array(x), as_array(bias), linear, as_array(v), to_scalar(0.25, dtype), as_array(total))
    assert loss == pytest.approx(float(expected), rel=1e-12 if dtype == torch.float64 else 1e-6)
    assert_near(x, 0.25 * difference, dtype)
    torch.testing.assert_close(total, 1 + 0.25 * difference.sum(0), rtol=1e-5, atol=1e-5)


def test_cross_entropy_is_exact_for_saturated_logits() -> None:
    """-log σ(-50) is 50, and -log σ(50) is negligible."""
    x, zeros = torch.tensor([[50.0, 50.0, -50.0]]), torch.zeros(3)
    v = torch.tensor([[0.0, 1.0, 1.0]])
    assert (
        visible_delta(as_array(x), as_array(zeros), False, as_array(v), to_scalar(1, x.dtype), as_array(zeros.clone()))
        == 100
    )
