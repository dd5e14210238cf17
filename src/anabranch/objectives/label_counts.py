"""Weighting of minibatches by their number of labels, for losses that skip padded or masked positions."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from anabranch.objectives.model_loss import IGNORED_LABEL


@dataclass(frozen=True)
class LabelCounter:
    """The rule that gives the divisor of a mean loss: the number of labels that it predicts, or their total weight.

    Attributes:
        ignored: Label of the positions that do not count.
        shifted_axis: Axis along which the first label is never predicted, as in a causal language model, or None.
        class_weights: Weight of each class in the divisor. Empty if all labels count equally.
        is_masked: Whether the data are known to have ignored labels. A stream or a collate function may hide them.
        per_example: Mean count of an example, estimated unless all labels are known in advance.
        initial_loss: Loss of a few examples before training.
    """

    ignored: int = IGNORED_LABEL
    shifted_axis: int | None = None
    class_weights: Sequence[float] = ()
    is_masked: bool = True
    per_example: float = 1.0
    initial_loss: float = 0.0

    def count(self, labels: Tensor | None) -> float:
        """Return the divisor of the loss of a batch with these `labels`."""
        if labels is None:
            return 0.0
        if (axis := self.shifted_axis) is not None:
            labels = labels.narrow(axis, 1, labels.shape[axis] - 1)
        is_counted = is_labeled(labels, self.ignored)
        if not self.class_weights:
            return float(is_counted.sum())
        return float(self._weights[labels[is_counted].long().cpu()].sum())

    def compute_weights(self, counts: Sequence[float], sizes: Sequence[float]) -> list[float] | None:
        """Return the weights, with a mean of 1, of batches with these label `counts` and numbers of examples.

        Return None if nothing is padded or masked, so that the batches count equally, as they do without a counter.
        """
        total = sum(counts)
        if not total:
            return [0.0] * len(counts)
        is_dense = all(count * sizes[0] == counts[0] * size for count, size in zip(counts, sizes, strict=True))
        return None if is_dense and not self.is_masked else [count * len(counts) / total for count in counts]

    @cached_property
    def _weights(self) -> Tensor:
        return torch.tensor(self.class_weights, dtype=torch.float64, device="cpu")


def is_labeled(labels: Tensor, ignored: int) -> Tensor:
    """Return a mask of the `labels` that differ from `ignored`, which an unsigned dtype could not represent."""
    return (labels if labels.is_floating_point() else labels.long()) != ignored
