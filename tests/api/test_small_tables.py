"""The default options also work on small tabular datasets."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from sklearn.datasets import load_iris, load_wine
from sklearn.model_selection import train_test_split
from sklearn.preprocessing import MinMaxScaler

import anabranch
from anabranch.utils.notices import Notice


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*are copies of training examples")  # iris has a row twice
@pytest.mark.parametrize("load", [load_wine, load_iris])
@pytest.mark.parametrize("model", ["dbn", "mlp"])
def test_default_options_reach_low_test_error_on_small_tables(model: str, load: Callable[..., Any]) -> None:
    """Always predicting one class would give an error of about two thirds."""
    x, y = load(return_X_y=True)
    errors = []
    for seed in range(4):
        x_train, x_test, y_train, y_test = train_test_split(x, y, test_size=0.2, stratify=y, random_state=seed)
        scaler = MinMaxScaler().fit(x_train)
        trained = anabranch.fit(
            model,
            (scaler.transform(x_train), y_train),
            test=(scaler.transform(x_test), y_test),
            seed=seed,
            threads=1,
            progress=False,
        )
        assert trained.test_error is not None
        errors.append(trained.test_error)
    assert np.mean(errors) < 0.1


@pytest.mark.slow
def test_dbn_classifier_shrinks_its_default_layer_sizes_for_small_tabular_datasets() -> None:
    x, y = load_wine(return_X_y=True)
    x = MinMaxScaler().fit_transform(x)
    with pytest.warns(Notice, match=r"hidden_layer_sizes=\(500, 500, 2000\) is meant for images\. Using \(100,\)"):
        dbn = anabranch.DBNClassifier(random_state=0).fit(x, y)
    assert [rbm.components_.shape for rbm in dbn.rbms_] == [(100, 13)]
    assert dbn.score(x, y) > 0.9
    explicit = anabranch.DBNClassifier([500, 500, 2000], pretrain_iter=1, max_iter=1).fit(x, y)
    assert len(explicit.rbms_) == 3
