"""How near a regression comes to its targets, in their own units."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.data import Scaling
from anabranch.models.modes import evaluating
from anabranch.objectives.evaluation.classification import MOST_MISTAKES
from anabranch.types import Batch

_DRAWN = 500  # examples in a chart


@dataclass(frozen=True, eq=False)
class Regression:
    """`targets` and `predictions`, each [n, outputs] float64."""

    targets: Tensor
    predictions: Tensor

    @property
    def scores(self) -> dict[str, float | None]:
        """Means over the outputs; None of what is no number, as R² is where all targets are the same."""
        errors = self.predictions - self.targets
        found = {
            "r2": (1 - errors.square().mean(0) / self.targets.var(0, correction=0)).mean(),
            "mean_absolute_error": errors.abs().mean(),
            "root_mean_squared_error": errors.square().mean(0).sqrt().mean(),
        }
        return {name: float(value) if value.isfinite() else None for name, value in found.items()}

    def as_json(self) -> dict[str, Any]:
        """For `evaluation.json`: of the worst examples their worst output, and some pairs of the first one."""
        pairs = torch.stack([self.targets, self.predictions.nan_to_num()], 2)
        errors, outputs = pairs.diff()[:, :, 0].abs().max(1)
        worst = errors.topk(min(MOST_MISTAKES, len(errors))).indices.tolist()
        mistakes = [
            dict(zip(("row", "label", "predicted"), (row, *pairs[row, outputs[row]].tolist()), strict=True))
            for row in worst
        ]
        some = pairs[:: -(-len(pairs) // _DRAWN), 0].tolist()
        return {"examples": len(pairs), "regression": self.scores, "mistakes": mistakes, "pairs": some}


@torch.no_grad()
def regress(network: nn.Module, batches: Iterable[Batch], scaling: Scaling) -> Regression:
    """What `network` makes of batches whose targets have this `scaling`."""
    with evaluating(network):
        pairs = [(batch.y.cpu(), batch.through(network).cpu()) for batch in batches if batch.y is not None]
    return Regression(*(scaling.undone(torch.cat(parts)) for parts in zip(*pairs, strict=True)))
