"""Early stopping: the split of the validation examples, a network's error on them, and its best weights."""

from dataclasses import dataclass
from math import ceil, inf
from typing import Any

import numpy as np
import torch
from sklearn.model_selection import train_test_split
from torch import Tensor, nn

from anabranch.data.tensors import moved
from anabranch.errors import UsageError
from anabranch.estimators.inputs import CHUNK, Labelled
from anabranch.kernels import Array
from anabranch.models.modes import evaluating
from anabranch.objectives import Outputs
from anabranch.training.callbacks.base import Callback, Epoch


def divided(labels: Tensor, fraction: float, random_state: Any) -> tuple[Array, Array]:
    """Numbers of the examples to train on, and of the `fraction` that is held out; `labels` are as a network's.

    Every class has its share in both, if there are examples enough; several labels an example are left to chance.
    """
    examples = len(labels)
    count = ceil(fraction * examples)
    if not 2 <= count < examples:
        raise UsageError(
            f"validation_fraction={fraction:g} of n_samples={examples} holds out {count}, but 2 or more are needed, "
            "and some to train on: give another fraction, or more data."
        )
    sizes = torch.unique(labels, return_counts=True)[1] if labels.dim() == 1 else torch.empty(0)
    shared = len(sizes) and int(sizes.min()) > 1 and len(sizes) <= min(count, examples - count)
    trained, held = train_test_split(
        np.arange(examples), test_size=count, random_state=random_state, stratify=labels.numpy() if shared else None
    )
    return trained, held


@dataclass(frozen=True, eq=False)
class HeldOut:
    """Examples that a network is judged by.

    Attributes:
        rows: all of them, on each worker.
        outputs: of the network. Linear ones are wrong by their squared error over the variance: the score is R².
    """

    rows: Labelled
    outputs: Outputs = "softmax"

    @torch.no_grad()
    def errors(self, network: nn.Module, rank: int = 0, size: int = 1) -> tuple[float, int]:
        """Of the share of worker `rank` of `size`: how many get a wrong class, or any wrong label; and their number."""
        wrong, share = 0.0, torch.arange(rank, len(self.rows), size)
        first = next(network.parameters())
        with evaluating(network):
            for index in torch.split(share, CHUNK):
                batch = moved(self.rows.take(index, first.dtype), first.device)
                assert batch.y is not None
                logits = network(batch.x)
                if self.outputs == "linear" and self.rows.labels is not None:
                    variance = self.rows.labels.var(0, correction=0)
                    wrong += float(((logits - batch.y).cpu().square() / variance.where(variance > 0, 1)).mean(1).sum())
                    continue
                missed = logits.argmax(1) != batch.y if batch.y.dim() == 1 else ((logits > 0) != (batch.y > 0)).any(1)
                wrong += int(missed.sum())
        return wrong, len(share)


class BestWeights(Callback):
    """A callback that keeps the weights of the first epoch with the highest validation score.

    It ignores the epochs before `track` is called, which are those of pretraining.

    Attributes:
        score: The highest score.
        scores: The score of each epoch.
    """

    def __init__(self) -> None:
        self.score, self.scores = -inf, list[float]()
        self._parameters: list[nn.Parameter] = []
        self._weights: list[Tensor] = []

    def track(self, network: nn.Module, score: float) -> None:
        """Start to follow `network`, whose current weights have this score."""
        self._parameters = list(network.parameters())
        self._keep(score)

    def on_epoch(self, epoch: Epoch) -> None:
        """Record the score of the epoch, and keep the weights if it is the highest so far."""
        if self._parameters:
            self.scores.append(1 - epoch.error)
            if self.scores[-1] > self.score:
                self._keep(self.scores[-1])

    @torch.no_grad()
    def restore(self) -> None:
        """Copy the best weights back into the network."""
        for parameter, best in zip(self._parameters, self._weights, strict=True):
            parameter.copy_(best)

    def _keep(self, score: float) -> None:
        self.score, self._weights = score, [parameter.detach().clone() for parameter in self._parameters]


@dataclass(frozen=True)
class EarlyStopping:
    """The validation examples of a fit, and the callback that keeps its best weights.

    Attributes:
        held_out: The examples that are not trained on.
        best: The callback, which must be given to the `Trainer`.
        warm: Whether the initial weights compete with those of the epochs.
    """

    held_out: HeldOut
    best: BestWeights
    warm: bool
