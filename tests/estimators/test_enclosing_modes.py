"""Estimators give bitwise identical results under the caller's torch modes and in threads."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch

from anabranch import BernoulliRBM, CNNClassifier, DBNClassifier, MLPClassifier, MLPRegressor

X = np.random.default_rng(0).random((60, 16), dtype=np.float32)
Y = (X[:, 0] > 0.5).astype(int)
ESTIMATORS: list[Callable[..., Any]] = [
    partial(BernoulliRBM, 4, n_iter=2),
    partial(DBNClassifier, (4,), pretrain_iter=1, max_iter=2),
    partial(MLPClassifier, (4,), max_iter=2, workers=2),
    partial(MLPRegressor, (4,), max_iter=2),
    partial(CNNClassifier, "conv2@3-dropout0.5", image_shape=(1, 4, 4), augment="shift=1", max_iter=2),
]


def fit_and_predict(make: Callable[..., Any]) -> Any:
    estimator = make(random_state=0).fit(X, Y).partial_fit(X, Y)
    method = next(name for name in ("predict_proba", "predict", "transform") if hasattr(estimator, name))
    return getattr(estimator, method)(X).tolist()


@pytest.fixture(scope="module")
def expected() -> list[Any]:
    return [fit_and_predict(make) for make in ESTIMATORS]


@pytest.mark.parametrize("mode", [torch.inference_mode, partial(torch.autocast, "cpu"), partial(torch.device, "meta")])
@pytest.mark.slow
def test_inference_mode_autocast_and_default_device_do_not_change_predictions(
    mode: Callable[[], Any], expected: list[Any]
) -> None:
    with mode():
        assert [fit_and_predict(make) for make in ESTIMATORS] == expected


@pytest.mark.slow
def test_fits_in_threads_equal_sequential_fits(expected: list[Any]) -> None:
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(fit_and_predict, ESTIMATORS * 2)) == expected * 2
