"""Full-batch minimization with L-BFGS or conjugate gradients, over vectors that may be sharded."""

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from anabranch.optim.line_search import check_gradient
from anabranch.utils.global_state import exclusive

Terms = Mapping[str, float]
"""A linear combination of named vectors, as a mapping from name to coefficient."""


class Vectors(Protocol):
    """A store of named vectors of equal length, which may be sharded over parameter servers.

    A vector is zero until it is first written. Each call costs one message per shard, so callers batch their requests.
    """

    def dots(self, pairs: Sequence[tuple[str, str]]) -> list[float]:
        """Return the dot product of each pair of named vectors."""
        ...

    def combine(self, name: str, terms: Terms) -> None:
        """Set the vector `name` to a weighted sum of stored vectors. `terms` maps their names to coefficients.

        `terms` may include `name` itself.
        """
        ...


class LocalVectors:
    """A store of named flat vectors that are held unsharded in this process.

    Args:
        initial: Initial vectors by name, which are updated in place.
    """

    def __init__(self, initial: Mapping[str, Tensor]) -> None:
        self._tensors = dict(initial)
        self._like = next(iter(self._tensors.values()))

    def dots(self, pairs: Sequence[tuple[str, str]]) -> list[float]:
        """Return the dot product of each pair of named vectors.

        It is computed in float64, in which products of float32 values are exact.
        """
        return [float(torch.dot(self[left].double(), self[right].double())) for left, right in pairs]

    def combine(self, name: str, terms: Terms) -> None:
        """Set the vector `name` to a weighted sum of stored vectors. `terms` maps their names to coefficients.

        The terms are added in order.
        """
        total = torch.zeros_like(self._like)
        for term, factor in terms.items():
            total.add_(self[term], alpha=factor)
        self[name].copy_(total)

    def __getitem__(self, name: str) -> Tensor:
        """Return the flat vector called `name`, creating it as zeros if necessary."""
        if name not in self._tensors:
            self._tensors[name] = torch.zeros_like(self._like)
        return self._tensors[name]


GRADIENT, PREVIOUS_GRADIENT = "g", "g before"  # Vector names of the current and the previous gradient.
DIRECTION = "d"
CURVATURE = 1e-8  # Minimum s·y / (|s| |y|) of an L-BFGS pair. Below it, the loss has no positive curvature along s.


class Direction(Protocol):
    """A method for choosing successive descent directions, such as L-BFGS."""

    def terms(self, vectors: Vectors) -> Terms:
        """Return the next search direction as a linear combination of stored vectors: {vector name: coefficient}."""
        ...

    def update(self, vectors: Vectors, length: float) -> None:
        """Update the history after a line search has taken a step of size `length`.

        `vectors` holds the search direction and the new and previous gradients.
        """
        ...

    def reset(self) -> None:
        """Discard the history, for example after a failed line search."""
        ...


@dataclass
class LBFGS:
    """L-BFGS search directions, computed from dot products only.

    This is the two-loop recursion of Nocedal & Wright 2006, "Numerical optimization", Algorithm 7.4. It stays in the
    span of the gradient and the stored pairs, so it runs on coefficients (Chen, Wang & Zhou 2014, "Large-scale L-BFGS
    using MapReduce"). That takes two messages per shard instead of about 4 m.

    A pair without positive curvature would make the Hessian approximation indefinite. It is skipped or, with `damped`,
    y is mixed with s until the curvature is sufficient (Powell 1978).

    Attributes:
        history: Maximum number of stored pairs (s, y) of steps and gradient differences, m in the literature.
        damped: Whether to damp pairs with insufficient curvature instead of skipping them.
        skipped: Number of pairs skipped so far.
    """

    history: int = 10
    damped: bool = False
    skipped: int = 0
    _slots: list[int] = field(default_factory=list)  # Storage slots of the pairs, oldest first.

    def terms(self, vectors: Vectors) -> Terms:
        """Return the L-BFGS search direction as a linear combination of stored vectors: {vector name: coefficient}.

        This is -H g from the two-loop recursion, or the negative gradient if the history is empty.
        """
        steps, changes = ([f"{kind}{slot}" for slot in self._slots] for kind in "sy")
        basis = [*steps, *changes, GRADIENT]
        pairs = [(left, right) for index, left in enumerate(basis) for right in basis[index:]]
        products = np.zeros((len(basis), len(basis)))
        products[np.triu_indices(len(basis))] = vectors.dots(pairs)
        products += np.triu(products, 1).T
        return dict(zip(basis, _two_loop_recursion(products, len(steps)), strict=True))

    def update(self, vectors: Vectors, length: float) -> None:
        """Add the last step's weight change s and gradient change y to the L-BFGS history.

        The pair is skipped unless it has positive curvature or can be damped.
        """
        free = set(range(self.history + 1)) - set(self._slots)
        slot = min(free)
        s, y = f"s{slot}", f"y{slot}"
        vectors.combine(s, {DIRECTION: length})
        vectors.combine(y, {GRADIENT: 1.0, PREVIOUS_GRADIENT: -1.0})
        ss, sy, yy = vectors.dots([(s, s), (s, y), (y, y)])
        min_curvature = CURVATURE * (ss * yy) ** 0.5
        if self.damped and ss > 0 and sy < 0.2 * ss:
            theta = 0.8 * ss / (ss - sy)
            # This gives s·y = 0.2 s·s, which is Powell's damping with the identity as the matrix.
            vectors.combine(y, {y: theta, s: 1 - theta})
        elif not sy > min_curvature:
            self.skipped += 1
            return
        self._slots = [*self._slots, slot][-self.history :]

    def reset(self) -> None:
        """Clear the L-BFGS history."""
        self._slots = []


def _two_loop_recursion(products: np.ndarray, m: int) -> list[float]:
    """Compute the L-BFGS search direction with the two-loop recursion, using only precomputed dot products.

    `products` holds the dot products of the `m` history pairs and the gradient.
    Return the coefficients of the direction -H g in the basis [s_1 … s_m, y_1 … y_m, g].
    """
    coefficients = np.zeros(2 * m + 1)
    coefficients[-1] = -1.0
    alphas = np.zeros(m)
    for i in reversed(range(m)):
        alphas[i] = products[i] @ coefficients / products[i, m + i]
        coefficients[m + i] -= alphas[i]
    if m:
        coefficients *= products[m - 1, 2 * m - 1] / products[2 * m - 1, 2 * m - 1]  # γ = s·y / y·y of the last pair
    for i in range(m):
        coefficients[i] += alphas[i] - products[m + i] @ coefficients / products[i, m + i]
    return [float(coefficient) for coefficient in coefficients]


@dataclass
class ConjugateGradients:
    """Polak-Ribière conjugate gradient directions, with β = max(0, g·(g - g_prev) / g_prev·g_prev).

    See Nocedal & Wright 2006, "Numerical optimization", equations 5.45 and 5.46.
    """

    _beta: float = 0.0

    def terms(self, vectors: Vectors) -> Terms:
        """Return the next search direction as a linear combination of the gradient and the previous direction.

        This is -g + β d for the gradient g and the previous direction d, or -g if that is not a descent direction.
        """
        if self._beta:
            gg, gd = vectors.dots([(GRADIENT, GRADIENT), (GRADIENT, DIRECTION)])
            if self._beta * gd < gg:
                return {GRADIENT: -1.0, DIRECTION: self._beta}
        return {GRADIENT: -1.0}

    def update(self, vectors: Vectors, length: float) -> None:  # noqa: ARG002
        """Compute the Polak-Ribière coefficient β from the current and the previous gradient."""
        gg, g_previous, previous_previous = vectors.dots(
            [(GRADIENT, GRADIENT), (GRADIENT, PREVIOUS_GRADIENT), (PREVIOUS_GRADIENT, PREVIOUS_GRADIENT)]
        )
        self._beta = max(0.0, (gg - g_previous) / previous_previous)

    def reset(self) -> None:
        """Restart from the steepest descent direction."""
        self._beta = 0.0


LineFunction = Callable[[float], tuple[float, float]]
"""A function that maps a step size along the search direction to the loss and its directional derivative."""


class Search(Protocol):
    """A line search, which looks for a step size that lowers the loss."""

    def find_step_size(self, along: LineFunction, cost: float, slope: float) -> float | None:
        """Return a step size that lowers the loss, trying 1 first, or None if none is found.

        Args:
            along: Function that returns the loss and its slope at a step size.
            cost: Loss at step size 0.
            slope: Slope at step size 0, which must be negative.
        """
        ...


@dataclass(frozen=True)
class StrongWolfe:
    """SciPy's line search for the strong Wolfe conditions (Nocedal & Wright 2006, Algorithms 3.5 and 3.6).

    Attributes:
        max_iterations: Approximate limit on the number of loss evaluations.
        c2: Largest accepted slope magnitude, as a fraction of the initial one. Conjugate gradients work best with 0.1,
            and need less than 1/2 to guarantee that the next direction is a descent direction.
    """

    max_iterations: int = 10
    c2: float = 0.9

    def find_step_size(self, along: LineFunction, cost: float, slope: float) -> float | None:
        import numpy as np
        from scipy import optimize  # Imported lazily: it takes half a second and other optimizers do not need it.

        cache: dict[float, tuple[float, float]] = {}

        def evaluate(length: float) -> tuple[float, float]:
            if length not in cache:
                cache[length] = along(length)
            return cache[length]

        with exclusive(warnings.catch_warnings()):
            warnings.simplefilter("ignore", RuntimeWarning)  # A failed search is handled below.
            result = optimize.line_search(
                lambda x: evaluate(float(x[0]))[0],
                lambda x: np.array([evaluate(float(x[0]))[1]]),
                np.zeros(1),
                np.ones(1),
                np.array([slope]),
                cost,
                c2=self.c2,
                maxiter=self.max_iterations,
            )
        if result[0] is not None:
            return float(result[0])
        lower = {length: value for length, (value, _) in cache.items() if value < cost}
        return min(lower, key=lambda length: lower[length], default=None)


@dataclass(frozen=True)
class Backtracking:
    """A line search that halves the step size until the Armijo condition holds. It needs few loss evaluations.

    Attributes:
        c1: Required decrease of the loss, as a fraction of the decrease that the slope predicts.
        max_iterations: Maximum number of step sizes to try.
    """

    c1: float = 1e-4
    max_iterations: int = 20

    def find_step_size(self, along: LineFunction, cost: float, slope: float) -> float | None:
        length = 1.0
        for _ in range(self.max_iterations):
            value = along(length)[0]
            if math.isfinite(value) and value <= cost + self.c1 * length * slope:
                return length
            length /= 2
        return None


POINT, START = "w", "w before"  # Vector names of the current weights and of the line search's starting point.

Evaluate = Callable[[], float]
"""A function that returns the loss at the vector `POINT` and writes its gradient to `GRADIENT`."""


class Minimizer:
    """A full-batch optimizer that takes one line search per step.

    It updates the weights that are stored in the vector named `POINT`.

    Args:
        vectors: Store for the weights and all work vectors.
        evaluate: Function that computes the loss and the gradient.
        direction: Method that chooses the search direction.
        search: Line search that chooses the step size.

    Attributes:
        cost: Loss at the current weights, or None before the first step.
    """

    def __init__(self, vectors: Vectors, evaluate: Evaluate, direction: Direction, search: Search) -> None:
        self.cost: float | None = None
        self._vectors, self._evaluate = vectors, evaluate
        self._direction, self._search = direction, search
        self._last_step_size = 0.0  # The step size at which the loss was last evaluated.
        self._is_steepest = True

    def step(self, *, reevaluate: bool = False) -> bool:
        """Take one line-search step, and return whether the weights changed.

        After a failed step, the next one uses steepest descent. If that fails too, no further progress is possible.
        Set `reevaluate` to recompute the loss first if the objective has changed, for example with a new batch.
        """
        vectors = self._vectors
        if self.cost is None or reevaluate:
            self.cost = self._evaluate()
        vectors.combine(START, {POINT: 1.0})
        vectors.combine(PREVIOUS_GRADIENT, {GRADIENT: 1.0})
        slope = self._set_direction()
        check_gradient(self.cost, finite=math.isfinite(slope))
        if slope >= 0:  # The gradient is zero, so there is no descent direction.
            return False
        length = self._search.find_step_size(self._evaluate_step, self.cost, slope)
        if length is None:
            vectors.combine(POINT, {START: 1.0})
            vectors.combine(GRADIENT, {PREVIOUS_GRADIENT: 1.0})
            self._direction.reset()
            return False
        if length != self._last_step_size:
            self._evaluate_step(length)
        self._direction.update(vectors, length)
        self.cost = self._last_cost
        return True

    @property
    def is_steepest(self) -> bool:
        """Whether the last step used the steepest descent direction."""
        return self._is_steepest

    def _set_direction(self) -> float:
        """Compute and store the next search direction, and return the directional derivative of the loss along it."""
        vectors = self._vectors
        terms = self._direction.terms(vectors)
        self._is_steepest = set(terms) == {GRADIENT}
        if self._is_steepest:  # The gradient has no natural step size, so its norm is limited to 1.
            size = vectors.dots([(GRADIENT, GRADIENT)])[0] ** 0.5
            terms = {GRADIENT: -1 / max(size, 1.0)}
        vectors.combine(DIRECTION, terms)
        return vectors.dots([(GRADIENT, DIRECTION)])[0]

    def _evaluate_step(self, length: float) -> tuple[float, float]:
        self._vectors.combine(POINT, {START: 1.0, DIRECTION: length})
        self._last_step_size, self._last_cost = length, self._evaluate()
        slope = self._vectors.dots([(GRADIENT, DIRECTION)])[0]
        check_gradient(self._last_cost, finite=math.isfinite(slope))
        return self._last_cost, slope
