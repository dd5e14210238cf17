"""`MLPRegressor`, sample weights and class weights."""

import numpy as np
import pytest

from anabranch import MLPClassifier, MLPRegressor

X = np.random.default_rng(0).random((90, 3))
Y = X @ [3e5, -2e5, 0] + 1e6


@pytest.mark.slow
def test_regressor_learns_with_fit_partial_fit_and_early_stopping(tmp_path):
    full_fit = MLPRegressor(8, max_iter=10, random_state=0).fit(X, Y)
    assert full_fit.score(X, Y) > 0.95
    incremental = MLPRegressor(8, random_state=0)
    for _ in range(10):
        incremental.partial_fit(X, Y).save(tmp_path / "model")
        incremental = MLPRegressor.load(tmp_path / "model")
    assert incremental.predict(X) == pytest.approx(full_fit.predict(X), rel=1e-4)
    assert 0.9 < MLPRegressor(8, early_stopping=True, random_state=0).fit(X, Y).best_validation_score_ < 1


def test_sample_and_class_weights_have_the_same_effect_as_repeating_rows():
    y, options = X[:, 0] > 0.7, {"batch_size": 1000, "max_iter": 5, "dtype": "float64", "random_state": 0}
    weights = np.where(y, 3, 1)
    repeated = MLPClassifier(4, **options).fit(X.repeat(weights, 0), y.repeat(weights)).coefs_[0]
    assert MLPClassifier(4, **options).fit(X, y, weights).coefs_[0] == pytest.approx(repeated)
    assert MLPClassifier(4, class_weight={True: 3}, **options).fit(X, y).coefs_[0] == pytest.approx(repeated)
