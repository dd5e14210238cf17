"""`MLPRegressor`, and weights of examples and classes."""

import numpy as np
import pytest

from anabranch import MLPClassifier, MLPRegressor

X = np.random.default_rng(0).random((90, 3))
Y = X @ [3e5, -2e5, 0] + 1e6


def test_it_answers_in_the_targets_units_and_goes_on(tmp_path):
    whole = MLPRegressor(8, max_iter=10, random_state=0).fit(X, Y)
    assert whole.score(X, Y) > 0.95
    parts = MLPRegressor(8, random_state=0)
    for _ in range(10):
        parts.partial_fit(X, Y).save(tmp_path / "model")
        parts = MLPRegressor.load(tmp_path / "model")
    assert parts.predict(X) == pytest.approx(whole.predict(X), rel=1e-4)
    assert 0.9 < MLPRegressor(8, early_stopping=True, random_state=0).fit(X, Y).best_validation_score_ < 1


def test_a_weight_is_as_many_rows():
    y, options = X[:, 0] > 0.7, {"batch_size": 1000, "max_iter": 5, "dtype": "float64", "random_state": 0}
    times = np.where(y, 3, 1)
    repeated = MLPClassifier(4, **options).fit(X.repeat(times, 0), y.repeat(times)).coefs_[0]
    assert MLPClassifier(4, **options).fit(X, y, times).coefs_[0] == pytest.approx(repeated)
    assert MLPClassifier(4, class_weight={True: 3}, **options).fit(X, y).coefs_[0] == pytest.approx(repeated)
