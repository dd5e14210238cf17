"""Minimization of a smooth loss over a flat tensor with SciPy's line search.

See Nocedal & Wright 2006, "Numerical optimization": strong Wolfe conditions (Algorithms 3.5 and 3.6), along the
gradient or along conjugate directions (Polak-Ribière, equation 5.45). Each iteration evaluates the loss several times.
"""

import math
import warnings
from collections.abc import Callable
from typing import Any, Literal, get_args

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from anabranch.errors import DivergedError, UsageError, flag
from anabranch.utils.global_state import exclusive

Directions = Literal["gradient", "conjugate-gradient"]
Cost = Callable[[], tuple[float, Tensor]]
"""A closure that returns the loss at the current weights and its gradient [P], which the next call may overwrite."""

_Vector = NDArray[np.float64]


def minimize(cost: Cost, weights: Tensor, iterations: int, directions: Directions) -> list[float]:
    """Update `weights` in place with up to `iterations` line-search steps, and return the loss before each step.

    The search stops early if no step lowers the loss. It runs in float64, whatever the dtype of the weights.

    Args:
        cost: Closure that returns the loss and its gradient [P] at the current value of `weights`.
        weights: Flat parameter tensor [P].
        iterations: Maximum number of steps.
        directions: "gradient" for steepest descent, or "conjugate-gradient".

    Raises:
        UsageError: If `weights` is a meta tensor, or `directions` is unknown.
        DivergedError: If the gradient is infinite or NaN at a point where the loss is finite.
    """
    if weights.is_meta:
        raise UsageError(f"A line search needs actual loss values to choose its steps. Remove {flag('timing_only')}.")
    if directions not in get_args(Directions):
        raise UsageError(f"Unknown line search direction '{directions}'. Use {' or '.join(get_args(Directions))}.")
    objective = _CachedObjective(cost, weights)
    descend = _run_steepest_descent if directions == "gradient" else _run_conjugate_gradient
    end, costs = descend(objective, weights.detach().double().cpu().numpy().copy(), iterations)
    weights.copy_(torch.from_numpy(end))
    return costs


def check_gradient(cost: float, *, finite: bool) -> None:
    """Raise `DivergedError` if the gradient is infinite or NaN although the loss is finite.

    `cost` is the loss, and `finite` tells whether the gradient is finite.

    A line search would treat this as a failed step and continue silently. A non-finite loss is not an error: it means
    that the trial step was too long, and the search shortens it.
    """
    if math.isfinite(cost) and not finite:
        raise DivergedError(
            f"The gradient became infinite or NaN in a line search, at a loss of {cost:g}. Check the model and the "
            "loss for operations without a finite derivative, such as the square root of 0."
        )


class _CachedObjective:
    """The loss and gradient as functions of a NumPy vector, cached because SciPy requests them separately."""

    def __init__(self, cost: Cost, weights: Tensor) -> None:
        self._closure, self._weights = cost, weights
        self._point: _Vector | None = None
        self._cost, self._gradient = 0.0, np.empty(0)

    def cost(self, point: _Vector) -> float:
        self._evaluate(point)
        return self._cost

    def gradient(self, point: _Vector) -> _Vector:
        self._evaluate(point)
        return self._gradient

    def _evaluate(self, point: _Vector) -> None:
        if self._point is not None and np.array_equal(point, self._point):
            return
        self._weights.copy_(torch.from_numpy(point))
        cost, gradient = self._closure()
        self._cost = float(cost)
        self._point, self._gradient = point.copy(), gradient.double().cpu().numpy().copy()
        check_gradient(self._cost, finite=bool(np.isfinite(self._gradient).all()))


def _run_steepest_descent(objective: _CachedObjective, w: _Vector, iterations: int) -> tuple[_Vector, list[float]]:
    from scipy import optimize  # Imported lazily, because it takes half a second and other optimizers do not need it.

    costs: list[float] = []
    previous_cost: float | None = None  # SciPy derives the first trial step size from the previous loss.
    for _ in range(iterations):
        cost, gradient = objective.cost(w), objective.gradient(w)
        with exclusive(warnings.catch_warnings()):
            warnings.simplefilter("ignore", RuntimeWarning)  # A failed search is handled below.
            result: tuple[Any, ...] = optimize.line_search(
                objective.cost, objective.gradient, w, -gradient, gradient, cost, previous_cost
            )
        costs.append(cost)
        step_size, new_cost = result[0], result[3]
        if step_size is None or not new_cost < cost:
            break
        w, previous_cost = w - step_size * gradient, cost
    return w, costs


def _run_conjugate_gradient(objective: _CachedObjective, w: _Vector, iterations: int) -> tuple[_Vector, list[float]]:
    from scipy import optimize  # Imported lazily, because it takes half a second and other optimizers do not need it.

    costs = [objective.cost(w)]
    result = optimize.minimize(
        objective.cost,
        w,
        jac=objective.gradient,
        method="CG",
        callback=lambda intermediate_result: costs.append(float(intermediate_result.fun)),
        options={"maxiter": iterations},
    )
    return result.x, costs[: max(result.nit, 1)]
