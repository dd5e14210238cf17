"""Early stopping: the validation split, the validation error, and tracking of the best weights."""

from dataclasses import dataclass
from math import ceil, inf

import numpy as np
import torch
from scipy.sparse import issparse
from torch import Tensor, nn

from anabranch.data.holdout.choice import choose_held_out
from anabranch.data.holdout.copies import Features
from anabranch.data.holdout.hashing import hash_rows
from anabranch.data.holdout.plan import HoldoutPlan
from anabranch.data.holdout.ranking import Candidates, choose_rule, rank_examples
from anabranch.data.tensors import batch_to_device
from anabranch.errors import UsageError
from anabranch.estimators.inputs import CHUNK, LabeledRows, Matrix
from anabranch.kernels import Array
from anabranch.models.modes import evaluating
from anabranch.objectives import Outputs
from anabranch.training.callbacks.base import Callback, Epoch


def split_validation_indices(x: Matrix, labels: Tensor, fraction: float, seed: int) -> tuple[Array, Array]:
    """Split the examples, and return the indices of the training set and of the validation set.

    Copies and groups stay together, and each class gets its share if `labels` is one-dimensional.
    """
    examples = len(labels)
    count = ceil(fraction * examples)
    if not 2 <= count < examples:
        raise UsageError(
            f"validation_fraction={fraction:g} holds out {count} of n_samples={examples}, but early stopping needs at "
            "least 2 validation examples and 1 training example. Change the fraction, or pass more data."
        )
    if issparse(x):
        features = Features(hash_rows(x), x.shape[1], lambda rows: x[rows].toarray())
    else:
        features = Features.scan(examples, x[0].size, lambda rows: x[rows].reshape(len(rows), -1))
    titles = [f"column {index + 1}" for index in range(features.width)] if x.ndim == 2 and not issparse(x) else []
    candidates = Candidates(features, labels.numpy(), labels.dim() == 1, titles)
    ranking = rank_examples(candidates, choose_rule(candidates, HoldoutPlan("auto", seed)))
    mask = choose_held_out(ranking, count, fraction)[0]
    return np.flatnonzero(~mask), np.flatnonzero(mask)


@dataclass(frozen=True, eq=False)
class ValidationSet:
    """The held-out examples on which early stopping evaluates the network.

    Attributes:
        rows: Validation examples. Every worker holds all of them.
        outputs: Output activation of the network. For linear outputs, the error is the squared error divided by the
            variance of the targets, so that the score is R².
    """

    rows: LabeledRows
    outputs: Outputs = "softmax"

    @torch.no_grad()
    def sum_errors(self, network: nn.Module, rank: int = 0, size: int = 1) -> tuple[float, int]:
        """Evaluate `network` on one worker's share of the validation set, and return (summed error, example count).

        The share is that of worker `rank` out of `size` workers.

        For a classifier, an example counts as one error if its class or any of its labels is wrong.
        """
        total_error, indices = 0.0, torch.arange(rank, len(self.rows), size)
        parameter = next(network.parameters())
        with evaluating(network):
            for index in torch.split(indices, CHUNK):
                batch = batch_to_device(self.rows.take(index, parameter.dtype), parameter.device)
                assert batch.y is not None
                logits = network(batch.x)
                if self.outputs == "linear" and self.rows.labels is not None:
                    variance = self.rows.labels.var(0, correction=0)
                    total_error += float(
                        ((logits - batch.y).cpu().square() / variance.where(variance > 0, 1)).mean(1).sum()
                    )
                    continue
                missed = logits.argmax(1) != batch.y if batch.y.dim() == 1 else ((logits > 0) != (batch.y > 0)).any(1)
                total_error += int(missed.sum())
        return total_error, len(indices)


class BestWeights(Callback):
    """A callback that keeps the weights from the epoch with the highest validation score.

    The earliest epoch wins a tie.

    It ignores the epochs before `track` is called, which belong to pretraining.

    Attributes:
        score: The highest score.
        scores: The score of each epoch.
    """

    def __init__(self) -> None:
        self.score, self.scores = -inf, list[float]()
        self._parameters: list[nn.Parameter] = []
        self._weights: list[Tensor] = []

    def track(self, network: nn.Module, score: float) -> None:
        """Save the current weights of `network` and their validation `score` as the best so far."""
        self._parameters = list(network.parameters())
        self._save_weights(score)

    def on_epoch(self, epoch: Epoch) -> None:
        """Record the epoch's validation score, and save the network's weights if that score is the best so far."""
        if self._parameters:
            self.scores.append(1 - epoch.error)
            if self.scores[-1] > self.score:
                self._save_weights(self.scores[-1])

    @torch.no_grad()
    def restore(self) -> None:
        """Copy the best weights back into the network."""
        for parameter, best in zip(self._parameters, self._weights, strict=True):
            parameter.copy_(best)

    def _save_weights(self, score: float) -> None:
        self.score, self._weights = score, [parameter.detach().clone() for parameter in self._parameters]


@dataclass(frozen=True)
class EarlyStopping:
    """The state of early stopping: the validation set and the callback that keeps the best weights.

    Attributes:
        held_out: The examples that are not trained on.
        best: The callback, which must be given to the `Trainer`.
        warm: Whether this is a warm start, in which case the initial weights can also be selected as the best.
    """

    held_out: ValidationSet
    best: BestWeights
    warm: bool
