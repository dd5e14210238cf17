import pytest
import torch
from torch import Tensor

from anabranch.errors import UsageError
from anabranch.optim import Directions, minimize

A = torch.tensor([[3.0, 1.0], [1.0, 2.0]], dtype=torch.float64)
B = torch.tensor([1.0, -1.0], dtype=torch.float64)
DIRECTIONS: tuple[Directions, ...] = ("gradient", "conjugate-gradient")


class Quadratic:
    """The cost ½ wᵀA w - bᵀw. Counts its evaluations, and overwrites its gradient buffer in every call."""

    def __init__(self, w: Tensor) -> None:
        self.w, self.evaluations, self.gradient = w, 0, torch.empty_like(w)

    def __call__(self) -> tuple[float, Tensor]:
        self.evaluations += 1
        a, b = A.to(self.w.dtype), B.to(self.w.dtype)
        torch.sub(a @ self.w, b, out=self.gradient)
        return float(self.w @ a @ self.w / 2 - b @ self.w), self.gradient


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("directions", DIRECTIONS)
def test_line_search_finds_the_minimum_of_a_quadratic(directions: Directions, dtype: torch.dtype) -> None:
    w = torch.tensor([4.0, -7.0], dtype=dtype)
    costs = minimize(Quadratic(w), w, 60, directions)
    torch.testing.assert_close(w, torch.linalg.solve(A, B).to(dtype), rtol=1e-4, atol=1e-4)
    assert costs == sorted(costs, reverse=True)


def test_minimizer_returns_the_loss_before_each_step() -> None:
    for directions in DIRECTIONS:
        w = torch.tensor([4.0, -7.0], dtype=torch.float64)
        quadratic = Quadratic(w)
        first = quadratic()[0]
        costs = minimize(quadratic, w, 2, directions)
        assert len(costs) == 2
        assert costs[0] == first
        assert quadratic()[0] < costs[1] < costs[0]


def test_a_step_along_the_gradient_meets_the_strong_wolfe_conditions() -> None:
    """Nocedal & Wright 2006, equation 3.7, with scipy's constants 1e-4 and 0.9."""
    w = torch.tensor([4.0, -7.0], dtype=torch.float64)
    quadratic = Quadratic(w)
    cost, gradient = quadratic()
    start, slope = w.clone(), -float(gradient.square().sum())
    direction = -gradient.clone()
    minimize(quadratic, w, 1, "gradient")
    length = float((w - start) @ direction / direction.square().sum())
    torch.testing.assert_close(w, start + length * direction)
    after, gradient = quadratic()
    assert after <= cost + 1e-4 * length * slope
    assert abs(float(gradient @ direction)) <= 0.9 * abs(slope)


def test_conjugate_gradient_converges_faster_than_steepest_descent_on_a_quadratic() -> None:
    distances = {}
    for directions in DIRECTIONS:
        w = torch.tensor([4.0, -7.0], dtype=torch.float64)
        minimize(Quadratic(w), w, 4, directions)
        distances[directions] = float((w - torch.linalg.solve(A, B)).norm())
    assert distances["conjugate-gradient"] < distances["gradient"] / 10


def test_minimizer_leaves_the_weights_unchanged_at_zero_gradient() -> None:
    for directions in DIRECTIONS:
        w = torch.zeros(2, dtype=torch.float64)
        costs = minimize(lambda: (1.0, torch.zeros(2, dtype=torch.float64)), w, 5, directions)
        assert set(costs) == {1.0}
        assert torch.equal(w, torch.zeros(2, dtype=torch.float64))


def test_minimizer_evaluates_each_point_only_once() -> None:
    w = torch.tensor([4.0, -7.0], dtype=torch.float64)
    quadratic, points = Quadratic(w), set()

    def cost() -> tuple[float, Tensor]:
        points.add(tuple(w.tolist()))
        return quadratic()

    minimize(cost, w, 5, "gradient")
    assert quadratic.evaluations == len(points)


def test_minimizer_rejects_meta_tensors_and_unknown_search_directions() -> None:
    w = torch.zeros(2)
    with pytest.raises(UsageError, match="Remove --timing-only"):
        minimize(Quadratic(w), torch.empty(2, device="meta"), 1, "gradient")
    with pytest.raises(UsageError, match=r"direction 'uphill'\. Use gradient or conjugate-gradient"):
        minimize(Quadratic(w), w, 1, "uphill")  # type: ignore[arg-type]
