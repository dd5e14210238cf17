"""Early stopping: the validation split, the stopping epoch and the restored weights."""

from typing import Any

import numpy as np
import pytest
import torch
from estimators_data import CLOUDS, NAMES, NUMBERS
from scipy.sparse import csr_matrix
from sklearn.base import clone

from anabranch import DBNClassifier, MLPClassifier
from anabranch.estimators.holdout import split_validation_indices
from anabranch.strategies import Averaging

MLP = MLPClassifier((8,), max_iter=60, batch_size=5, random_state=5, early_stopping=True, validation_fraction=0.25)
DBN = DBNClassifier((8,), pretrain_iter=2, max_iter=60, batch_size=5, random_state=5, early_stopping=True)
TRAINING_ROWS, VALIDATION_ROWS = split_validation_indices(CLOUDS, torch.tensor(NUMBERS), 0.25, 5)
"""Indices of the examples that `MLP` trains on, and of those that it holds out for validation."""

# Random labels can only be memorized, so the validation score fluctuates.
NOISE = np.random.RandomState(2).randint(0, 3, 60)
NOISE_VALIDATION_ROWS = split_validation_indices(CLOUDS, torch.tensor(NOISE), 0.25, 5)[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"workers": 3},
        {"workers": 2, "strategy": Averaging(every=3)},
        {"workers": 2, "strategy": "easgd-sync"},
        {"workers": 2, "strategy": "post-local"},
        {"dtype": "float64", "solver": "adam", "learning_rate_init": 0.01},
        {"strategy": "sampled-averaging", "workers": 2},
    ],
    ids=str,
)
def test_weights_of_the_best_validation_epoch_are_restored(options: dict[str, Any]) -> None:
    fitted = clone(MLP).set_params(**options).fit(CLOUDS, NOISE)
    scores = fitted.validation_scores_
    assert len(scores) == fitted.n_iter_ == len(fitted.loss_curve_)
    assert fitted.best_validation_score_ == max(scores)
    assert fitted.score(CLOUDS[NOISE_VALIDATION_ROWS], NOISE[NOISE_VALIDATION_ROWS]) == pytest.approx(max(scores))
    assert fitted.best_loss_ is None


@pytest.mark.slow
def test_training_stops_after_patience_epochs_without_a_better_score() -> None:
    for patience, n_iter_no_change in ((10, None), (4, 4)):
        fitted = clone(MLP).set_params(n_iter_no_change=n_iter_no_change).fit(CLOUDS, NOISE)
        scores = fitted.validation_scores_
        assert fitted.n_iter_ == scores.index(max(scores)) + 1 + patience < 60
    assert clone(MLP).set_params(n_iter_no_change=np.inf, max_iter=30).fit(CLOUDS, NOISE).n_iter_ == 30


def test_improvement_below_tol_does_not_reset_patience() -> None:
    assert clone(MLP).set_params(n_iter_no_change=3, tol=1.0).fit(CLOUDS, NAMES).n_iter_ == 4


def test_validation_examples_are_not_used_for_training() -> None:
    options = {"max_iter": 3, "n_iter_no_change": np.inf}
    stopping = clone(MLP).set_params(**options).fit(CLOUDS, NAMES)
    plain = clone(MLP).set_params(early_stopping=False, **options).fit(CLOUDS[TRAINING_ROWS], NAMES[TRAINING_ROWS])
    assert stopping.loss_curve_ == plain.loss_curve_
    assert stopping.score(CLOUDS[VALIDATION_ROWS], NAMES[VALIDATION_ROWS]) == pytest.approx(
        max(stopping.validation_scores_)
    )


@pytest.mark.parametrize("convert", [np.asarray, csr_matrix])
def test_copies_are_not_divided_between_training_and_validation(convert) -> None:
    x, labels = np.tile(CLOUDS, (3, 1)), torch.tensor(NOISE).repeat(3)
    train, validation = split_validation_indices(convert(x), labels, 0.25, 5)
    assert not set(train % 60) & set(validation % 60)
    assert len(validation) == 45


def test_validation_split_is_stratified() -> None:
    labels = torch.tensor([0] * 80 + [1] * 20)
    train, validation = split_validation_indices(np.arange(100)[:, None], labels, 0.1, 0)
    assert np.bincount(labels[validation]).tolist() == [8, 2]
    assert sorted([*train, *validation]) == list(range(100))


@pytest.mark.parametrize("labels", [[0] * 30 + [1], list(range(10)) * 3], ids=["singleton class", "many classes"])
def test_validation_split_has_the_requested_size_when_stratification_is_impossible(labels: list[int]) -> None:
    train, validation = split_validation_indices(CLOUDS[: len(labels)], torch.tensor(labels), 0.1, 0)
    assert len(validation) == (4 if len(labels) == 31 else 3)
    assert len(train) + len(validation) == len(labels)


def test_dbn_stops_early_with_dense_and_sparse_input() -> None:
    fitted = clone(DBN).fit(CLOUDS, NAMES)
    assert fitted.best_validation_score_ == max(fitted.validation_scores_) == 1
    assert fitted.n_iter_ < 60
    sparse = clone(DBN).fit(csr_matrix(CLOUDS), NAMES)
    np.testing.assert_array_equal(sparse.coefs_[0], fitted.coefs_[0])


def test_warm_start_keeps_the_old_weights_unless_validation_score_improves() -> None:
    fitted = clone(MLP).set_params(warm_start=True).fit(CLOUDS, NAMES)
    before, scores = fitted.coefs_[0].copy(), fitted.validation_scores_
    assert fitted.best_validation_score_ == 1
    fitted.set_params(learning_rate_init=0.5, max_iter=2).fit(CLOUDS, NAMES)
    np.testing.assert_array_equal(fitted.coefs_[0], before)
    assert fitted.validation_scores_[: len(scores)] == scores
    assert len(fitted.validation_scores_) == len(scores) + 2


def test_validation_scores_are_none_unless_the_last_fit_used_early_stopping() -> None:
    fitted = clone(MLP).set_params(early_stopping=False, max_iter=3).fit(CLOUDS, NAMES)
    assert (fitted.validation_scores_, fitted.best_validation_score_) == (None, None)
    assert fitted.best_loss_ == min(fitted.loss_curve_)
    again = clone(MLP).fit(CLOUDS, NAMES).partial_fit(CLOUDS, NAMES)
    assert again.validation_scores_ is None


def test_training_error_decides_when_to_stop_if_there_is_no_validation_split() -> None:
    """`tol` then monitors the RMS error, with a default patience of three epochs."""
    options = {"early_stopping": False, "tol": 0.9}
    assert clone(MLP).set_params(**options).fit(CLOUDS, NAMES).n_iter_ == 4
    assert clone(MLP).set_params(**options, n_iter_no_change=6).fit(CLOUDS, NAMES).n_iter_ == 7
    stalled = clone(MLP).set_params(early_stopping=False, n_iter_no_change=5, learning_rate=1e-9)
    assert stalled.fit(CLOUDS, NAMES).n_iter_ == 6
