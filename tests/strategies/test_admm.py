"""Tests of ADMM: closed-form updates, the schedule, convergence to a known solution and the single-part case."""

import numpy as np
import pytest
import torch
from scipy.optimize import minimize
from torch import Tensor, nn
from torch.nn import functional as F

import anabranch
from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.strategies import ADMM, Allreduce
from anabranch.strategies.admm_parts import (
    DISTANCE,
    PenaltySchedule,
    Tie,
    estimate_copy_bytes,
    get_visit,
    proximal_step,
)
from anabranch.training.summary import weights_sha256

BETA, STRIDE = 0.7, 0.3


def randn(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def test_proximal_step_matches_numerical_minimizer() -> None:
    x, g, y, dual = (randn(3, 4, seed=seed) for seed in range(4))
    proximity = g.square().mean().sqrt() / (STRIDE * x.square().mean().sqrt())

    def cost(z: np.ndarray) -> float:
        z = torch.from_numpy(z).view(3, 4)
        lagrangian = (dual * z).sum() + BETA / 2 * (z - y).square().sum()
        return float((g * z).sum() + proximity / 2 * (z - x).square().sum() + lagrangian)

    result = minimize(cost, np.zeros(12), tol=1e-12).x
    torch.testing.assert_close(
        proximal_step(x, g, y, dual, BETA, STRIDE), torch.from_numpy(result).view(3, 4), atol=1e-5, rtol=0
    )


def test_proximal_step_without_penalty_is_a_normalized_gradient_step() -> None:
    x, g = randn(3, 4), randn(3, 4, seed=1)
    moved = proximal_step(x, g, x, torch.zeros_like(x), 1e-12, STRIDE) - x
    torch.testing.assert_close(moved.norm() / x.norm(), torch.tensor(STRIDE, dtype=torch.float64))
    assert F.cosine_similarity(moved.flatten(), -g.flatten(), dim=0) > 0.999999


def test_proximal_step_moves_activations_that_start_at_zero() -> None:
    x, g = torch.zeros(3, 4, dtype=torch.float64), randn(3, 4)
    assert 0 < proximal_step(x, g, x, x, 1e-12, STRIDE).norm() < 1e-3


def test_admm_coupling_loss_has_the_same_minimizer_as_the_augmented_lagrangian() -> None:
    tie = Tie(5, (4,), randn(1), upper=False)
    tie.x.copy_(randn(5, 4))
    tie.multiplier.copy_(randn(5, 4, seed=1))
    rows = torch.tensor([1, 4])

    def lagrangian(y: np.ndarray) -> float:
        difference = tie.x[rows] - torch.from_numpy(y).view(2, 4)
        return float((tie.multiplier[rows] * difference).sum() + BETA / 2 * difference.square().sum())

    result = torch.from_numpy(minimize(lagrangian, np.zeros(8), tol=1e-12).x).view(2, 4)
    assert tie.cost(rows, BETA)(result) < 1e-10
    y = randn(2, 4, seed=3).requires_grad_()  # the gradient is the Lagrangian's, divided by β and the batch size
    (slope,) = torch.autograd.grad(tie.cost(rows, BETA)(y), y)
    torch.testing.assert_close(slope * 2 * BETA, BETA * (y - tie.x[rows]).detach() - tie.multiplier[rows])


def test_admm_pipeline_passes_examples_from_the_last_stage_to_the_first() -> None:
    table = ["0 1 2 3 0 1 2 3", ". 0 1 2 3 0 1 2", ". . 0 1 2 3 0 1"]
    for part, row in zip((2, 1, 0), table, strict=True):
        result = [get_visit(turn, part, groups=4, parts=3) for turn in range(8)]
        assert " ".join("." if visit is None else str(visit.group) for visit in result) == row
    assert [visit.round for turn in range(8) if (visit := get_visit(turn, 0, 4, 3))] == [0, 0, 0, 0, 1, 1]


def test_admm_stages_run_one_at_a_time_when_all_examples_form_one_group() -> None:
    busy = [[part for part in range(3) if get_visit(turn, part, groups=1, parts=3)] for turn in range(6)]
    assert busy == [[2], [1], [0], [2], [1], [0]]


def test_admm_penalty_grows_geometrically_up_to_its_maximum() -> None:
    assert [PenaltySchedule(0.01, 10, 0.5)(round) for round in range(4)] == pytest.approx([0.01, 0.1, 0.5, 0.5])
    assert PenaltySchedule(0.01, 1e300, 1e6)(1000) == 1e6


def test_memory_estimate_equals_allocated_tensor_bytes() -> None:
    like, examples = torch.zeros(1), 7
    middle = [Tie(examples, (5,), like, upper=True), Tie(examples, (3,), like, upper=False)]
    allocated = sum(tensor.nbytes for tie in middle for tensor in tie.tensors().values())
    assert estimate_copy_bytes([5, 3], examples, 4) == allocated


def squared_error(outputs: Tensor, targets: Tensor) -> Tensor:
    return (outputs - targets).square().sum() / len(outputs)


@pytest.mark.core
@pytest.mark.slow
def test_admm_converges_to_least_squares_solution() -> None:
    """With a fixed C, fitting C W a + b is a least-squares problem in W and b."""
    a, targets = randn(60, 3).float(), randn(60, 2, seed=1).float()
    lower, upper = nn.Linear(3, 2, bias=False), nn.Linear(2, 2)
    with torch.no_grad():
        upper.weight.copy_(torch.tensor([[1.0, 0.3], [-0.2, 0.8]])).requires_grad_(False)
    rule = Rule("sgd", learning_rate=0.2, momentum=0.0, early_momentum=0.0)
    strategy = ADMM(rule, penalty=1.0, growth=1.0, cap=1.0, steps=3, stride=0.05, groups=1)
    result = anabranch.fit(
        nn.Sequential(lower, upper),
        (a, targets),
        test=(a, targets),
        loss=squared_error,
        strategy=strategy,
        epochs=400,
        batch_size=60,
        progress=False,
    )
    with_ones = torch.cat([a, torch.ones(60, 1)], 1)
    solution = torch.linalg.lstsq(with_ones, targets).solution
    distances = [epoch.figures[DISTANCE] for epoch in result.epochs[1:]]
    assert distances[-1] < 1e-3 < 0.05 < max(distances)
    torch.testing.assert_close((upper.weight @ lower.weight).T.detach(), solution[:3], atol=1e-3, rtol=0)


def test_admm_on_an_unsplit_network_is_bitwise_identical_to_allreduce() -> None:
    x, y = randn(90, 6).float(), torch.arange(90) % 3
    rule, hashes = Rule("sgd", learning_rate=0.1), set()
    for strategy in (ADMM(rule, parts=1), Allreduce(rule)):
        torch.manual_seed(0)
        network = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
        anabranch.fit(network, (x, y), strategy=strategy, epochs=3, batch_size=10, progress=False)
        hashes.add(weights_sha256(dict(network.state_dict())))
    assert len(hashes) == 1


def test_frozen_layers_stay_in_evaluation_mode() -> None:
    x, y, frozen = randn(90, 6).float(), torch.arange(90) % 3, nn.BatchNorm1d(8)
    network = nn.Sequential(nn.Linear(6, 8), frozen, nn.Tanh(), nn.Linear(8, 3))
    frozen.eval()
    anabranch.fit(network, (x, y), strategy=ADMM(), epochs=2, progress=False)
    assert torch.equal(frozen.running_mean, torch.zeros(8))
    assert network.training
    assert not frozen.training


def test_admm_subclass_raises_usage_error_if_network_is_not_split_into_stages() -> None:
    class CustomADMM(ADMM):
        """Subclass for which `fit` does not split the network."""

    network = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
    with pytest.raises(UsageError, match="CustomADMM expects a network in 2 parts, but it has 1"):
        anabranch.fit(network, (torch.rand(30, 6), torch.arange(30) % 3), strategy=CustomADMM(), progress=False)
