"""Estimators that were pickled before some of their parameters existed."""

import pickle

import numpy as np
import pytest
from sklearn.base import clone

from anabranch import BernoulliRBM, CNNClassifier, DBNClassifier, MLPClassifier
from anabranch.optim import Rule
from anabranch.strategies import Averaging

X, Y = np.random.default_rng(0).random((20, 64)), np.arange(20) % 2
NEWER_ATTRIBUTES = """
    defaults device matmul backend partitioned class_weight warm_start early_stopping validation_fraction
    n_iter_no_change
    learning_rate_init beta_1 corruption pretraining centred temperatures bias_start n_layers_ n_outputs_ best_loss_
    out_activation_ validation_scores_ best_validation_score_
"""


class Subclass(MLPClassifier):
    def __init__(self, width=4):
        super().__init__((width,), max_iter=1)
        self.width = width


def load_without_newer_attributes(estimator):
    for name in NEWER_ATTRIBUTES.split():
        vars(estimator).pop(name, None)
    return pickle.loads(pickle.dumps(estimator))


@pytest.mark.parametrize(
    "estimator",
    [
        BernoulliRBM(4, n_iter=1),
        MLPClassifier((4,), max_iter=1, defaults="plain"),
        DBNClassifier((4,), pretrain_iter=1, max_iter=1, defaults="plain"),
        CNNClassifier(max_iter=1, defaults="plain"),
    ],
    ids=lambda estimator: type(estimator).__name__,
)
def test_attributes_missing_from_an_old_pickle_are_restored(estimator, tmp_path):
    attributes, parameters = set(vars(estimator.fit(X, Y))), estimator.get_params()
    loaded = load_without_newer_attributes(estimator)
    assert set(vars(loaded)) == attributes
    assert clone(loaded).get_params() == parameters
    assert repr(loaded)
    loaded.partial_fit(X, Y).set_params(verbose=0).fit(X, Y).save(tmp_path / "saved")


def test_old_pickle_of_a_subclass_gets_the_missing_base_class_parameters():
    assert load_without_newer_attributes(Subclass()).fit(X, Y).defaults == "plain"


def test_unpickling_an_up_to_date_estimator_keeps_its_parameters():
    assert pickle.loads(pickle.dumps(MLPClassifier())).defaults == "auto"


def test_old_pickled_strategy_and_optimizer_get_defaults_for_new_fields():
    strategy = Averaging(Rule("sgd", 0.1), every=2)
    del vars(strategy)["client_fraction"], vars(strategy.rule)["clip_norm"]
    loaded = load_without_newer_attributes(MLPClassifier((4,), max_iter=1, workers=2, strategy=strategy))
    assert clone(loaded).fit(X, Y).strategy == Averaging(Rule("sgd", 0.1), every=2)
