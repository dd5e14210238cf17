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

# Vectors by name, wherever they lie: the two operations that directions and searches are made of.
#
# Each is one message to every shard of a parameter server, so what can be asked at once is.


Terms = Mapping[str, float]
"""A linear combination: names and their factors."""


class Vectors(Protocol):
    """Named vectors of one length. A name stands for zeros until something is written to it."""

    def dots(self, pairs: Sequence[tuple[str, str]]) -> list[float]:
        """The inner product of each pair."""
        ...

    def combine(self, name: str, terms: Terms) -> None:
        """Write Σ factor · vector to `name`, which may be among them."""
        ...


class OneTensor:
    """All of every vector [P], in this process.

    Args:
        given: vectors that are to be changed in place, by their names.
    """

    def __init__(self, given: Mapping[str, Tensor]) -> None:
        self._all = dict(given)
        self._like = next(iter(self._all.values()))

    def dots(self, pairs: Sequence[tuple[str, str]]) -> list[float]:
        """See `Vectors`. Summed in float64, whose products of float32 are exact."""
        return [float(torch.dot(self[one].double(), self[other].double())) for one, other in pairs]

    def combine(self, name: str, terms: Terms) -> None:
        """See `Vectors`. Terms are added in their order."""
        total = torch.zeros_like(self._like)
        for term, factor in terms.items():
            total.add_(self[term], alpha=factor)
        self[name].copy_(total)

    def __getitem__(self, name: str) -> Tensor:
        """The vector [P] of that name."""
        if name not in self._all:
            self._all[name] = torch.zeros_like(self._like)
        return self._all[name]


# Where a search goes: limited-memory BFGS, and conjugate gradients.
#
# Nocedal & Wright 2006, "Numerical optimization", algorithm 7.4 (the two-loop recursion) and equation 5.45 with 5.46
# (Polak-Ribière, begun anew where it would turn back). The recursion never leaves the span of the gradient and the
# pairs, so it is done on coefficients, from inner products alone (Chen, Wang & Zhou 2014, "Large-scale L-BFGS using
# MapReduce"): two messages to the shards instead of about 4 m.


GRADIENT, BEFORE = "g", "g before"  # names of the gradient, and of that at the last point
DIRECTION = "d"
CURVATURE = 1e-8  # least s·y / (|s| |y|) of a pair: below it the cost does not curve upwards along s


class Direction(Protocol):
    """Finds directions of descent, one after another."""

    def terms(self, vectors: Vectors) -> Terms:
        """The next direction, as a combination of what `vectors` hold."""
        ...

    def moved(self, vectors: Vectors, length: float) -> None:
        """The point has moved by `length` · d, from where the gradient was that of BEFORE."""
        ...

    def forget(self) -> None:
        """Begin anew, as after a search that found nothing."""
        ...


@dataclass
class LimitedMemory:
    """L-BFGS.

    A pair along which the gradient does not grow would make the matrix indefinite. It is left out or, `damped` (Powell
    1978), mixed with s until it grows enough.

    Attributes:
        history: the most pairs (s, y) of moves and changes of the gradient, m in the literature.
        damped: what becomes of pairs without curvature.
        skipped: how many were left out.
    """

    history: int = 10
    damped: bool = False
    skipped: int = 0
    _places: list[int] = field(default_factory=list)  # of the pairs, from the oldest

    def terms(self, vectors: Vectors) -> Terms:
        """-H g, by the two loops; -g without pairs."""
        moves, changes = ([f"{kind}{place}" for place in self._places] for kind in "sy")
        basis = [*moves, *changes, GRADIENT]
        pairs = [(one, other) for at, one in enumerate(basis) for other in basis[at:]]
        products = np.zeros((len(basis), len(basis)))
        products[np.triu_indices(len(basis))] = vectors.dots(pairs)
        products += np.triu(products, 1).T
        return dict(zip(basis, _two_loops(products, len(moves)), strict=True))

    def moved(self, vectors: Vectors, length: float) -> None:
        """Keep the pair, if the gradient has grown along it."""
        free = set(range(self.history + 1)) - set(self._places)
        place = min(free)
        s, y = f"s{place}", f"y{place}"
        vectors.combine(s, {DIRECTION: length})
        vectors.combine(y, {GRADIENT: 1.0, BEFORE: -1.0})
        ss, sy, yy = vectors.dots([(s, s), (s, y), (y, y)])
        least = CURVATURE * (ss * yy) ** 0.5
        if self.damped and ss > 0 and sy < 0.2 * ss:
            share = 0.8 * ss / (ss - sy)
            vectors.combine(y, {y: share, s: 1 - share})  # now s·y = 0.2 s·s, with the identity for Powell's matrix
        elif not sy > least:
            self.skipped += 1
            return
        self._places = [*self._places, place][-self.history :]

    def forget(self) -> None:
        """No pairs."""
        self._places = []


def _two_loops(products: np.ndarray, m: int) -> list[float]:
    """The coefficients of -H g over [s 1 … s m, y 1 … y m, g], from the inner `products` of these."""
    found = np.zeros(2 * m + 1)
    found[-1] = -1.0
    alphas = np.zeros(m)
    for i in reversed(range(m)):
        alphas[i] = products[i] @ found / products[i, m + i]
        found[m + i] -= alphas[i]
    if m:
        found *= products[m - 1, 2 * m - 1] / products[2 * m - 1, 2 * m - 1]  # γ = s·y / y·y of the last pair
    for i in range(m):
        found[i] += alphas[i] - products[m + i] @ found / products[i, m + i]
    return [float(each) for each in found]


@dataclass
class ConjugateGradients:
    """Polak & Ribière's, with β = max(0, g·(g - g before) / g before·g before)."""

    _beta: float = 0.0

    def terms(self, vectors: Vectors) -> Terms:
        """-g + β d, or -g where that would lead upwards."""
        if self._beta:
            steepest, along = vectors.dots([(GRADIENT, GRADIENT), (GRADIENT, DIRECTION)])
            if self._beta * along < steepest:
                return {GRADIENT: -1.0, DIRECTION: self._beta}
        return {GRADIENT: -1.0}

    def moved(self, vectors: Vectors, length: float) -> None:  # noqa: ARG002 - the vectors say it all
        """Find β, while both gradients are there."""
        now, change, before = vectors.dots([(GRADIENT, GRADIENT), (GRADIENT, BEFORE), (BEFORE, BEFORE)])
        self._beta = max(0.0, (now - change) / before)

    def forget(self) -> None:
        """Begin with the gradient."""
        self._beta = 0.0


Along = Callable[[float], tuple[float, float]]
"""The cost at a length along the direction, and its slope there."""


class Search(Protocol):
    """Looks for a length that lowers the cost."""

    def length(self, along: Along, cost: float, slope: float) -> float | None:
        """A length, of which 1 is tried first; None: none was found.

        Args:
            along: the cost as a function of the length.
            cost: at 0.
            slope: at 0, below 0.
        """
        ...


@dataclass(frozen=True)
class StrongWolfe:
    """Algorithms 3.5 and 3.6 of Nocedal & Wright 2006, by scipy: the cost falls enough, and the slope has flattened.

    Attributes:
        most: asks for the cost at most about so many times.
        flat: the slope that may remain, as a part of the first. Conjugate gradients want 0.1, and less than 1/2 to be
            sure that the next direction descends.
    """

    most: int = 10
    flat: float = 0.9

    def length(self, along: Along, cost: float, slope: float) -> float | None:
        import numpy as np
        from scipy import optimize  # it takes half a second, for which other rules of updating have no use

        known: dict[float, tuple[float, float]] = {}

        def at(length: float) -> tuple[float, float]:
            if length not in known:
                known[length] = along(length)
            return known[length]

        with exclusive(warnings.catch_warnings()):
            warnings.simplefilter("ignore", RuntimeWarning)  # that nothing was found is what None says
            found = optimize.line_search(
                lambda x: at(float(x[0]))[0],
                lambda x: np.array([at(float(x[0]))[1]]),
                np.zeros(1),
                np.ones(1),
                np.array([slope]),
                cost,
                c2=self.flat,
                maxiter=self.most,
            )
        if found[0] is not None:
            return float(found[0])
        lower = {length: value for length, (value, _) in known.items() if value < cost}
        return min(lower, key=lambda length: lower[length], default=None)


@dataclass(frozen=True)
class Backtracking:
    """Half the length until the cost falls by a part of what the slope promises (Armijo): few costs are asked for.

    Attributes:
        part: of the promise.
        most: lengths that are tried.
    """

    part: float = 1e-4
    most: int = 20

    def length(self, along: Along, cost: float, slope: float) -> float | None:
        length = 1.0
        for _ in range(self.most):
            value = along(length)[0]
            if math.isfinite(value) and value <= cost + self.part * length * slope:
                return length
            length /= 2
        return None


POINT, START = "w", "w before"  # names of the point, and of where a search along a direction began

Evaluate = Callable[[], float]
"""The cost at the vector POINT; it writes the gradient there to GRADIENT."""


class Minimiser:
    """Moves the vector POINT.

    Args:
        vectors: hold it, and all else.
        evaluate: the cost.
        direction: where to go.
        search: how far.

    Attributes:
        cost: at the point; None before the first step.
    """

    def __init__(self, vectors: Vectors, evaluate: Evaluate, direction: Direction, search: Search) -> None:
        self.cost: float | None = None
        self._vectors, self._evaluate = vectors, evaluate
        self._direction, self._search = direction, search
        self._at = 0.0  # where along the direction the cost was last asked for
        self._steep = True  # whether the direction is the gradient's

    def step(self, *, anew: bool = False) -> bool:
        """Make a step; whether the point has moved.

        Where it has not, the next step goes along the gradient; where that did not help either, there is no more to do.

        Args:
            anew: the cost is another function now, of other examples, say.
        """
        vectors = self._vectors
        if self.cost is None or anew:
            self.cost = self._evaluate()
        vectors.combine(START, {POINT: 1.0})
        vectors.combine(BEFORE, {GRADIENT: 1.0})
        slope = self._aim()
        check_gradient(self.cost, finite=math.isfinite(slope))
        if slope >= 0:  # nothing descends from here: the gradient is zero
            return False
        length = self._search.length(self._along, self.cost, slope)
        if length is None:
            vectors.combine(POINT, {START: 1.0})
            vectors.combine(GRADIENT, {BEFORE: 1.0})
            self._direction.forget()
            return False
        if length != self._at:
            self._along(length)
        self._direction.moved(vectors, length)
        self.cost = self._found
        return True

    @property
    def is_steepest(self) -> bool:
        """Whether the last step went along the gradient."""
        return self._steep

    def _aim(self) -> float:
        """Write the direction; the slope along it."""
        vectors = self._vectors
        terms = self._direction.terms(vectors)
        self._steep = set(terms) == {GRADIENT}
        if self._steep:  # which has no length of its own
            size = vectors.dots([(GRADIENT, GRADIENT)])[0] ** 0.5
            terms = {GRADIENT: -1 / max(size, 1.0)}
        vectors.combine(DIRECTION, terms)
        return vectors.dots([(GRADIENT, DIRECTION)])[0]

    def _along(self, length: float) -> tuple[float, float]:
        self._vectors.combine(POINT, {START: 1.0, DIRECTION: length})
        self._at, self._found = length, self._evaluate()
        slope = self._vectors.dots([(GRADIENT, DIRECTION)])[0]
        check_gradient(self._found, finite=math.isfinite(slope))
        return self._found, slope
