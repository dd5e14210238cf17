"""`partial_fit` keeps its setup between calls, and still gives the results of an estimator that sets up again."""

import copy
import gc
import pickle
import weakref
from typing import Any

import numpy as np
import pytest
from sklearn.base import clone

from anabranch import BernoulliRBM, DBNClassifier, MLPClassifier, MLPRegressor
from anabranch.training.trainer import Trainer

X = np.random.default_rng(0).random((60, 6))
Y = X[:, :3].argmax(1)
ESTIMATORS = [
    MLPClassifier((5,), max_iter=1, random_state=0),
    MLPRegressor((5,), max_iter=1, solver="adam", alpha=0.1, random_state=np.random.RandomState(0)),
    DBNClassifier((5,), pretrain_iter=1, max_iter=1, dropout=0.2, random_state=0),
    BernoulliRBM(5, n_iter=1, momentum=0.5, random_state=0),
]


def get_weights(estimator: Any) -> Any:
    return estimator.components_ if isinstance(estimator, BernoulliRBM) else estimator.coefs_[0]


def check_calls(estimator: Any, x: Any = X) -> None:
    for _ in range(3):
        before, restarted = get_weights(estimator), pickle.loads(pickle.dumps(estimator))
        values = before.copy()
        for each in (estimator, restarted):
            each.partial_fit(x, Y[: len(x)])
        np.testing.assert_array_equal(get_weights(estimator), get_weights(restarted))
        np.testing.assert_array_equal(getattr(estimator, "loss_curve_", 0), getattr(restarted, "loss_curve_", 0))
        np.testing.assert_array_equal(before, values)


@pytest.mark.parametrize("estimator", ESTIMATORS, ids=lambda estimator: type(estimator).__name__)
def test_kept_setup_follows_changed_data_parameters_and_attributes(estimator: Any) -> None:
    estimator = clone(estimator).fit(X, Y)
    for x in (X, X[:7], X, X + 9, X + 12):  # A large offset lowers the default learning rate.
        check_calls(estimator, x)
    check_calls(estimator.set_params(learning_rate=0.02))
    get_weights(estimator)[0] = 0
    check_calls(estimator)
    check_calls(copy.copy(estimator))
    check_calls(estimator.fit(X, Y))


@pytest.mark.parametrize("estimator", ESTIMATORS, ids=lambda estimator: type(estimator).__name__)
def test_call_continues_from_edited_weights(estimator: Any) -> None:
    estimator = clone(estimator).fit(X, Y).partial_fit(X, Y).partial_fit(X, Y)
    get_weights(estimator)[0, 0] = -20
    assert get_weights(estimator.partial_fit(X, Y))[0, 0] < -15


def test_call_after_divergence_continues_from_the_last_good_state() -> None:
    regressor = MLPRegressor((5,), learning_rate=0.01, random_state=0).partial_fit(X, Y).partial_fit(X, Y)
    with pytest.raises(ValueError, match="diverged"):
        regressor.partial_fit(X * 1e37, Y)
    check_calls(regressor)


def test_later_calls_need_no_trainer_and_let_the_estimator_be_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    classifier = MLPClassifier((5,)).partial_fit(X, Y, classes=[0, 1, 2])
    monkeypatch.delattr(Trainer, "train")
    assert classifier.partial_fit(X / 2, Y).n_iter_ == 2
    reference = weakref.ref(classifier)
    del classifier
    gc.collect()
    assert reference() is None
