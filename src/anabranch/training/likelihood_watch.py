"""The likelihood of held-out examples while a DBN learns: of its layers up to the one that is trained."""

import math

from anabranch.data import Dataset, Examples
from anabranch.models import DBN
from anabranch.objectives.evaluation.likelihood import likelihood
from anabranch.strategies import EpochReport, TaskState
from anabranch.strategies.task import Measure

_ROUGHLY = {"steps": 1000, "most_exact": 20, "checked": False}


class LikelihoodWatch:
    """Estimates it after the first and the last of a layer's `epochs`, and after `each` so many."""

    def __init__(self, dbn: DBN, dataset: Dataset, each: int, epochs: int) -> None:
        self._dbn, self._dataset, self._each, self._epochs = dbn, dataset, each, epochs
        self._layers = 1

    def begin(self, number: int, restored: TaskState | None, *, leads: bool) -> Measure | None:
        """Layer `number` is trained now. If there is a validation part, its error, which the rank that `leads` finds.

        Between two estimates that error stays as it was, so that no other epoch is the best.
        """
        self._layers, validation = number + 1, self._dataset.validation
        if validation is None:
            return None
        errors = list(restored.errors) if restored else []

        def measure() -> tuple[float, int]:
            if not leads:
                return 0.0, 0
            errors.append(-self._of(validation) if self._due(len(errors) + 1) else errors[-1])
            return errors[-1], 1

        return measure

    def after_epoch(self, report: EpochReport) -> dict[str, float]:
        """That of the test part, for the record, if it is due."""
        found = self._of(self._dataset.test) if report.last or self._due(report.epoch + 1) else math.nan
        return {} if math.isnan(found) else {"log_likelihood": found}

    def _due(self, epoch: int) -> bool:
        return epoch in (1, self._epochs) or epoch % self._each == 0

    def _of(self, examples: Examples) -> float:
        found = likelihood(DBN.of(self._dbn.layers[: self._layers]), {"": examples}, **_ROUGHLY)["log_likelihood"]
        return math.nan if found is None else float(found)
