"""What all classifiers share: their classes, and predictions."""

from typing import Any, Self

import numpy as np
import torch
from scipy.sparse import issparse
from sklearn.base import ClassifierMixin
from sklearn.utils.class_weight import compute_sample_weight
from sklearn.utils.multiclass import check_classification_targets, type_of_target
from sklearn.utils.validation import column_or_1d
from torch import Tensor
from torch.nn.functional import logsigmoid

from anabranch.errors import UsageError
from anabranch.estimators.inputs import Matrix
from anabranch.estimators.network import NetworkEstimator
from anabranch.estimators.parameters import (
    in_its_manner,
    rate_name,
)
from anabranch.estimators.workers import Workers, workers_of
from anabranch.kernels import Array
from anabranch.objectives import Outputs
from anabranch.objectives.evaluation.classification import AgainstGuessing, loss_of_guessing
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Config
from anabranch.training.plans import FINE_TUNING, Phase
from anabranch.training.supervise import Supervision
from anabranch.utils.torch_modes import with_default_modes


def checked_targets(y: Any) -> Array:
    """Classes [n], or several labels an example, [n, labels] of zeros and ones."""
    y = y.toarray() if issparse(y) else y
    check_classification_targets(y)
    if type_of_target(y) == "multilabel-indicator":
        return np.asarray(y != 0, dtype=np.int64)
    if y.ndim == 2 and y.shape[1] > 1:
        raise UsageError(
            f"y {list(y.shape)} has several classes an example: give one [n], or labels [n, labels] of zeros and ones."
        )
    return np.asarray(column_or_1d(y, warn=True))


def classes_in(y: Array) -> Array:
    """All classes, in the order of the outputs; several labels are numbered."""
    return np.arange(y.shape[1]) if y.ndim > 1 else np.unique(y)


def all_classes(y: Array, classes: Any) -> Array:
    """Those that a first call of `partial_fit` names; several labels need no names."""
    if y.ndim > 1 and (classes is None or len(classes) == y.shape[1]):
        return classes_in(y)
    if classes is None:
        raise UsageError("the first call of partial_fit needs classes, all labels that will ever come.")
    if y.ndim > 1:
        raise UsageError(f"y has {y.shape[1]} labels an example, but classes {len(classes)}: leave classes out.")
    return np.unique(classes)


def as_numbers(y: Array, classes: Array) -> Tensor:
    """What the network is shown: numbers of classes [n] int64, or labels [n, labels] float32."""
    if y.ndim > 1:
        return torch.from_numpy(y.astype(np.float32))
    unknown = np.setdiff1d(y, classes)
    if unknown.size:
        raise UsageError(f"y has the label {unknown.tolist()[0]!r}, which is none of the classes {classes.tolist()}.")
    return torch.from_numpy(np.searchsorted(classes, y))


class NetworkClassifier(ClassifierMixin, NetworkEstimator):
    """A network with a softmax layer on top."""

    @with_default_modes
    def partial_fit(self, X: Matrix, y: Any, classes: Any = None, sample_weight: Any = None) -> Self:
        """Go on with one epoch over X and y, at a constant learning rate. The first call needs all `classes`.

        Nothing is held out for early stopping. Between calls momentum goes on, too: n of them, with the same data and
        whole `random_state`, give the bits of `fit` with `max_iter=n` and a constant schedule. Strategies at their own
        pace go on from the weights alone, and `post-local` must be told when to change, `PostLocal(local_after=…)`.

        Raises:
            ValueError: as `fit`; or y has a label that is no class.
        """
        first = not hasattr(self, "coefs_")
        with in_its_manner(self, *self._RATES, rate_name(self)), workers_of(self) as workers:
            if self.class_weight == "balanced":
                raise UsageError("partial_fit does not see how frequent classes are: give class_weight as a dict.")
            x, y = self._checked(X, y, reset=first)
            known = all_classes(y, classes) if first or classes is not None or y.ndim > 1 else self.classes_
            self._know_classes(y, known, "" if first else "partial_fit was begun with")
            return self._one_epoch(x, as_numbers(y, self.classes_), sample_weight, workers, first=first)

    @with_default_modes
    def predict(self, X: Matrix) -> Array:
        """The likeliest class of each row of X: [n, n_features] to [n]; or all its labels, [n, labels]."""
        logits = self._logits(X)
        if self._outputs == "logistic":
            return (logits > 0).long().numpy()
        labels: Array = self.classes_[logits.argmax(1).numpy()]
        return labels

    @with_default_modes
    def predict_proba(self, X: Matrix) -> Array:
        """The probability of each class, in the order of `classes_`: [n, n_features] to [n, classes]."""
        logits = self._logits(X)
        return (logits.sigmoid() if self._outputs == "logistic" else logits.softmax(1)).numpy()

    @with_default_modes
    def predict_log_proba(self, X: Matrix) -> Array:
        """Its logarithm."""
        logits = self._logits(X)
        return (logsigmoid(logits) if self._outputs == "logistic" else logits.log_softmax(1)).numpy()

    def _checked(self, X: Matrix, y: Any, *, reset: bool) -> Any:
        x, targets = super()._checked(X, y, reset=reset)
        return x, checked_targets(targets)

    def _targets(self, y: Any, workers: Workers, *, warm: bool) -> Tensor:
        classes = classes_in(y)
        if self.partitioned:
            classes = np.unique(np.concatenate(workers.everyones(classes.tolist())))
        self._know_classes(y, classes, "the last fit, from which warm_start goes on, had" if warm else "")
        return as_numbers(y, self.classes_)

    def _weights(self, labels: Tensor, sample_weight: Any) -> Tensor | None:
        own = super()._weights(labels, sample_weight)
        if self.class_weight is None:
            return own
        y = labels.numpy() if labels.dim() > 1 else self.classes_[labels.numpy()]
        return super()._weights(
            labels, compute_sample_weight(self.class_weight, y) * (1 if own is None else own.numpy())
        )

    def _watch(self, config: Config, labels: Tensor, phase: Phase[Supervision]) -> AgainstGuessing:
        """What tells whether anything is learnt."""
        options = config.finetuning if self._TASK == FINE_TUNING else config.training
        rate = PhaseOptions.of(options).learning_rate if phase.entry.ruled else None
        guessing = loss_of_guessing(labels, len(self.classes_), self._outputs)
        return AgainstGuessing(guessing, rate, pretrained=self._TASK == FINE_TUNING)

    def _know_classes(self, y: Array, classes: Array, begun: str) -> None:
        """Take `classes` for those of the outputs; where `begun` says what has some already, they must be the same."""
        outputs: Outputs = "logistic" if y.ndim > 1 else "softmax"
        if not begun:
            self.classes_, self.n_outputs_, self.out_activation_ = classes, len(classes), outputs
        elif outputs != self._outputs or not np.array_equal(np.unique(classes), self.classes_):
            several = f"{len(self.classes_)} labels an example"
            those = several if self._outputs == "logistic" else f"other classes, {self.classes_.tolist()}"
            raise UsageError(f"{begun} {those}: give the same.")

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.classifier_tags.multi_label = True
        return tags
