"""ADMM: its closed forms, its turns, a problem whose solution is known, and what it is with one part."""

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


def drawn(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def test_a_copys_update_is_where_a_minimiser_ends() -> None:
    x, g, y, dual = (drawn(3, 4, seed=seed) for seed in range(4))
    near = g.square().mean().sqrt() / (STRIDE * x.square().mean().sqrt())

    def cost(z: np.ndarray) -> float:
        z = torch.from_numpy(z).view(3, 4)
        lagrangian = (dual * z).sum() + BETA / 2 * (z - y).square().sum()
        return float((g * z).sum() + near / 2 * (z - x).square().sum() + lagrangian)

    found = minimize(cost, np.zeros(12), tol=1e-12).x
    torch.testing.assert_close(
        proximal_step(x, g, y, dual, BETA, STRIDE), torch.from_numpy(found).view(3, 4), atol=1e-5, rtol=0
    )


def test_without_a_tie_a_copy_goes_by_its_stride() -> None:
    x, g = drawn(3, 4), drawn(3, 4, seed=1)
    moved = proximal_step(x, g, x, torch.zeros_like(x), 1e-12, STRIDE) - x
    torch.testing.assert_close(moved.norm() / x.norm(), torch.tensor(STRIDE, dtype=torch.float64))
    assert F.cosine_similarity(moved.flatten(), -g.flatten(), dim=0) > 0.999999


def test_copies_that_are_all_zero_can_move() -> None:
    x, g = torch.zeros(3, 4, dtype=torch.float64), drawn(3, 4)
    assert 0 < proximal_step(x, g, x, x, 1e-12, STRIDE).norm() < 1e-3


def test_what_the_part_below_is_to_give_is_where_a_minimiser_ends() -> None:
    tie = Tie(5, (4,), drawn(1), upper=False)
    tie.x.copy_(drawn(5, 4))
    tie.multiplier.copy_(drawn(5, 4, seed=1))
    rows = torch.tensor([1, 4])

    def lagrangian(y: np.ndarray) -> float:
        apart = tie.x[rows] - torch.from_numpy(y).view(2, 4)
        return float((tie.multiplier[rows] * apart).sum() + BETA / 2 * apart.square().sum())

    found = torch.from_numpy(minimize(lagrangian, np.zeros(8), tol=1e-12).x).view(2, 4)
    assert tie.cost(rows, BETA)(found) < 1e-10
    y = drawn(2, 4, seed=3).requires_grad_()  # elsewhere its slope is the lagrangian's, over β and the examples
    (slope,) = torch.autograd.grad(tie.cost(rows, BETA)(y), y)
    torch.testing.assert_close(slope * 2 * BETA, BETA * (y - tie.x[rows]).detach() - tie.multiplier[rows])


def test_the_turns_are_those_of_the_table() -> None:
    table = ["0 1 2 3 0 1 2 3", ". 0 1 2 3 0 1 2", ". . 0 1 2 3 0 1"]
    for part, row in zip((2, 1, 0), table, strict=True):
        found = [get_visit(turn, part, groups=4, parts=3) for turn in range(8)]
        assert " ".join("." if one is None else str(one.group) for one in found) == row
    assert [one.round for turn in range(8) if (one := get_visit(turn, 0, 4, 3))] == [0, 0, 0, 0, 1, 1]


def test_one_group_has_the_parts_take_turns() -> None:
    busy = [[part for part in range(3) if get_visit(turn, part, groups=1, parts=3)] for turn in range(6)]
    assert busy == [[2], [1], [0], [2], [1], [0]]


def test_the_penalty_grows_up_to_its_cap() -> None:
    assert [PenaltySchedule(0.01, 10, 0.5)(round) for round in range(4)] == pytest.approx([0.01, 0.1, 0.5, 0.5])
    assert PenaltySchedule(0.01, 1e300, 1e6)(1000) == 1e6


def test_the_memory_is_that_of_the_tensors() -> None:
    like, examples = torch.zeros(1), 7
    middle = [Tie(examples, (5,), like, upper=True), Tie(examples, (3,), like, upper=False)]
    kept = sum(tensor.nbytes for tie in middle for tensor in tie.tensors().values())
    assert estimate_copy_bytes([5, 3], examples, 4) == kept


def squares(outputs: Tensor, targets: Tensor) -> Tensor:
    return (outputs - targets).square().sum() / len(outputs)


@pytest.mark.slow
def test_copies_meet_where_the_solution_is_known() -> None:
    """C W a + b with a fixed C is convex in W and b: least squares."""
    a, targets = drawn(60, 3).float(), drawn(60, 2, seed=1).float()
    lower, upper = nn.Linear(3, 2, bias=False), nn.Linear(2, 2)
    with torch.no_grad():
        upper.weight.copy_(torch.tensor([[1.0, 0.3], [-0.2, 0.8]])).requires_grad_(False)
    rule = Rule("sgd", learning_rate=0.2, momentum=0.0, early_momentum=0.0)
    strategy = ADMM(rule, penalty=1.0, growth=1.0, cap=1.0, steps=3, stride=0.05, groups=1)
    found = anabranch.fit(
        nn.Sequential(lower, upper),
        (a, targets),
        test=(a, targets),
        loss=squares,
        strategy=strategy,
        epochs=400,
        batch_size=60,
        progress=False,
    )
    with_ones = torch.cat([a, torch.ones(60, 1)], 1)
    solution = torch.linalg.lstsq(with_ones, targets).solution
    distances = [epoch.figures[DISTANCE] for epoch in found.epochs[1:]]
    assert distances[-1] < 1e-3 < 0.05 < max(distances)
    torch.testing.assert_close((upper.weight @ lower.weight).T.detach(), solution[:3], atol=1e-3, rtol=0)


def test_one_part_is_plain_training() -> None:
    x, y = drawn(90, 6).float(), torch.arange(90) % 3
    rule, hashes = Rule("sgd", learning_rate=0.1), set()
    for strategy in (ADMM(rule, parts=1), Allreduce(rule)):
        torch.manual_seed(0)
        network = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
        anabranch.fit(network, (x, y), strategy=strategy, epochs=3, batch_size=10, progress=False)
        hashes.add(weights_sha256(dict(network.state_dict())))
    assert len(hashes) == 1


def test_frozen_layers_stay_in_evaluation_mode() -> None:
    x, y, frozen = drawn(90, 6).float(), torch.arange(90) % 3, nn.BatchNorm1d(8)
    network = nn.Sequential(nn.Linear(6, 8), frozen, nn.Tanh(), nn.Linear(8, 3))
    frozen.eval()
    anabranch.fit(network, (x, y), strategy=ADMM(), epochs=2, progress=False)
    assert torch.equal(frozen.running_mean, torch.zeros(8))
    assert network.training
    assert not frozen.training


def test_a_whole_network_is_no_part() -> None:
    class Own(ADMM):
        """What nothing says the parts of."""

    network = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
    with pytest.raises(UsageError, match="Own trains 2 parts of a network, which is here in 1"):
        anabranch.fit(network, (torch.rand(30, 6), torch.arange(30) % 3), strategy=Own(), progress=False)
