"""Classification metrics, and a check that warns when a classifier does no better than guessing."""

import heapq
import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.models.modes import evaluating
from anabranch.objectives.model_loss import call_module, logits_of
from anabranch.objectives.outputs import LOSSES, OutputKind, compute_probabilities
from anabranch.types import Batch

MAX_MISTAKES = 20
_SIGNIFICANCE_MARGIN = 2  # standard errors by which a classifier must beat the majority-class baseline
MAX_CLASSES = 100  # with more classes, the confusion matrix, per-class scores and AUC are omitted


@dataclass(frozen=True, order=True)
class Mistake:
    """A misclassified example.

    Instances sort by the probability of the true class, so the worst mistake comes first.

    Attributes:
        true_probability: Probability that the classifier assigned to the true class.
        row: Zero-based index of the example in the test set.
        label: True class.
        predicted: Predicted class.
        probability: Probability that the classifier assigned to the predicted class.
    """

    true_probability: float
    row: int
    label: int
    predicted: int
    probability: float


@dataclass(frozen=True, eq=False)
class ClassificationResult:
    """The results of evaluating a classifier on labeled examples.

    Attributes:
        counts: Number of examples of each class, [classes] int64.
        misclassified: Number of errors for each pair (true class, predicted class).
        loss: Mean cross-entropy, in nats.
        mistakes: The worst misclassified examples, worst first.
        auc: Macro-averaged one-vs-rest area under the ROC curve. None if only one class occurs, or if there are more
            than `MAX_CLASSES` classes.
    """

    counts: Tensor
    misclassified: Counter[tuple[int, int]]
    loss: float
    mistakes: tuple[Mistake, ...] = ()
    auc: float | None = None

    @property
    def examples(self) -> int:
        """The number of evaluated examples."""
        return int(self.counts.sum())

    @property
    def wrong(self) -> int:
        """The number of misclassified examples."""
        return self.misclassified.total()

    @property
    def error(self) -> float:
        """The fraction of examples that were misclassified."""
        return self.wrong / self.examples

    @property
    def baseline_warning(self) -> str:
        """A warning message if the classifier is not significantly better than always predicting the commonest class.

        It is an empty string otherwise.
        """
        baseline_error = 1 - int(self.counts.max()) / self.examples
        if not baseline_error or self.error < baseline_error - _SIGNIFICANCE_MARGIN * math.sqrt(
            baseline_error * (1 - baseline_error) / self.examples
        ):
            return ""
        return f"no better than always predicting the most frequent class ({100 * baseline_error:.0f}% error)"

    @property
    def class_errors(self) -> list[float | None]:
        """The error rate of each class, or None for a class without examples."""
        wrong = Counter[int]()
        for (label, _), count in self.misclassified.items():
            wrong[label] += count
        return [wrong[label] / n if n else None for label, n in enumerate(self.counts.tolist())]

    @property
    def confusion(self) -> Tensor:
        """The confusion matrix as a square int64 tensor, with true classes as rows and predictions as columns."""
        matrix = self.counts.diag()
        for (label, predicted), count in self.misclassified.items():
            matrix[label, predicted] += count
            matrix[label, label] -= count
        return matrix

    @property
    def scores(self) -> dict[str, list[float | None]]:
        """Precision, recall and F1 of each class. A score is None if its denominator is zero."""
        correct, predictions = self.counts.clone(), self.counts.clone()
        for (label, predicted), count in self.misclassified.items():
            correct[label] -= count
            predictions[label] -= count
            predictions[predicted] += count
        denominators = {"precision": predictions, "recall": self.counts, "f1": (predictions + self.counts).double() / 2}
        return {
            name: [hits / n if n else None for hits, n in zip(correct.tolist(), denominator.tolist(), strict=True)]
            for name, denominator in denominators.items()
        }

    def as_json(self) -> dict[str, Any]:
        """Return the metrics and the worst mistakes in the format of `evaluation.json`."""
        return {
            "examples": self.examples,
            "wrong": self.wrong,
            "confusion": self.confusion.tolist() if len(self.counts) <= MAX_CLASSES else None,
            "scores": self.scores if len(self.counts) <= MAX_CLASSES else None,
            "auc": self.auc,
            "mistakes": [
                {
                    "row": mistake.row,
                    "label": mistake.label,
                    "predicted": mistake.predicted,
                    "probability": round(mistake.probability, 6),
                    "own_probability": round(mistake.true_probability, 6),
                }
                for mistake in self.mistakes
            ],
        }


@torch.no_grad()
def evaluate_classifier(
    network: nn.Module, batches: Iterable[Batch], outputs: OutputKind = "softmax", loss_function: object = None
) -> ClassificationResult:
    """Evaluate the classifier `network` in one pass over labeled batches.

    The network maps inputs [batch, features] to logits [batch, classes]. There must be at least one batch, and all
    labels must be less than the number of classes. It receives them if `loss_function` is a `ModelLoss`.
    """
    counts, misclassified = torch.zeros(0, dtype=torch.int64), Counter[tuple[int, int]]()
    loss, worst = 0.0, list[Mistake]()
    scored_batches: list[tuple[Tensor, Tensor]] = []
    with evaluating(network):
        for batch in batches:
            logits, labels = logits_of(call_module(network, batch, loss_function)).cpu(), _require_labels(batch).cpu()
            predicted = logits.argmax(dim=1)
            missed = (predicted != labels).nonzero()[:, 0]
            batch_mistakes = _find_worst_mistakes(logits, labels, predicted, missed, outputs, int(counts.sum()))
            worst = heapq.nsmallest(MAX_MISTAKES, worst + batch_mistakes)
            misclassified.update(zip(labels[missed].tolist(), predicted[missed].tolist(), strict=True))
            batch_counts = labels.bincount(minlength=logits.shape[1])
            counts = batch_counts if len(counts) == 0 else counts + batch_counts
            loss += float(LOSSES[outputs](logits, labels)) * len(labels)
            if logits.shape[1] <= MAX_CLASSES:
                scored_batches.append((logits.double().log_softmax(1) if outputs == "softmax" else logits, labels))
    auc = _compute_auc(*map(torch.cat, zip(*scored_batches, strict=True))) if scored_batches else None
    return ClassificationResult(counts, misclassified, loss / int(counts.sum()), tuple(worst), auc)


def _compute_auc(scores: Tensor, labels: Tensor) -> float | None:
    """Return the macro-averaged one-vs-rest area under the ROC curve, or None if only one class occurs.

    Ties count as one half. This matches scikit-learn's `roc_auc_score`, whose import takes longer than a small run.
    """
    areas = []
    for label, column in enumerate(scores.T):
        positives, negatives = column[labels == label], column[labels != label].sort().values
        if len(positives) and len(negatives):
            doubled_wins = sum(
                int(torch.searchsorted(negatives, positives, right=ties).sum()) for ties in (False, True)
            )
            areas.append(doubled_wins / (2 * len(positives) * len(negatives)))
    return sum(areas) / len(areas) if areas else None


def _find_worst_mistakes(
    logits: Tensor, labels: Tensor, predicted: Tensor, missed: Tensor, outputs: OutputKind, row_offset: int
) -> list[Mistake]:
    """Return the worst misclassifications in one batch, ranked by how little probability the true class received.

    `missed` identifies the misclassified rows.

    `row_offset` is the number of examples in earlier batches.
    """
    probabilities = compute_probabilities(logits[missed].double(), outputs).nan_to_num()
    true_probabilities, order = probabilities.gather(1, labels[missed, None])[:, 0].sort(stable=True)
    true_probabilities, order = true_probabilities[:MAX_MISTAKES], order[:MAX_MISTAKES]
    rows = missed[order]
    predicted_probabilities = probabilities[order].gather(1, predicted[rows, None])[:, 0]
    columns = (true_probabilities, rows + row_offset, labels[rows], predicted[rows], predicted_probabilities)
    return [Mistake(*row) for row in zip(*(column.tolist() for column in columns), strict=True)]


def _require_labels(batch: Batch) -> Tensor:
    if batch.y is None:
        raise ValueError("Cannot evaluate a classifier on examples without labels. Provide labeled examples.")
    return batch.y


WARN_AFTER_EPOCHS, WARN_AFTER_STEPS = (
    3,
    150,
)  # warn after this number of epochs without progress, and this total number of steps
_MIN_IMPROVEMENT = 0.02  # a loss less than this fraction below the guessing loss counts as no progress
_LEARNED_RATIO = 0.9  # a loss below this fraction of the guessing loss shows that the network has learned


def compute_guessing_loss(labels: Tensor, classes: int, outputs: OutputKind) -> float:
    """Return the cross-entropy of a baseline that ignores its input and predicts the class frequencies of `labels`.

    `labels` has shape [n], or [n, classes] for multilabel targets.
    """
    multilabel = labels.dim() > 1
    frequencies = (
        labels.double().mean(0) if multilabel else torch.bincount(labels.long(), minlength=classes) / len(labels)
    )
    entropy = -torch.xlogy(frequencies, frequencies).sum()
    if outputs in ("logistic", "final sigmoid") or multilabel:  # each class is a separate binary prediction
        entropy -= torch.xlogy(1 - frequencies, 1 - frequencies).sum()
    return float(entropy)


class GuessingCheck:
    """A per-epoch check that warns when a classifier's training loss is no better than guessing.

    Args:
        guessing: Loss of a baseline that predicts the class frequencies.
        rate: Learning rate, or None if the optimizer has none.
        pretrained: Whether the network started from layers with unsupervised pretraining.
    """

    def __init__(self, guessing: float, rate: float | None, *, pretrained: bool = False) -> None:
        self._guessing_loss, self._rate, self._pretrained = guessing, rate, pretrained
        self._best_loss, self._best_epoch, self._stalled_epochs = math.inf, 0, 0

    def __call__(self, epoch: int, steps: int, loss: float, *, last: bool) -> str:
        """Record the training `loss` of `epoch`, and return a warning if it is still no better than random guessing.

        Return "" otherwise. This implements `ProgressCheck`.
        """
        if loss < self._best_loss:
            self._best_loss, self._best_epoch = loss, epoch
        self._stalled_epochs = self._stalled_epochs + 1 if loss >= (1 - _MIN_IMPROVEMENT) * self._guessing_loss else 0
        if self._stalled_epochs < WARN_AFTER_EPOCHS or (steps < WARN_AFTER_STEPS and not last):
            return ""
        state = f"no better than guessing after epoch {epoch} (loss {loss:.3g})"
        if self._best_loss < _LEARNED_RATIO * self._guessing_loss:
            hint = self._format_rate_hint("try", 1 / 3)
            return f"{state}, and worse than in epoch {self._best_epoch}: use a lower learning rate{hint}"
        if self._pretrained:
            return f"{state}: pretrain for more epochs"
        return f"{state}: train for more epochs, or change the learning rate{self._format_rate_hint('currently', 1)}"

    def _format_rate_hint(self, word: str, factor: float) -> str:
        """Return a learning rate suggestion for a warning, such as " (try 0.03)".

        The value is the current learning rate times `factor`. Return "" if the learning rate is unknown.
        """
        return "" if self._rate is None else f" ({word} {self._rate * factor:.1g})"
