"""The factors of gradients that a worker has computed and not pushed yet."""

from dataclasses import replace

from torch import Tensor

from anabranch.objectives import Objective
from anabranch.objectives.factors import SufficientFactors
from anabranch.strategies.parameter_server.vectors import without_factors
from anabranch.types import Batch


class Unpushed:
    """Computes the gradients of `objective`, and keeps their factors until they are taken.

    Args:
        objective: whose they are.
        must: whether there have to be any.
    """

    def __init__(self, objective: Objective, *, must: bool) -> None:
        self._objective, self._must = objective, must
        self._kept: list[SufficientFactors] = []
        self._last: list[SufficientFactors] = []  # in memory to which the next gradient writes
        self._places: set[int] | None = None  # of the matrices that all these gradients have factors of

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """As the objective's.

        Raises:
            UsageError: it names no factors, and has to.
        """
        self._kept += [one.kept() for one in self._last]
        loss, gradient, found = self._objective.gradient_and_factors(batch)
        if self._must and not found:
            raise without_factors()
        self._must = False  # a layer may lose its factors later, and is then pushed as a gradient
        places = {one.start for one in found}
        self._places = places if self._places is None else self._places & places
        self._last = list(found)
        return loss, gradient

    def scale(self, factor: Tensor) -> None:
        """Multiply those of the last gradient by `factor` [], as that was; of an outline they have no numbers."""
        if factor.is_meta or float(factor) == 1:
            return
        by = float(factor)
        self._last = [replace(one, scale=one.scale * by, cost=one.cost * by) for one in self._last]

    def take(self) -> list[SufficientFactors]:
        """Those of all gradients since the last call, of matrices of which each had some.

        The next gradient writes to their memory.
        """
        found = [one for one in self._kept + self._last if one.start in (self._places or ())]
        self._kept, self._last, self._places = [], [], None
        return found
