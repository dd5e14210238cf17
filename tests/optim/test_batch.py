"""Directions against their formulas, searches against their conditions, and the whole against scipy."""

from collections.abc import Callable

import numpy as np
import pytest
import torch
from scipy import optimize
from torch import Tensor

from anabranch.optim.batch import (
    LBFGS,
    Backtracking,
    ConjugateGradients,
    Direction,
    LocalVectors,
    Minimizer,
    Search,
    StrongWolfe,
)

START = [-1.2, 1.0, 1.0, 1.2]
Cost = Callable[[Tensor], tuple[float, Tensor]]


def minimiser(cost: Cost, start: list[float], direction: Direction, search: Search) -> tuple[Minimizer, LocalVectors]:
    w = torch.tensor(start, dtype=torch.float64)
    vectors = LocalVectors({"w": w, "g": torch.zeros_like(w)})

    def evaluate() -> float:
        value, gradient = cost(w)
        vectors["g"].copy_(gradient)
        return value

    return Minimizer(vectors, evaluate, direction, search), vectors


def rosenbrock(x: Tensor) -> tuple[float, Tensor]:
    return float(optimize.rosen(x.numpy())), torch.from_numpy(optimize.rosen_der(x.numpy()))


def quadratic(x: Tensor) -> tuple[float, Tensor]:
    curvature = torch.tensor([1.0, 10.0, 100.0, 0.1], dtype=torch.float64)
    return float(0.5 * (curvature * x * x).sum()), curvature * x


def test_the_direction_is_that_of_the_matrix() -> None:
    """H from the definition (Nocedal & Wright, equation 7.16), with γ of the last pair at its start."""
    lbfgs = LBFGS(history=2)
    found, vectors = minimiser(quadratic, [1.0, 1, 1, 1], lbfgs, StrongWolfe())
    points, gradients = [vectors["w"].clone()], [quadratic(vectors["w"])[1]]
    for _ in range(4):
        assert found.step()
        points.append(vectors["w"].clone())
        gradients.append(vectors["g"].clone())
    pairs = [
        (points[at + 1].numpy() - points[at].numpy(), gradients[at + 1].numpy() - gradients[at].numpy())
        for at in (2, 3)
    ]
    s, y = pairs[-1]
    inverse = np.eye(4) * (s @ y) / (y @ y)
    for s, y in pairs:
        v = np.eye(4) - np.outer(y, s) / (s @ y)
        inverse = v.T @ inverse @ v + np.outer(s, s) / (s @ y)
    direction = sum(factor * vectors[name].numpy() for name, factor in lbfgs.terms(vectors).items())
    np.testing.assert_allclose(direction, -inverse @ gradients[-1].numpy(), rtol=1e-8)


@pytest.mark.slow
@pytest.mark.parametrize("search", [StrongWolfe(), Backtracking()])
@pytest.mark.parametrize("direction", [LBFGS, lambda: LBFGS(3, damped=True), ConjugateGradients])
def test_it_finds_the_bottom_of_rosenbrocks_valley(direction: Callable[[], Direction], search: Search) -> None:
    found, vectors = minimiser(rosenbrock, START, direction(), search)
    for _ in range(500):
        found.step()
    expected = optimize.minimize(optimize.rosen, START, jac=optimize.rosen_der, method="L-BFGS-B")
    np.testing.assert_allclose(vectors["w"].numpy(), expected.x, atol=1e-4)


def test_it_asks_for_about_as_many_costs_as_scipy() -> None:
    asked = 0

    def counted(x: Tensor) -> tuple[float, Tensor]:
        nonlocal asked
        asked += 1
        return rosenbrock(x)

    start = [-1.2, 1.0]
    found, _ = minimiser(counted, start, LBFGS(), StrongWolfe())
    known = optimize.minimize(optimize.rosen, start, jac=optimize.rosen_der, method="L-BFGS-B")
    for _ in range(2 * known.nit):
        found.step()
        if found.cost is not None and found.cost < 1e-8:
            break
    assert asked < 2 * known.nfev
    assert found.cost is not None
    assert found.cost < 1e-8


def test_at_the_bottom_it_does_not_move() -> None:
    found, vectors = minimiser(quadratic, [0.0] * 4, LBFGS(), StrongWolfe())
    assert not found.step()
    assert found.is_steepest
    assert vectors["w"].tolist() == [0.0] * 4


def test_a_cost_that_leads_nowhere_leaves_the_point() -> None:
    """Its gradient points uphill, so no search helps."""

    def wrong(x: Tensor) -> tuple[float, Tensor]:
        value, gradient = quadratic(x)
        return value, -gradient

    found, vectors = minimiser(wrong, [1.0, 2.0, 3.0, 4.0], LBFGS(), Backtracking())
    assert not found.step()
    assert vectors["w"].tolist() == [1.0, 2.0, 3.0, 4.0]


def test_pairs_without_curvature_are_left_out() -> None:
    def concave(x: Tensor) -> tuple[float, Tensor]:
        return float(-(x * x).sum()), -2 * x

    lbfgs = LBFGS()
    found, _ = minimiser(concave, [1.0], lbfgs, Backtracking())
    for _ in range(3):
        assert found.step()
    assert lbfgs.skipped == 3
