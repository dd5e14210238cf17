"""Classification metrics: confusions, per-class errors and the comparison with guessing."""

import heapq
import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.models.modes import evaluating
from anabranch.objectives import Outputs
from anabranch.objectives.outputs import LOSSES
from anabranch.types import Batch

MOST_MISTAKES = 20
_BY_CHANCE = 2  # standard errors
MOST_CLASSES = 100  # of a confusion matrix that is written


@dataclass(frozen=True, order=True)
class Mistake:
    """An example that was taken for another class; the worst have the least `own` probability.

    Attributes:
        own: probability that the classifier gave to the example's own class.
        row: of the test set, counted from 0.
        label: the example's class.
        predicted: the class that it was taken for.
        probability: that the classifier gave to this.
    """

    own: float
    row: int
    label: int
    predicted: int
    probability: float


@dataclass(frozen=True, eq=False)
class Judgement:
    """What a classifier made of labelled examples.

    Attributes:
        counts: [classes] int64: examples of each class.
        taken: how many examples of a class were taken for which other, by (own class, predicted class).
        loss: the cross-entropy, mean over the examples, in nats.
        mistakes: the worst, the worst first.
        auc: area under the ROC curve, of each class against the rest, on average; None of one class, or of very many.
    """

    counts: Tensor
    taken: Counter[tuple[int, int]]
    loss: float
    mistakes: tuple[Mistake, ...] = ()
    auc: float | None = None

    @property
    def examples(self) -> int:
        """All that were judged."""
        return int(self.counts.sum())

    @property
    def wrong(self) -> int:
        """Those that were taken for another class."""
        return self.taken.total()

    @property
    def error(self) -> float:
        """The fraction of the wrong ones."""
        return self.wrong / self.examples

    @property
    def no_better(self) -> str:
        """A sentence where it is no better, but by chance, to ask the classifier than to name one class always."""
        naming = 1 - int(self.counts.max()) / self.examples
        if not naming or self.error < naming - _BY_CHANCE * math.sqrt(naming * (1 - naming) / self.examples):
            return ""
        return f"no better than naming the most frequent class ({100 * naming:.0f} % wrong)"

    @property
    def class_errors(self) -> list[float | None]:
        """The same for the examples of each class; None where there are none."""
        wrong = Counter[int]()
        for (own, _), times in self.taken.items():
            wrong[own] += times
        return [wrong[own] / n if n else None for own, n in enumerate(self.counts.tolist())]

    @property
    def confusion(self) -> Tensor:
        """[classes, classes] int64: how many examples of each class (the row) were taken for which."""
        matrix = self.counts.diag()
        for (own, predicted), times in self.taken.items():
            matrix[own, predicted] += times
            matrix[own, own] -= times
        return matrix

    @property
    def scores(self) -> dict[str, list[float | None]]:
        """Precision, recall and F1 of each class; None where there is nothing to divide by."""
        right, named = self.counts.clone(), self.counts.clone()
        for (own, predicted), times in self.taken.items():
            right[own] -= times
            named[own] -= times
            named[predicted] += times
        wholes = {"precision": named, "recall": self.counts, "f1": (named + self.counts).double() / 2}
        return {
            name: [part / n if n else None for part, n in zip(right.tolist(), whole.tolist(), strict=True)]
            for name, whole in wholes.items()
        }

    def as_json(self) -> dict[str, Any]:
        """For `evaluation.json`."""
        return {
            "examples": self.examples,
            "wrong": self.wrong,
            "confusion": self.confusion.tolist() if len(self.counts) <= MOST_CLASSES else None,
            "scores": self.scores if len(self.counts) <= MOST_CLASSES else None,
            "auc": self.auc,
            "mistakes": [
                {
                    "row": one.row,
                    "label": one.label,
                    "predicted": one.predicted,
                    "probability": round(one.probability, 6),
                    "own_probability": round(one.own, 6),
                }
                for one in self.mistakes
            ],
        }


@torch.no_grad()
def judge(network: nn.Module, batches: Iterable[Batch], outputs: Outputs = "softmax") -> Judgement:
    """Judge `network`, from [batch, features] to logits [batch, classes], by labelled batches, in one pass.

    There is one batch at least; labels are below the number of classes.
    """
    counts, taken = torch.zeros(0, dtype=torch.int64), Counter[tuple[int, int]]()
    loss, worst = 0.0, list[Mistake]()
    ranked: list[tuple[Tensor, Tensor]] = []
    with evaluating(network):
        for batch in batches:
            logits, labels = batch.through(network).cpu(), _labels(batch).cpu()
            predicted = logits.argmax(dim=1)
            missed = (predicted != labels).nonzero()[:, 0]
            found = _mistakes(logits, labels, predicted, missed, outputs, int(counts.sum()))
            worst = heapq.nsmallest(MOST_MISTAKES, worst + found)
            taken.update(zip(labels[missed].tolist(), predicted[missed].tolist(), strict=True))
            here = labels.bincount(minlength=logits.shape[1])
            counts = here if len(counts) == 0 else counts + here
            loss += float(LOSSES[outputs](logits, labels)) * len(batch)
            if logits.shape[1] <= MOST_CLASSES:
                ranked.append((logits.double().log_softmax(1) if outputs == "softmax" else logits, labels))
    auc = _auc(*map(torch.cat, zip(*ranked, strict=True))) if ranked else None
    return Judgement(counts, taken, loss / int(counts.sum()), tuple(worst), auc)


def _auc(scores: Tensor, labels: Tensor) -> float | None:
    """How often an example of a class has a higher score for it than another example; a tie counts half.

    As `roc_auc_score` of scikit-learn, whose import would take longer than a small run.
    """
    areas = []
    for number, column in enumerate(scores.T):
        own, others = column[labels == number], column[labels != number].sort().values
        if len(own) and len(others):
            beaten = sum(int(torch.searchsorted(others, own, right=ties).sum()) for ties in (False, True))
            areas.append(beaten / (2 * len(own) * len(others)))
    return sum(areas) / len(areas) if areas else None


def _mistakes(
    logits: Tensor, labels: Tensor, predicted: Tensor, missed: Tensor, outputs: Outputs, before: int
) -> list[Mistake]:
    """The worst of those at the rows `missed`; `before` is the number of examples before this batch."""
    chosen = logits[missed].double()
    chances = (chosen.softmax(dim=1) if outputs == "softmax" else chosen.sigmoid()).nan_to_num()
    own, order = chances.gather(1, labels[missed, None])[:, 0].sort(stable=True)
    own, order = own[:MOST_MISTAKES], order[:MOST_MISTAKES]
    rows = missed[order]
    taken = chances[order].gather(1, predicted[rows, None])[:, 0]
    columns = (own, rows + before, labels[rows], predicted[rows], taken)
    return [Mistake(*row) for row in zip(*(column.tolist() for column in columns), strict=True)]


def _labels(batch: Batch) -> Tensor:
    if batch.y is None:
        raise ValueError("a classifier is judged by labelled examples, but these have no labels.")
    return batch.y


# Whether a classifier learns anything: its losses, next to that of naming classes as often as they occur.


EARLY, STEPS = 3, 150  # epochs without any learning, and steps in all, after which a word is due
_SLIGHT = 0.02  # of that loss: what a network is better by that has not learnt anything
_LEARNT = 0.9  # of it: from below that on a network has


def loss_of_guessing(labels: Tensor, classes: int, outputs: Outputs) -> float:
    """The cross-entropy of outputs that are the frequencies of `labels` [n] or [n, classes], whatever an example is."""
    several = labels.dim() > 1
    often = labels.double().mean(0) if several else torch.bincount(labels.long(), minlength=classes) / len(labels)
    found = -torch.xlogy(often, often).sum()
    if outputs == "logistic" or several:  # each class for itself
        found -= torch.xlogy(1 - often, 1 - often).sum()
    return float(found)


class AgainstGuessing:
    """Follows the epochs of a classifier's training.

    Args:
        guessing: the loss of one that has learnt nothing.
        rate: the learning rate, if there is one.
        pretrained: whether the network began with layers that had learnt by themselves.
    """

    def __init__(self, guessing: float, rate: float | None, *, pretrained: bool = False) -> None:
        self._guessing, self._rate, self._pretrained = guessing, rate, pretrained
        self._least, self._best, self._idle = math.inf, 0, 0

    def __call__(self, epoch: int, steps: int, loss: float, *, last: bool) -> str:
        """What is to be said after `epoch`, as `Watch` has it."""
        if loss < self._least:
            self._least, self._best = loss, epoch
        self._idle = self._idle + 1 if loss >= (1 - _SLIGHT) * self._guessing else 0
        if self._idle < EARLY or (steps < STEPS and not last):
            return ""
        state = f"no better than guessing after epoch {epoch} (loss {loss:.3g})"
        if self._least < _LEARNT * self._guessing:
            return f"{state}, nor as epoch {self._best}: use a lower learning rate{self._as('try', 1 / 3)}"
        if self._pretrained:
            return f"{state}: pretrain for more epochs"
        return f"{state}: use more epochs, or another learning rate{self._as('now', 1)}"

    def _as(self, word: str, factor: float) -> str:
        """The learning rate times `factor`, if there is one."""
        return "" if self._rate is None else f" ({word} {self._rate * factor:.1g})"
