"""Tests of the full-batch minimizers against their formulas and against SciPy."""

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


def make_minimizer(
    cost: Cost, start: list[float], direction: Direction, search: Search
) -> tuple[Minimizer, LocalVectors]:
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


def test_lbfgs_direction_matches_the_explicit_inverse_hessian() -> None:
    """Builds H from Nocedal & Wright, equation 7.16, starting from γI with γ of the latest pair."""
    lbfgs = LBFGS(history=2)
    minimizer, vectors = make_minimizer(quadratic, [1.0, 1, 1, 1], lbfgs, StrongWolfe())
    points, gradients = [vectors["w"].clone()], [quadratic(vectors["w"])[1]]
    for _ in range(4):
        assert minimizer.step()
        points.append(vectors["w"].clone())
        gradients.append(vectors["g"].clone())
    pairs = [
        (points[index + 1].numpy() - points[index].numpy(), gradients[index + 1].numpy() - gradients[index].numpy())
        for index in (2, 3)
    ]
    s, y = pairs[-1]
    inverse = np.eye(4) * (s @ y) / (y @ y)
    for s, y in pairs:
        v = np.eye(4) - np.outer(y, s) / (s @ y)
        inverse = v.T @ inverse @ v + np.outer(s, s) / (s @ y)
    direction = sum(factor * vectors[name].numpy() for name, factor in lbfgs.terms(vectors).items())
    np.testing.assert_allclose(direction, -inverse @ gradients[-1].numpy(), rtol=1e-8)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("search", [StrongWolfe(), Backtracking()])
@pytest.mark.parametrize("direction", [LBFGS, lambda: LBFGS(3, damped=True), ConjugateGradients])
def test_minimizer_finds_the_minimum_of_the_rosenbrock_function(
    direction: Callable[[], Direction], search: Search
) -> None:
    minimizer, vectors = make_minimizer(rosenbrock, START, direction(), search)
    for _ in range(500):
        minimizer.step()
    expected = optimize.minimize(optimize.rosen, START, jac=optimize.rosen_der, method="L-BFGS-B")
    np.testing.assert_allclose(vectors["w"].numpy(), expected.x, atol=1e-4)


def test_lbfgs_needs_fewer_than_twice_the_evaluations_of_scipy() -> None:
    evaluations = 0

    def counted(x: Tensor) -> tuple[float, Tensor]:
        nonlocal evaluations
        evaluations += 1
        return rosenbrock(x)

    start = [-1.2, 1.0]
    minimizer, _ = make_minimizer(counted, start, LBFGS(), StrongWolfe())
    reference = optimize.minimize(optimize.rosen, start, jac=optimize.rosen_der, method="L-BFGS-B")
    for _ in range(2 * reference.nit):
        minimizer.step()
        if minimizer.cost is not None and minimizer.cost < 1e-8:
            break
    assert evaluations < 2 * reference.nfev
    assert minimizer.cost is not None
    assert minimizer.cost < 1e-8


def test_minimizer_does_not_move_at_the_minimum() -> None:
    minimizer, vectors = make_minimizer(quadratic, [0.0] * 4, LBFGS(), StrongWolfe())
    assert not minimizer.step()
    assert minimizer.is_steepest
    assert vectors["w"].tolist() == [0.0] * 4


def test_failed_line_search_leaves_the_weights_unchanged() -> None:
    """The gradient has the wrong sign, so no step reduces the cost."""

    def negated_gradient(x: Tensor) -> tuple[float, Tensor]:
        value, gradient = quadratic(x)
        return value, -gradient

    minimizer, vectors = make_minimizer(negated_gradient, [1.0, 2.0, 3.0, 4.0], LBFGS(), Backtracking())
    assert not minimizer.step()
    assert vectors["w"].tolist() == [1.0, 2.0, 3.0, 4.0]


def test_lbfgs_skips_hessian_updates_when_the_curvature_is_negative() -> None:
    def concave(x: Tensor) -> tuple[float, Tensor]:
        return float(-(x * x).sum()), -2 * x

    lbfgs = LBFGS()
    minimizer, _ = make_minimizer(concave, [1.0], lbfgs, Backtracking())
    for _ in range(3):
        assert minimizer.step()
    assert lbfgs.skipped == 3
