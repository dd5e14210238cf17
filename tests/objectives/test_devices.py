"""Objectives in plain torch operations, which replace the CPU kernels on other devices."""

import pytest
import torch
from devices import DEVICES, GPU
from torch import nn

from anabranch.models import RBM, VisibleUnits, mlp
from anabranch.objectives import (
    Accumulated,
    BackPropagation,
    ContrastiveDivergence,
    DenoisingAutoencoder,
    Objective,
    PlainContrastiveDivergence,
    Precision,
    back_propagation,
)
from anabranch.objectives.base import weight_dtype
from anabranch.objectives.layerwise import build_contrastive_divergence, build_denoising_autoencoder
from anabranch.objectives.numerics import KernelSampler, ModuleNoise, Numerics, TorchSampler
from anabranch.objectives.plain import PlainDenoisingAutoencoder
from anabranch.optim import Rule
from anabranch.types import Batch

VISIBLE, HIDDEN, N = 30, 20, 13
TOLERANCE = {"float32": 1e-5, "bf16-mixed": 2e-2, "float64": 1e-12}


def rbm(units: VisibleUnits = "bernoulli", precision: Precision = "float32") -> RBM:
    rng = torch.Generator().manual_seed(0)
    return RBM(VISIBLE, HIDDEN, units=units, std=0.3, generator=rng, dtype=weight_dtype(precision))


def batch(precision: Precision = "float32", device: str = "cpu", seed: int = 1) -> Batch:
    x = torch.rand(N, VISIBLE, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return Batch(x.to(device, weight_dtype(precision)), (torch.arange(N) % 3).to(device))


@pytest.mark.parametrize("precision", list(TOLERANCE))
@pytest.mark.parametrize("units", ["bernoulli", "gaussian"])
def test_compiled_autoencoder_matches_plain_torch_in_loss_and_gradient(
    precision: Precision, units: VisibleUnits
) -> None:
    settings = {"corruption": 0.3, "weight_cost": 0.01}
    fast = DenoisingAutoencoder(rbm(units, precision), precision=precision, seed=4, **settings)
    plain = PlainDenoisingAutoencoder(rbm(units, precision), KernelSampler(4), precision=precision, **settings)
    for step in range(3):  # the RNG stream continues
        loss, g = fast.gradient(batch(precision, seed=step))
        expected_loss, expected = plain.gradient(batch(precision, seed=step))
        assert loss == pytest.approx(expected_loss, rel=TOLERANCE[precision])
        assert float((g - expected).abs().max()) <= TOLERANCE[precision] * float(expected.abs().max())


@pytest.mark.parametrize("device", DEVICES)
def test_bernoulli_sampler_draws_ones_with_the_given_probabilities(device: str) -> None:
    """Reseeding the sampler also reproduces its samples."""
    probability = torch.tensor([0.0, 0.1, 0.5, 0.9, 1.0], device=device).expand(100_000, 5)
    states = TorchSampler(torch.device(device), seed=3)
    first, second = states.sample(probability), states.sample(probability)
    assert set(first.unique().tolist()) == {0.0, 1.0}
    torch.testing.assert_close(first.mean(0).cpu(), probability[0].cpu(), rtol=0, atol=0.01)
    assert not torch.equal(first, second)
    states.seed(3)
    assert torch.equal(states.sample(probability), first)


@pytest.mark.parametrize("device", ["meta", *DEVICES])
@pytest.mark.parametrize("kind", ["contrastive", "persistent", "denoising", "network"])
def test_training_step_keeps_its_tensors_on_the_device_of_the_model(kind: str, device: str) -> None:
    noise = KernelSampler(0) if device == "meta" else TorchSampler(torch.device(device))
    machine, objective = rbm().to(device), None
    if kind == "network":
        objective = BackPropagation(mlp([VISIBLE, 7, 3], dropout=0.5, activation="sigmoid").to(device))
    elif kind == "denoising":
        objective = PlainDenoisingAutoencoder(machine, noise)
    else:
        chains = 5 if kind == "persistent" else 0
        objective = PlainContrastiveDivergence(machine, chains=chains, k=2, sampled=True, noise=noise)
    optimizer = Rule(momentum=0.9).build(objective.weights)
    for result in (objective.gradient(batch(device=device))[0], objective.descend(batch(device=device), optimizer)):
        if device == "cpu":
            assert isinstance(result, float)
        else:
            assert isinstance(result, torch.Tensor)
            assert (result.device.type, result.shape, result.requires_grad) == (device, (), False)
    assert {x.device.type for x in (objective.weights, *objective.state().values())} == {device}


def test_objectives_use_compiled_kernels_on_cpu_and_plain_torch_on_other_devices() -> None:
    assert type(build_contrastive_divergence(rbm())) is ContrastiveDivergence
    assert (
        type(build_denoising_autoencoder(rbm(), corruption=0.3, weight_cost=0, precision="float32"))
        is DenoisingAutoencoder
    )
    network = mlp([4, 5, 3], activation="sigmoid")
    assert type(back_propagation(network)) is not BackPropagation
    assert type(back_propagation(network.to("meta"))) is BackPropagation


@pytest.mark.parametrize("device", [GPU])
@pytest.mark.parametrize("precision", ["float32", "tf32", "bf16-mixed"])
def test_gpu_gradients_match_cpu_gradients(device: str, precision: Precision) -> None:
    """Uses saturated units and no dropout, because a GPU draws different random numbers."""
    tolerance = {"float32": 1e-5, "tf32": 5e-3, "bf16-mixed": 3e-2}[precision]

    def result(where: str) -> list[torch.Tensor]:
        certain = rbm().to(where)
        certain.hidden_bias.fill_(40)
        network = mlp([VISIBLE, 7, 3], generator=torch.Generator().manual_seed(1)).to(where)
        objectives: list[Objective] = [
            PlainContrastiveDivergence(certain, precision=precision, noise=TorchSampler(torch.device(where))),
            Accumulated(BackPropagation(network, precision=precision), 2),
        ]
        return [one.gradient(batch(device=where))[1].cpu() for one in objectives]

    with Numerics(precision, torch.device(device)).activate():
        for local, expected in zip(result(device), result("cpu"), strict=True):
            assert float((local - expected).abs().max()) <= tolerance * float(expected.abs().max())


@pytest.mark.parametrize("device", DEVICES)
def test_module_dropout_uses_a_private_rng_stream(device: str) -> None:
    place = torch.device(device, 0) if device == "cuda" else torch.device(device)
    dropout, x = nn.Dropout(0.5), torch.ones(100, device=place)
    own, other = ModuleNoise(place, 5), ModuleNoise(place, 5)
    before = torch.random.get_rng_state()
    with own.activate():
        first = dropout(x)
    torch.rand(7, device=place)  # unrelated use of the global RNG
    with own.activate():
        second = dropout(x)
    with other.activate():
        again = dropout(x), dropout(x)
    assert torch.equal(first, again[0])
    assert torch.equal(second, again[1])
    assert not torch.equal(first, second)
    torch.random.set_rng_state(before)


def test_tf32_is_enabled_only_when_requested() -> None:
    """These torch flags can be set without a GPU."""
    matrices, convolutions = torch.backends.cuda.matmul, torch.backends.cudnn
    before = matrices.allow_tf32, convolutions.allow_tf32
    for precision, rounded in (("tf32", True), ("float32", False), ("bf16-mixed", False)):
        with Numerics(precision, torch.device("cuda")).activate():
            assert (matrices.allow_tf32, convolutions.allow_tf32) == (rounded, rounded)
        assert (matrices.allow_tf32, convolutions.allow_tf32) == before
    with Numerics("float32").activate():
        assert (matrices.allow_tf32, convolutions.allow_tf32) == before
