"""Denoising autoencoders, checked against autograd with the same noise and against hand-computed values."""

import math

import pytest
import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.errors import UsageError
from anabranch.kernels import Noise
from anabranch.models import RBM, VisibleUnits
from anabranch.objectives import DenoisingAutoencoder, Precision
from anabranch.objectives.base import weight_dtype
from anabranch.optim import Rule
from anabranch.types import Batch

VISIBLE, HIDDEN, N = 70, 20, 13
TOLERANCE = {"float32": 1e-5, "bf16-mixed": 2e-2, "float64": 1e-12}
PRECISIONS: list[Precision] = ["float32", "bf16-mixed", "float64"]
UNITS: list[VisibleUnits] = ["bernoulli", "gaussian"]

every_precision = pytest.mark.parametrize("precision", PRECISIONS)
all_units = pytest.mark.parametrize("units", UNITS)


def layer(precision: Precision = "float64", units: VisibleUnits = "bernoulli") -> RBM:
    rng = torch.Generator().manual_seed(0)
    rbm = RBM(VISIBLE, HIDDEN, units=units, std=0.3, generator=rng, dtype=weight_dtype(precision))
    for bias in (rbm.visible_bias, rbm.hidden_bias):
        bias.normal_(0, 0.5, generator=rng)
    return rbm


def batch(precision: Precision = "float64", n: int = N, seed: int = 1) -> Batch:
    rng = torch.Generator().manual_seed(seed)
    return Batch(torch.rand(n, VISIBLE, generator=rng, dtype=torch.float64).to(weight_dtype(precision)))


def by_autograd(rbm: RBM, x: Tensor, noise: Noise, corruption: float) -> tuple[float, Tensor]:
    """Return the reference loss and flat gradient, computed with autograd."""
    kept = torch.from_numpy(noise.words(*x.shape).astype("int32")) + 0.5 < (1 - corruption) * 65536
    weight, visible_bias, hidden_bias = parameters = [p.detach().clone().requires_grad_() for p in rbm.parameters()]
    y = torch.sigmoid((x * kept) @ weight.t() + hidden_bias) @ weight + visible_bias
    if rbm.units == "bernoulli":
        loss = F.binary_cross_entropy_with_logits(y, x, reduction="sum") / len(x)
    else:
        loss = (y - x).square().sum() / (2 * len(x))
    return loss.item(), torch.cat([g.reshape(-1) for g in torch.autograd.grad(loss, parameters)])


def assert_near(actual: Tensor, expected: Tensor, tolerance: float) -> None:
    assert float((actual - expected).abs().max()) <= tolerance * float(expected.abs().max())


@every_precision
@all_units
@pytest.mark.parametrize("corruption", [0.0, 0.3])
def test_loss_and_gradient_match_autograd(precision: Precision, units: VisibleUnits, corruption: float) -> None:
    rbm, noise = layer(precision, units), Noise(4)
    objective = DenoisingAutoencoder(rbm, corruption=corruption, precision=precision, seed=4)
    for step, n in enumerate([13, 4, 13, 1]):  # the RNG stream continues, and the batch size varies
        loss, g = objective.gradient(batch(precision, n, seed=step))
        expected_loss, expected = by_autograd(rbm, batch(precision, n, seed=step).x, noise, corruption)
        assert loss == pytest.approx(expected_loss, rel=TOLERANCE[precision])
        assert_near(g, expected, TOLERANCE[precision])


def test_tiny_autoencoder_matches_hand_computed_loss_and_gradient() -> None:
    rbm = RBM(2, 1, dtype=torch.float64)
    rbm.weight.copy_(torch.tensor([[0.5, -1.0]], dtype=torch.float64))
    rbm.visible_bias.copy_(torch.tensor([0.1, -0.2], dtype=torch.float64))
    rbm.hidden_bias.fill_(0.3)
    loss, g = DenoisingAutoencoder(rbm, corruption=0).gradient(Batch(torch.tensor([[1.0, 0.0]], dtype=torch.float64)))
    h = sigmoid(0.3 + 0.5)  # 0.6900
    z1, z2 = sigmoid(0.1 + 0.5 * h), sigmoid(-0.2 - 1.0 * h)  # 0.6095, 0.2911
    assert loss == pytest.approx(-math.log(z1) - math.log(1 - z2), rel=1e-12)
    d1, d2 = z1 - 1, z2
    d = (0.5 * d1 - 1.0 * d2) * h * (1 - h)
    expected = [h * d1 + d * 1, h * d2 + d * 0, d1, d2, d]  # weights, visible biases, hidden bias
    torch.testing.assert_close(g, torch.tensor(expected, dtype=torch.float64), rtol=1e-12, atol=1e-14)


def sigmoid(x: float) -> float:
    return 1 / (1 + math.exp(-x))


@every_precision
def test_fused_training_step_gives_the_same_weights_as_torch_sgd(precision: Precision) -> None:
    fused, unfused = (DenoisingAutoencoder(layer(precision), weight_cost=0.1, precision=precision) for _ in range(2))
    optimizer = Rule(learning_rate=0.05, momentum=0.9).build(fused.weights)
    sgd = torch.optim.SGD([unfused.weights], lr=0.05, momentum=0.9)
    tolerance = 1e-12 if precision == "float64" else 1e-4 if precision == "bf16-mixed" else 1e-6
    for step in range(5):
        loss = fused.descend(batch(precision, seed=step), optimizer, again=step > 0)
        expected_loss, unfused.weights.grad = unfused.gradient(batch(precision, seed=step))
        sgd.step()
        assert loss == pytest.approx(expected_loss, rel=tolerance)
        assert_near(fused.weights, unfused.weights, tolerance)


def test_weight_decay_applies_to_weights_but_not_biases() -> None:
    rbm = layer()
    plain, decayed = (DenoisingAutoencoder(rbm, weight_cost=cost, seed=1).gradient(batch())[1] for cost in (0.0, 0.5))
    size = rbm.weight.numel()
    torch.testing.assert_close(decayed[:size] - plain[:size], 0.5 * rbm.weight.reshape(-1))
    assert torch.equal(decayed[size:], plain[size:])


def test_epoch_seed_determines_the_corruption_noise() -> None:
    objective = DenoisingAutoencoder(layer())
    losses = []
    for seed in (5, 6, 5):
        objective.start_epoch(seed)
        losses.append([objective.gradient(batch())[0] for _ in range(2)])
    assert losses[0] == losses[2] != losses[1]
    assert losses[0][0] != losses[0][1]
    assert objective.state() == {}


def test_trained_autoencoder_restores_a_masked_input() -> None:
    """Each input has a duplicate from which it can be restored."""
    x = torch.randint(2, (200, 5), generator=torch.Generator().manual_seed(0)).float().repeat(1, 2)
    rbm = RBM(10, 20, std=0.1, generator=torch.Generator().manual_seed(1))
    objective = DenoisingAutoencoder(rbm, corruption=0.2)
    optimizer = Rule(learning_rate=0.1, momentum=0.9).build(objective.weights)
    for _ in range(500):
        objective.descend(Batch(x), optimizer)
    missing = x.clone()
    missing[:, 0] = 0
    restored = rbm.visible_mean(rbm(missing))[:, 0]
    assert float((restored.round() == x[:, 0]).float().mean()) > 0.95


@pytest.mark.parametrize(
    ("corruption", "cost", "message"),
    [
        (1.0, 0.0, r"--corruption must be a probability in \[0, 1\), but got 1.0. Try 0.3."),
        (-0.1, 0.0, "--corruption .*got -0.1"),
        (math.nan, 0.0, "--corruption .*got nan"),
        (0.3, -1.0, "weight cost .*0 or more, not -1.0"),
    ],
)
def test_invalid_corruption_or_weight_decay_raises_usage_error(corruption: float, cost: float, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        DenoisingAutoencoder(layer(), corruption=corruption, weight_cost=cost)


def test_batch_with_wrong_feature_count_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="shape 3 x 1 does not fit a model with 70 inputs"):
        DenoisingAutoencoder(layer()).gradient(Batch(torch.zeros(3, 1, dtype=torch.float64)))
