"""The base class of the classifiers: label encoding and prediction."""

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
    get_rate_parameter_name,
    sklearn_error_handling,
)
from anabranch.estimators.workers import Workers
from anabranch.kernels import Array
from anabranch.objectives import Outputs
from anabranch.objectives.evaluation.classification import GuessingCheck, compute_guessing_loss
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Config
from anabranch.training.plans import FINE_TUNING, Phase
from anabranch.training.supervise import Supervision
from anabranch.utils.torch_modes import with_default_modes


def validate_class_targets(y: Any) -> Array:
    """Validate `y`, and return it as a vector of class labels or as a multilabel indicator matrix."""
    y = y.toarray() if issparse(y) else y
    check_classification_targets(y)
    if y.ndim == 1:
        return np.asarray(y)
    if type_of_target(y) == "multilabel-indicator":
        return np.asarray(y != 0, dtype=np.int64)
    if y.ndim == 2 and y.shape[1] > 1:
        raise UsageError(
            f"Multiclass-multioutput targets are not supported, but y has shape {list(y.shape)}. Pass one class per "
            "example, or a multilabel matrix of zeros and ones."
        )
    return np.asarray(column_or_1d(y, warn=True))


def find_classes(y: Array) -> Array:
    """Return the distinct classes in `y`, ordered like the network's outputs.

    For multilabel targets, return the column indices.
    """
    return np.arange(y.shape[1]) if y.ndim > 1 else np.unique(y)


def resolve_partial_fit_classes(y: Array, classes: Any) -> Array:
    """Return the list of classes for `partial_fit`, taken from its `classes` argument.

    That argument is optional for multilabel targets.
    """
    if y.ndim > 1 and (classes is None or len(classes) == y.shape[1]):
        return find_classes(y)
    if classes is None:
        raise UsageError("classes must be passed on the first call to partial_fit. List every label that can occur.")
    if y.ndim > 1:
        raise UsageError(
            f"y has {y.shape[1]} label columns, but classes has {len(classes)} entries. Omit classes for multilabel y."
        )
    return np.unique(classes)


def encode_labels(y: Array, classes: Array) -> Tensor:
    """Encode `y` as a vector of int64 class indices, or as a float32 multilabel matrix of shape [n, labels]."""
    if y.ndim > 1:
        return torch.from_numpy(y.astype(np.float32))
    if unknown := set(y.tolist()).difference(classes.tolist()):
        raise UsageError(f"y contains the label {min(unknown)!r}, which is not in classes {classes.tolist()}.")
    return torch.from_numpy(np.searchsorted(classes, y))


class NetworkClassifier(ClassifierMixin, NetworkEstimator):
    """The base class of neural network classifiers, with softmax outputs or logistic outputs for multilabel targets."""

    @with_default_modes
    def partial_fit(self, X: Matrix, y: Any, classes: Any = None, sample_weight: Any = None) -> Self:
        """Train for one more epoch on X and y, at a constant learning rate.

        Early stopping is not applied. Momentum is preserved between calls, so `n` calls with the same data and an
        integer `random_state` are bitwise identical to `fit` with `max_iter=n` and a constant schedule. Asynchronous
        strategies resume from the weights only. Post-local SGD needs an explicit switch point, such as
        `PostLocal(local_after=...)`.

        Args:
            X: Training data of shape [n, n_features], dense or CSR.
            y: Class labels [n], or a multilabel matrix [n, labels] of zeros and ones.
            classes: All labels that can occur in any call. Required on the first call, unless `y` is multilabel.
            sample_weight: Weight of each example in the loss, of shape [n].

        Returns:
            The estimator itself.

        Raises:
            ValueError: A parameter or the data is invalid, `y` contains an unknown label, or training diverged.
        """
        first = not hasattr(self, "coefs_")
        with (
            sklearn_error_handling(self, *self._RATES, get_rate_parameter_name(self)),
            self._open_epoch_workers() as workers,
        ):
            if self.class_weight == "balanced":
                raise UsageError(
                    "class_weight='balanced' is not supported by partial_fit, which sees only part of the data. Pass "
                    "class_weight as a dict."
                )
            x, y = self._validate_inputs(X, y, reset=first)
            known = (
                resolve_partial_fit_classes(y, classes) if first or classes is not None or y.ndim > 1 else self.classes_
            )
            self._set_or_check_classes(y, known, "" if first else "The first call to partial_fit")
            return self._fit_one_epoch(x, encode_labels(y, self.classes_), sample_weight, workers, first=first)

    @with_default_modes
    def predict(self, X: Matrix) -> Array:
        """Predict the most likely class of each example in X.

        The result has shape [n]. For multilabel targets, it is a matrix [n, labels] of zeros and ones.
        """
        logits = self._predict_logits(X)
        if self._outputs == "logistic":
            return (logits > 0).long().numpy()
        labels: Array = self.classes_[logits.argmax(1).numpy()]
        return labels

    @with_default_modes
    def predict_proba(self, X: Matrix) -> Array:
        """Return the class probabilities of each example in X, of shape [n, classes], in the order of `classes_`."""
        logits = self._predict_logits(X)
        return (logits.sigmoid() if self._outputs == "logistic" else logits.softmax(1)).numpy()

    @with_default_modes
    def predict_log_proba(self, X: Matrix) -> Array:
        """Return the log-probabilities of the classes, of shape [n, classes], in the order of `classes_`."""
        logits = self._predict_logits(X)
        return (logsigmoid(logits) if self._outputs == "logistic" else logits.log_softmax(1)).numpy()

    def _validate_inputs(self, X: Matrix, y: Any, *, reset: bool) -> Any:
        x, targets = super()._validate_inputs(X, y, reset=reset)
        if not reset and targets is y and y.ndim == 1 and y.dtype.kind in "biuU":  # `encode_labels` checks the rest.
            return x, y
        return x, validate_class_targets(targets)

    def _encode_targets(self, y: Any, workers: Workers, *, warm: bool) -> Tensor:
        classes = find_classes(y)
        if self.partitioned:
            classes = np.unique(np.concatenate(workers.all_gather_object(classes.tolist())))
        self._set_or_check_classes(y, classes, "The fit that warm_start continues" if warm else "")
        return encode_labels(y, self.classes_)

    def _compute_sample_weights(self, labels: Tensor, sample_weight: Any) -> Tensor | None:
        weights = super()._compute_sample_weights(labels, sample_weight)
        if self.class_weight is None:
            return weights
        y = labels.numpy() if labels.dim() > 1 else self.classes_[labels.numpy()]
        return super()._compute_sample_weights(
            labels, compute_sample_weight(self.class_weight, y) * (1 if weights is None else weights.numpy())
        )

    def _make_monitor(self, config: Config, labels: Tensor, phase: Phase[Supervision]) -> GuessingCheck:
        """Return a per-epoch check that warns if the training loss is no better than guessing the class."""
        options = config.finetuning if self._TASK == FINE_TUNING else config.training
        rate = PhaseOptions.of(options).learning_rate if phase.capabilities.ruled else None
        guessing = compute_guessing_loss(labels, len(self.classes_), self._outputs)
        return GuessingCheck(guessing, rate, pretrained=self._TASK == FINE_TUNING)

    def _set_or_check_classes(self, y: Array, classes: Array, earlier_fit: str) -> None:
        """Set `classes_`, or check that the classes are unchanged when training continues.

        `earlier_fit` describes the fit that is continued, for the error message. It is empty for a new fit.
        """
        outputs: Outputs = "logistic" if y.ndim > 1 else "softmax"
        if not earlier_fit:
            self.classes_, self.n_outputs_, self.out_activation_ = classes, len(classes), outputs
        elif outputs != self._outputs or not np.array_equal(np.unique(classes), self.classes_):
            multilabel = f"{len(self.classes_)} label columns"
            fitted_classes = multilabel if self._outputs == "logistic" else f"the classes {self.classes_.tolist()}"
            raise UsageError(
                f"The classes cannot change when training continues. {earlier_fit} used {fitted_classes}, "
                "but this call does not. Pass the same classes."
            )

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.classifier_tags.multi_label = True
        return tags
