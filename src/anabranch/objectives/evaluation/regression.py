"""Regression metrics, computed in the original units of the targets."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.data import Scaling
from anabranch.models.modes import evaluating
from anabranch.objectives.evaluation.classification import MAX_MISTAKES
from anabranch.types import Batch

_MAX_PLOTTED = 500  # maximum number of examples in the chart of predictions against targets


@dataclass(frozen=True, eq=False)
class RegressionResult:
    """A regression model's predictions and the true targets, each a float64 tensor of shape [n, outputs]."""

    targets: Tensor
    predictions: Tensor

    @property
    def scores(self) -> dict[str, float | None]:
        """R², mean absolute error and root mean squared error, each averaged over the outputs.

        A score is None if it is not finite, as R² is when all targets are equal.
        """
        errors = self.predictions - self.targets
        metrics = {
            "r2": (1 - errors.square().mean(0) / self.targets.var(0, correction=0)).mean(),
            "mean_absolute_error": errors.abs().mean(),
            "root_mean_squared_error": errors.square().mean(0).sqrt().mean(),
        }
        return {name: float(value) if value.isfinite() else None for name, value in metrics.items()}

    def as_json(self) -> dict[str, Any]:
        """Return the scores, the worst predictions and a sample of all predictions, for `evaluation.json`.

        Each of the worst examples is listed with the output that has the largest error. The sample consists of
        (target, prediction) pairs of the first output.
        """
        pairs = torch.stack([self.targets, self.predictions.nan_to_num()], 2)
        errors, outputs = pairs.diff()[:, :, 0].abs().max(1)
        worst = errors.topk(min(MAX_MISTAKES, len(errors))).indices.tolist()
        mistakes = [
            dict(zip(("row", "label", "predicted"), (row, *pairs[row, outputs[row]].tolist()), strict=True))
            for row in worst
        ]
        sample = pairs[:: -(-len(pairs) // _MAX_PLOTTED), 0].tolist()
        return {"examples": len(pairs), "regression": self.scores, "mistakes": mistakes, "pairs": sample}


@torch.no_grad()
def evaluate_regressor(network: nn.Module, batches: Iterable[Batch], scaling: Scaling) -> RegressionResult:
    """Run `network` on the batches, and return its predictions and the targets with the target `scaling` undone."""
    with evaluating(network):
        pairs = [(batch.y.cpu(), batch.through(network).cpu()) for batch in batches if batch.y is not None]
    targets, outputs = (torch.cat(parts) for parts in zip(*pairs, strict=True))
    return RegressionResult(scaling.restore_targets(targets), scaling.inverse_transform(outputs))
